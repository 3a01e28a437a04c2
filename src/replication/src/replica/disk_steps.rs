//! Predicts which events may make a replica sync files. The caller handles those events on other threads, so that the
//! replica loop, the thread that owns the replica among many others, never waits for a disk (S1).

use std::time::Duration;

use quorate_log::{Dir, PartitionLog, ReadError};
use quorate_types::{Bug, is_injected};

use crate::events::Event;
use crate::follower::ReplicaFollower;
use crate::follower::checks::{
    has_uncompared_records, source_clean_end_to_record, starts_inside_batch,
};
use crate::messages::LeaderMessage;
use crate::replica::{Replica, Role};
use crate::view::PartitionView;

impl<D: Dir> Replica<D> {
    /// Whether handling this event may sync files. If so, the caller must handle it on another thread, with
    /// [`NoStreams`](crate::NoStreams). In the meantime it queues all other events for this replica, and delivers them
    /// afterward in order.
    pub fn waits_for_disk(&self, now: Duration, event: &Event) -> bool {
        match (event, &self.role) {
            (Event::View(view), role) => {
                let registration = &view.registration;
                let epoch = registration.leader_epoch;
                let is_leader = matches!(role, Role::Leader(leader) if leader.epoch == epoch);
                let becomes_leader = registration.leader == Some(self.me) && !is_leader;
                let must_prepare_log = becomes_leader
                    && (registration.unclean_epoch == Some(epoch)
                        || self.is_unfinished_copy()
                        || self.restart_for_remote_log(view).is_some());

                must_prepare_log
                    || self.log.has_set_aside()
                    || self.may_recover(now, view)
                    || is_injected(Bug::TruncateToHw)
            }
            (Event::Tick, _) => {
                self.has_repair_timed_out(now)
                    || self
                        .view
                        .as_ref()
                        .is_some_and(|view| self.may_recover(now, view))
            }
            (Event::FromLeader { from, message }, Role::Follower(follower)) => {
                follower.leader == *from && follower.waits_for_disk(&self.log, message)
            }
            (Event::Unreadable(damage), role) => {
                !matches!(role, Role::Damaged) && !self.can_repair(damage)
            }
            (Event::Read(read), Role::Leader(_)) => {
                let error = read.result.as_ref().err();
                let damage = error.and_then(ReadError::damage);
                damage.is_some_and(|damage| !self.can_repair(&damage))
            }
            _ => false,
        }
    }

    /// Whether a replica whose disk failed may truncate its log now (R13).
    fn may_recover(&self, now: Duration, view: &PartitionView) -> bool {
        let Role::Failed(failed_epoch) = self.role else {
            return false;
        };

        let registration = &view.registration;
        let may_truncate = !registration.is_electable(self.me)
            || (registration.leader_epoch > failed_epoch && registration.fsync_established);
        may_truncate && self.quorum_report.is_none() && self.disk_backoff.is_over(now)
    }
}

impl ReplicaFollower {
    /// Whether this message may make the follower truncate or reset its log, or record its compaction state.
    fn waits_for_disk<D: Dir>(&self, log: &PartitionLog<D>, message: &LeaderMessage) -> bool {
        // Messages of earlier subscriptions are ignored. If each of them were sent to another thread, the reply to the
        // current subscription could wait behind them until that subscription timed out too.
        if self.subscription_id() != Some(message.subscription()) {
            return false;
        }

        match message {
            LeaderMessage::Diverged(_) | LeaderMessage::OutOfRange(_) => true,
            LeaderMessage::Error(_) | LeaderMessage::Heartbeat(_) => false,
            LeaderMessage::Batches(batches) => {
                starts_inside_batch(log, batches.from..batches.to)
                    || self
                        .compaction_state_to_record(log, batches.compacted)
                        .is_some()
            }
            LeaderMessage::Accepted(accepted) => {
                let leader_start = accepted.log_start.batch;
                self.lacks_earlier_records(log, accepted)
                    || log.producers().lacks_any_of(&accepted.producers)
                    || has_uncompared_records(log, leader_start)
                    || self.has_uncompared_epochs(log, leader_start)
                    || source_clean_end_to_record(log, accepted.clean_end).is_some()
            }
        }
    }
}
