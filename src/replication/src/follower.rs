//! The follower's side of the protocol: it subscribes to its leader, appends the batches that it receives, and
//! acknowledges them.
//!
//! A *copy* is a replica that has not been in sync since its log was empty, for example because a reassignment has
//! added it. A follower *resets* its log when it discards all records and starts over.

pub(crate) mod checks;
mod restart;
#[cfg(test)]
mod tests;

use std::time::Duration;

use quorate_log::{Compacted, Dir, LogError, LogStart, PartitionLog};
use quorate_metadata::ReportDataLoss;
use quorate_record::Batch;
use quorate_types::{
    Bug, Durability, LeaderEpoch, NodeId, Offset, SubscriptionId, TopicPartition, is_injected,
};
use tracing::{debug, info, warn};

use crate::copying::{CopyPace, CopyReport};
use crate::events::{Action, Context, LeaderLink, Peer, Timing};
use crate::follower::checks::{
    has_uncompared_records, source_clean_end_to_record, starts_inside_batch,
};
use crate::messages::{Accepted, Ack, Batches, FollowerMessage, LeaderMessage, Subscribe};
use crate::view::PartitionView;

/// The state of a follower's subscription.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    /// There is no subscription. The follower subscribes at this time.
    Delayed(Duration),
    /// The follower sent `Subscribe` at this time and is waiting for the reply.
    Subscribing(SubscriptionId, Duration),
    /// The leader has accepted the subscription, and its last message arrived at this time.
    Following(SubscriptionId, Duration),
}

/// The positions in an ack, and when it was sent.
#[derive(Debug, Clone, Copy)]
struct SentAck {
    leo: Offset,
    flushed_leo: Offset,
    log_start: Offset,
    clean_end: Offset,
    at: Duration,
}

/// The state of a replica while it follows. Each leader epoch starts with a new one.
pub(crate) struct ReplicaFollower {
    pub(crate) leader: NodeId,
    pub(crate) epoch: LeaderEpoch,
    pub(crate) view: PartitionView,
    pub(crate) phase: Phase,
    backoff: Duration,
    pub(crate) leader_high_watermark: Offset,
    pub(crate) leader_log_start: LogStart,
    /// The last ack of this subscription. `None` if the leader expects an ack even without progress, which it does
    /// after `Accepted` and after a heartbeat.
    last_ack: Option<SentAck>,
    /// Bytes appended since the last ack.
    unacknowledged: u64,
    /// Set while the disk is full, to the size of the records that did not fit, or to 0 if that is unknown. The leader
    /// sends no records until they fit and this follower resubscribes (R19).
    space_needed: Option<u64>,
    /// Throttles this follower while it is a copy that a reassignment has added.
    pub(crate) pace: CopyPace,
    /// Whether the quorum knows that this follower is about to reset its log.
    pub(crate) copy_report: CopyReport,
    /// Whether the stream from the leader was silent when the replica last settled.
    pub(crate) is_stream_silent: bool,
    /// When a consumer was last known to read from this follower.
    pub(crate) consumed_at: Option<Duration>,
}

/// What the replica must do after its follower has handled a message.
#[derive(Debug)]
pub(crate) enum MessageOutcome {
    /// Nothing more.
    Done,
    /// Handle a failed disk.
    DiskFailed(String),
    /// Stop the replica, because the leader asks it to truncate committed records (R4).
    Damaged(String),
    /// Report that an unclean election lost records that this replica still has. The quorum must know this before the
    /// replica truncates them (R7).
    DataLoss(Box<ReportDataLoss>),
    /// Report that this replica is becoming a copy. The quorum must know this before the replica resets its log
    /// (OPS-8).
    BeginCopy,
}

impl ReplicaFollower {
    pub(crate) fn new(leader: NodeId, view: PartitionView, timing: &Timing, now: Duration) -> Self {
        Self {
            leader,
            epoch: view.registration.leader_epoch,
            view,
            phase: Phase::Delayed(now),
            backoff: timing.retry_min,
            leader_high_watermark: Offset::ZERO,
            leader_log_start: LogStart::default(),
            last_ack: None,
            unacknowledged: 0,
            space_needed: None,
            pace: CopyPace::default(),
            copy_report: CopyReport::None,
            is_stream_silent: false,
            consumed_at: None,
        }
    }

