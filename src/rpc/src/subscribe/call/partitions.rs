//! Handles changes to the member's partitions: heartbeat responses, partitions that the client releases, and the end of
//! the session.

use std::time::Duration;

use quorate_group::{Answer, SILENT_AFTER, is_membership_lost};
use quorate_proto::v1::subscribe_response::{self as answer, Message as ServerMessage};
use quorate_types::{GroupEpoch, TopicPartition};
use quorate_wire::ErrorInfo;
use tokio::time::Instant;

use super::Call;
use crate::convert::describe::by_topic;
use crate::groups::heartbeat::missing_topics;
use crate::groups::heartbeat::parse_partitions;
use crate::subscribe::commits::{self, AUTO_COMMIT_INTERVAL};
use crate::subscribe::heartbeats::{HeartbeatResult, new_member_id};
use crate::subscribe::readers::PartitionReaders;

impl Call {
    /// The current time on the clock that `member` uses.
    pub(super) fn now(&self) -> Duration {
        self.started.elapsed()
    }

    /// Handles the result of a heartbeat.
    pub(super) fn on_heartbeat(&mut self, heartbeat: HeartbeatResult) -> Result<(), ErrorInfo> {
        self.heartbeats.in_flight = None;
        if self.end_session_if_expired() {
            return Ok(());
        }

        let former_epoch = self.member.epoch();
        let has_joined = former_epoch > GroupEpoch::ZERO;
        let response = match heartbeat.result {
            Ok(response) => response,
            Err(error) if is_membership_lost(error.code) => {
                self.member.join_again(new_member_id());
                self.on_session_end();
                return Ok(());
            }
            Err(error) => return self.heartbeats.retry(error, !has_joined),
        };

        // The coordinator may know a topic that this node's image does not show yet.
        let assigned = parse_partitions(&self.caller, &self.caller.metadata(), &response.assigned)?;
        let answer = Answer {
            epoch: GroupEpoch::new(response.member_epoch),
            assigned: assigned.into_iter().collect(),
            heartbeat_interval: Duration::from_millis(response.heartbeat_interval_ms.into()),
            session_timeout: Duration::from_millis(response.session_timeout_ms.into()),
        };

        let owed_answer = self.owes_answer();
        let incarnation = self.member.incarnation();
        let sent_at = heartbeat.sent;
        let revoked = self.member.on_answer(incarnation, sent_at, answer);

        // Unless the epoch has changed, send the next heartbeat no sooner than half an interval after this one. This
        // avoids a busy loop if the coordinator responds without waiting for a new assignment.
        let pause = if self.member.epoch() == former_epoch {
            (sent_at + self.member.interval() / 2).saturating_sub(self.now())
        } else {
            Duration::ZERO
        };
        self.heartbeats.on_answer(pause);

        if !has_joined {
            let member_id = self.member.id().to_string();
            let missing_topics = missing_topics(&self.caller, &self.options.profile.topics);
            self.queue(ServerMessage::Joined(answer::Joined {
                member_id,
                missing_topics,
            }));
        }
        if !revoked.is_empty() {
            // The client had nothing to answer until now, so its time to respond starts with this revocation.
            if !owed_answer {
                self.member.on_sign_of_life(self.now());
            }
            self.on_revoked(revoked);
        }

        self.start_assigned();
        if self.options.auto_commit {
            self.release_finished();
        }
        Ok(())
    }

    /// Sends the next heartbeat immediately, and abandons the one in flight unless it is a join.
    pub(super) fn heartbeat_now(&mut self) {
        if self.member.epoch() > GroupEpoch::ZERO {
            self.heartbeats.in_flight = None;
        }
        self.heartbeats.due = Instant::now();
    }

    fn on_revoked(&mut self, partitions: Vec<TopicPartition>) {
        let image = self.caller.metadata();
        for partition in &partitions {
            self.readers.stop(partition);
        }

        let exists = |partition: &TopicPartition| image.partition(partition).is_some();
        let (revoked, deleted): (Vec<_>, Vec<_>) = partitions.into_iter().partition(exists);
        if !revoked.is_empty() {
            self.release_unused_at = Some(Instant::now() + SILENT_AFTER);
            let partitions = by_topic(&image, revoked.into_iter());
            self.queue(ServerMessage::Revoked(answer::Revoked { partitions }));
        }
        self.lose(&deleted);
    }

    fn start_assigned(&mut self) {
        let assigned = self.member.take_assigned();
        self.readers.start(&self.options, assigned);
    }

    /// With `auto_commit`, commits the client's progress, and releases the revoked partitions whose records are all
    /// committed.
    pub(super) fn release_finished(&mut self) {
        if self.member.has_revoked() {
            self.commit_progress();
            for partition in self.member.releasable() {
                self.release(&partition);
            }
        }
    }

    pub(super) fn release(&mut self, partition: &TopicPartition) {
        if self.member.release(partition) {
            self.start_assigned();
            self.heartbeat_now();
        }
    }

    /// Commits the client's progress, unless such a commit is in flight.
    pub(super) fn commit_progress(&mut self) {
        if self.progress_commit.is_none() {
            let offsets = self.member.uncommitted_processed();
            let member = &mut self.member;
            let time_limit = AUTO_COMMIT_INTERVAL * 10;
            self.progress_commit = commits::commit_progress(
                &self.services,
                &self.caller,
                &self.options,
                member,
                offsets,
                time_limit,
            );
        }
    }

    /// Removes partitions that the member lost without releasing them.
    pub(super) fn lose(&mut self, partitions: &[TopicPartition]) {
        for partition in partitions {
            self.member.lose(partition);
        }
        self.report_lost();
    }

    /// Ends the session if it may have expired, and returns whether it did so. Other members may already be reading the
    /// partitions then, so this member loses all of them and sends no more of their records.
    pub(super) fn end_session_if_expired(&mut self) -> bool {
        let is_over = self.member.expire(self.now());
        if is_over {
            self.on_session_end();
        }
        is_over
    }

    /// Drops all reading state. Other members may now read the partitions, including the records that this client has
    /// not received yet.
    fn on_session_end(&mut self) {
        self.outbox.retain(|entry| {
            let is_records = matches!(entry.response.message, Some(ServerMessage::Records(_)));
            if is_records {
                self.credit.refund();
            }
            !is_records
        });

        self.readers = PartitionReaders::new(&self.caller, &self.options);
        // The result of an earlier commit does not apply to the next assignment.
        self.progress_commit = None;
        self.report_lost();
        self.heartbeats.on_session_end();
    }
}