    /// The stream that carries this follower's subscriptions.
    pub(crate) fn link(&self) -> LeaderLink {
        LeaderLink {
            leader: self.leader,
            lanes: self.view.stream_lanes,
        }
    }

    /// Requests the records from the log's end onward, under a new subscription ID.
    pub(crate) fn subscribe<D: Dir>(
        &mut self,
        cx: &Context<'_>,
        partition: TopicPartition,
        log: &PartitionLog<D>,
        subscription: SubscriptionId,
        out: &mut Vec<Action<D>>,
    ) {
        self.phase = Phase::Subscribing(subscription, cx.now);

        let bytes = self.space_needed.unwrap_or(0);
        let full_disk = log.claim_space(bytes).err();
        self.space_needed = full_disk.map(|_| bytes);

        let message = FollowerMessage::Subscribe(Subscribe {
            partition,
            subscription,
            leader_epoch: self.epoch,
            broker_epoch: self.view.my_epoch,
            fetch_offset: log.log_end(),
            last_fetched_epoch: log.last_record_epoch(),
            compacted: log.compacted(),
            full_disk: full_disk.map(|disk| disk.free),
        });
        out.push(Action::ToLeader {
            link: self.link(),
            message,
        });
    }

    /// When to send the next `Subscribe`: at the end of the backoff, or once the leader has been silent for too long.
    pub(crate) fn next_subscribe_at(&self, cx: &Context<'_>, timing: &Timing) -> Duration {
        match self.phase {
            Phase::Delayed(until) => until,
            Phase::Subscribing(_, at) => at + timing.retry_max,
            Phase::Following(_, heard_at) => {
                let confirmed_at = cx.streams.confirmed_at(Peer::Leader(self.link()));
                heard_at.max(confirmed_at.unwrap_or_default()) + timing.session_timeout
            }
        }
    }

    /// The current subscription, if the leader has accepted it.
    pub(crate) fn accepted(&self) -> Option<SubscriptionId> {
        match self.phase {
            Phase::Following(id, _) => Some(id),
            Phase::Delayed(_) | Phase::Subscribing(..) => None,
        }
    }

    /// Resubscribes if the disk was full and now has space for the records that did not fit (R19).
    pub(crate) fn check_space<D: Dir>(&mut self, log: &PartitionLog<D>, now: Duration) {
        let fits = |bytes| log.claim_space(bytes).is_ok();
        let is_following = self.accepted().is_some();
        if is_following && self.space_needed.is_some_and(fits) && !is_injected(Bug::FullForGood) {
            self.phase = Phase::Delayed(now);
        }
    }

    /// When the follower next needs a tick.
    pub(crate) fn next_deadline<D: Dir>(
        &self,
        cx: &Context<'_>,
        log: &PartitionLog<D>,
        timing: &Timing,
        ticked_at: Duration,
    ) -> Option<Duration> {
        // While the heartbeats of the whole stream (beats) confirm the subscription, it cannot time out. The replica
        // gets a tick when they stop.
        let is_confirmed =
            self.accepted().is_some() && cx.is_confirmed(Peer::Leader(self.link()), timing);
        let subscribe_at = (!is_confirmed).then(|| self.next_subscribe_at(cx, timing));

        let ack_at = if self.pace.is_holding() {
            self.pace.due_at(&self.view)
        } else if let Some(last_ack) = self.last_ack
            && (last_ack.leo != log.log_end() || last_ack.flushed_leo != log.flushed_end())
        {
            Some(last_ack.at + timing.heartbeat_interval)
        } else {
            None
        };

        let is_disk_full = self.space_needed.is_some();
        let check_space_at = is_disk_full.then(|| ticked_at + timing.heartbeat_interval);

        [subscribe_at, ack_at, check_space_at]
            .into_iter()
            .flatten()
            .min()
    }

    /// Resubscribes immediately, because everything that was sent before the stream opened was dropped.
    pub(crate) fn on_stream_opened(&mut self, now: Duration) {
        self.phase = Phase::Delayed(now);
    }

    pub(crate) fn on_stream_closed(&mut self, timing: &Timing, now: Duration) {
        self.back_off(timing, now);
    }

    /// Drops the subscription, and resubscribes after a delay that doubles with each failure.
    pub(crate) fn back_off(&mut self, timing: &Timing, now: Duration) {
        self.phase = Phase::Delayed(now + self.backoff);
        self.backoff = (self.backoff * 2).min(timing.retry_max);
    }

    pub(crate) fn subscription_id(&self) -> Option<SubscriptionId> {
        match self.phase {
            Phase::Delayed(_) => None,
            Phase::Subscribing(id, _) | Phase::Following(id, _) => Some(id),
        }
    }

    /// Handles a message from the leader. Messages that do not belong to the current subscription are ignored.
    pub(crate) fn handle_message<D: Dir>(
        &mut self,
        cx: &Context<'_>,
        log: &mut PartitionLog<D>,
        timing: &Timing,
        message: LeaderMessage,
    ) -> MessageOutcome {
        let id = message.subscription();
        if self.subscription_id() != Some(id) {
            return MessageOutcome::Done;
        }

        let is_following = matches!(self.phase, Phase::Following(..));
        match message {
            LeaderMessage::Accepted(accepted) => self.on_accepted(cx, log, timing, &accepted),
            LeaderMessage::Batches(batches) if is_following => {
                self.append(cx, log, timing, batches)
            }
            LeaderMessage::Heartbeat(heartbeat) if is_following => {
                self.phase = Phase::Following(id, cx.now);
                // The leader needs an ack to see that this follower is alive (R5).
                self.last_ack = None;
                self.on_positions(log, heartbeat.high_watermark, heartbeat.log_start)
            }
            LeaderMessage::Batches(_) | LeaderMessage::Heartbeat(_) => {
                // The leader must not send these before `Accepted`.
                self.back_off(timing, cx.now);
                MessageOutcome::Done
            }
            LeaderMessage::Diverged(diverged) => self.truncate_diverged(cx, log, timing, &diverged),
            LeaderMessage::OutOfRange(out_of_range) => {
                self.on_out_of_range(cx, log, timing, &out_of_range)
            }
            LeaderMessage::Error(error) => {
                debug!(
                    partition = %log.name(), code = %error.code,
                    "the leader refused the subscription"
                );
                self.back_off(timing, cx.now);
                MessageOutcome::Done
            }
        }
    }

    fn on_accepted<D: Dir>(
        &mut self,
        cx: &Context<'_>,
        log: &mut PartitionLog<D>,
        timing: &Timing,
        accepted: &Accepted,
    ) -> MessageOutcome {
        let leader_start = accepted.log_start.batch;
        if self.lacks_earlier_records(log, accepted) {
            return self.reset_log(cx, log, leader_start);
        }

        // Delete the records and epochs that the leader could not compare with its own. This must happen before the
        // first ack, which would count them as replicated.
        if (has_uncompared_records(log, leader_start)
            || self.has_uncompared_epochs(log, leader_start))
            && let Err(error) = log.replace_records_with_producers(&accepted.producers)
        {
            return MessageOutcome::DiskFailed(error.to_string());
        }
        if log.producers().lacks_any_of(&accepted.producers)
            && let Err(error) = log.add_producers(&accepted.producers)
        {
            return MessageOutcome::DiskFailed(error.to_string());
        }
        if let Some(clean_end) = source_clean_end_to_record(log, accepted.clean_end)
            && let Err(error) = log.note_source_clean_end(clean_end)
        {
            return MessageOutcome::DiskFailed(error.to_string());
        }

        self.phase = Phase::Following(accepted.subscription, cx.now);
        self.backoff = timing.retry_min;
        self.last_ack = None;
        self.copy_report = CopyReport::None;
        MessageOutcome::Done
    }

    /// The compaction state that this log must record durably before it appends batches from the leader, if that state
    /// has to change (R20). `leader_state` is [`Batches::compacted`].
    pub(crate) fn compaction_state_to_record<D: Dir>(
        &self,
        log: &PartitionLog<D>,
        leader_state: Option<Compacted>,
    ) -> Option<Compacted> {
        let own_state = log.compacted();
        let leader_state = leader_state.unwrap_or_default();

        // With its first records after an unclean election, this log becomes a copy of the new history.
        let begins_copy = log.last_record_epoch().is_none()
            && self.view.registration.unclean_epoch > Some(own_state.copied_at);
        let copied_at = if begins_copy {
            self.epoch
        } else {
            own_state.copied_at
        };

        (begins_copy || own_state.knows_less_than(&leader_state)).then_some(Compacted {
            copied_at,
            ..leader_state
        })
    }

    /// Appends the leader's batches. If they are invalid or do not continue this log, the follower resubscribes
    /// instead.
    fn append<D: Dir>(
        &mut self,
        cx: &Context<'_>,
        log: &mut PartitionLog<D>,
        timing: &Timing,
        message: Batches,
    ) -> MessageOutcome {
        assert!(
            self.accepted().is_some(),
            "{}: records would be appended before the logs were compared",
            log.name()
        );

        let batches = match Batch::split(message.bytes) {
            Ok(batches) => batches,
            Err(error) => {
                warn!(partition = log.name(), %error, "the leader sent an invalid batch; subscribing again");
                self.back_off(timing, cx.now);
                return MessageOutcome::Done;
            }
        };

        if starts_inside_batch(log, message.from..message.to)
            && let Err(error) = restart_with_producers(log, message.from)
        {
            return MessageOutcome::DiskFailed(error.to_string());
        }

        let has_newer_epoch =
            |batch: &Batch| batch.leader_epoch() > self.epoch && !is_injected(Bug::AnyEpoch);
        if batches.iter().any(has_newer_epoch) {
            warn!(
                partition = log.name(),
                "the leader sent a batch of a newer epoch; subscribing again"
            );
            self.back_off(timing, cx.now);
            return MessageOutcome::Done;
        }

        if let Some(compacted) = self.compaction_state_to_record(log, message.compacted)
            && let Err(error) = log.note_copied(compacted)
        {
            return MessageOutcome::DiskFailed(error.to_string());
        }

        let size = batches.iter().map(|batch| batch.size() as u64).sum();
        match log.append_range(message.from..message.to, &batches, cx.wall) {
            Ok(()) => self.unacknowledged += size,
            Err(error @ (LogError::NotAtEnd { .. } | LogError::EpochDecreased { .. })) => {
                warn!(partition = log.name(), %error, "the leader's batches do not continue the log; subscribing again");
                self.back_off(timing, cx.now);
                return MessageOutcome::Done;
            }
            Err(LogError::DiskFull(full)) => {
                // Keep the log as it is. The next `Subscribe` tells the leader that the disk is full.
                info!(
                    partition = %log.name(), free = full.free,
                    "the disk is full, so this follower has paused copying records"
                );
                self.space_needed = Some(size);
                self.phase = Phase::Delayed(cx.now);
                return MessageOutcome::Done;
            }
            Err(error) => return MessageOutcome::DiskFailed(error.to_string()),
        }

        self.phase = Phase::Following(message.subscription, cx.now);
        self.on_positions(log, message.high_watermark, message.log_start)
    }

    /// Handles the high watermark and log start that a message from the leader carries.
    fn on_positions<D: Dir>(
        &mut self,
        log: &mut PartitionLog<D>,
        high_watermark: Offset,
        log_start: LogStart,
    ) -> MessageOutcome {
        self.leader_high_watermark = self.leader_high_watermark.max(high_watermark);
        self.leader_log_start = self.leader_log_start.max(log_start);

        match self.apply_leader_watermarks(log) {
            Ok(()) => MessageOutcome::Done,
            Err(error) => MessageOutcome::DiskFailed(error.to_string()),
        }
    }

    /// Adopts the leader's high watermark and log start, as far as this log's flushed end allows. The high watermark
    /// never decreases (R10), and the records that the leader has deleted are deleted here too (R15).
    ///
    /// # Errors
    /// If the disk fails.
    pub(crate) fn apply_leader_watermarks<D: Dir>(
        &self,
        log: &mut PartitionLog<D>,
    ) -> Result<(), LogError> {
        let high_watermark = self.leader_high_watermark.min(log.flushed_end());
        if high_watermark > log.high_watermark() {
            log.set_high_watermark(high_watermark);
        }
        log.delete_before(self.leader_log_start)
    }

    /// Whether an ack is due.
    ///
    /// Depending on the topic's durability, either the log end or the flushed end counts toward the high watermark
    /// (R2). A change of that offset is acknowledged immediately. A change of the other offset normally waits for the
    /// next ack, so that a batch costs one ack instead of two. It gets an ack of its own only if the leader's flow
    /// control window is filling up, or if the leader needs a sign of life.
    fn is_ack_due<D: Dir>(&self, log: &PartitionLog<D>, timing: &Timing, now: Duration) -> bool {
        let Some(last_ack) = self.last_ack else {
            return true;
        };
        if last_ack.log_start != log.flushed_start() || last_ack.clean_end != log.clean_end() {
            return true;
        }

        let leo_changed = last_ack.leo != log.log_end();
        let flushed_leo_changed = last_ack.flushed_leo != log.flushed_end();
        let (counted_end_changed, other_end_changed) = match self.view.settings.durability {
            Durability::Fsync => (flushed_leo_changed, leo_changed),
            Durability::PageCache => (leo_changed, flushed_leo_changed),
        };

        let is_heartbeat_due = now.saturating_sub(last_ack.at) >= timing.heartbeat_interval;
        let is_window_filling = self.unacknowledged >= timing.window_bytes / 4;
        counted_end_changed || (other_end_changed && (is_heartbeat_due || is_window_filling))
    }

    /// Sends an ack if one is due, unless this follower is a copy that must delay it (OPS-9).
    pub(crate) fn ack_if_due<D: Dir>(
        &mut self,
        cx: &Context<'_>,
        partition: TopicPartition,
        log: &PartitionLog<D>,
        timing: &Timing,
        out: &mut Vec<Action<D>>,
    ) {
        if !self.pace.release(&self.view, cx.now) {
            return;
        }
        let Some(subscription) = self.accepted() else {
            return;
        };
        if !self.is_ack_due(log, timing, cx.now) {
            return;
        }

        let ack = Ack {
            partition,
            subscription,
            leo: log.log_end(),
            flushed_leo: log.flushed_end(),
            log_start: log.flushed_start(),
            clean_end: log.clean_end(),
        };
        // The leader relies on every ack until the subscription ends, so a truncation must end it.
        assert!(
            self.last_ack.is_none_or(|last_ack| last_ack.leo <= ack.leo),
            "{partition}: acknowledged records were truncated within a subscription"
        );

        self.unacknowledged = 0;
        self.last_ack = Some(SentAck {
            leo: ack.leo,
            flushed_leo: ack.flushed_leo,
            log_start: ack.log_start,
            clean_end: ack.clean_end,
            at: cx.now,
        });
        out.push(Action::ToLeader {
            link: self.link(),
            message: FollowerMessage::Ack(ack),
        });
    }
}

/// Moves the start of an empty log down to `start`, and keeps the producers that the leader has passed on (TS-18).
fn restart_with_producers<D: Dir>(
    log: &mut PartitionLog<D>,
    start: Offset,
) -> Result<(), LogError> {
    let producers = log.producers().below(start);
    log.truncate_fully_and_start_at(start)?;
    if !log.producers().lacks_any_of(&producers) {
        return Ok(());
    }
    log.add_producers(&producers)
}
