//! The follower's side: it subscribes, and appends and acknowledges batches.

use std::time::Duration;

use quorate_log::{Compacted, Dir, LogError, LogStart, PartitionLog};
use quorate_metadata::ReportDataLoss;
use quorate_record::Batch;
use quorate_types::{
    Bug, Durability, LeaderEpoch, NodeId, Offset, SubscriptionId, TopicPartition, is_injected,
};
use tracing::{debug, info, warn};

use crate::copying::{CopyPace, CopyReport};
use crate::events::{Action, Context, Peer, Timing};
use crate::follower_checks::{begins_inside, drop_uncompared_records, source_to_note};
use crate::messages::{Accepted, Ack, Batches, FollowerMessage, LeaderMessage, Subscribe};
use crate::view::PartitionView;

/// The state of a follower's subscription.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Subscribes again at this time.
    Delayed(Duration),
    /// Sent `Subscribe` at this time and waits for the answer.
    Subscribing(SubscriptionId, Duration),
    /// Receives data. Last heard from the leader at this time.
    Following(SubscriptionId, Duration),
}

/// What an ack said, and when it was sent.
#[derive(Debug, Clone, Copy)]
struct SentAck {
    leo: Offset,
    flushed_leo: Offset,
    log_start: Offset,
    clean_end: Offset,
    at: Duration,
}

/// A replica that follows one leader at one epoch.
pub(crate) struct ReplicaFollower {
    pub(crate) leader: NodeId,
    pub(crate) epoch: LeaderEpoch,
    pub(crate) view: PartitionView,
    pub(crate) phase: Phase,
    backoff: Duration,
    pub(crate) leader_high_watermark: Offset,
    pub(crate) leader_log_start: LogStart,
    /// The last ack of this subscription. `None` if the leader waits for an ack even without
    /// progress: after `Accepted` and after a heartbeat.
    last_ack: Option<SentAck>,
    /// Bytes appended since the last ack.
    unacknowledged: u64,
    /// Set while this disk is full: the size of the records that did not fit, or 0 if unknown. The
    /// leader sends no records until they fit and this follower subscribes again (R19).
    space_needed: Option<u64>,
    pub(crate) pace: CopyPace,
    pub(crate) copy_report: CopyReport,
}

/// What the caller must do after a message, in addition to the actions.
#[derive(Debug)]
pub(crate) enum MessageOutcome {
    /// Nothing more.
    Done,
    /// Handle a failed disk.
    DiskFailed(String),
    /// Stop this replica: the leader asks it to truncate committed records (R4).
    Damaged(String),
    /// Report lost records: an unclean election lost what this replica still has. The quorum must
    /// know before the replica truncates its log (R7).
    DataLoss(Box<ReportDataLoss>),
    /// Report that this replica becomes a copy. The quorum must know before it drops its records (OPS-8).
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
        }
    }

    /// Subscribes from the log's end on, with a new subscription id.
    pub(crate) fn subscribe<D: Dir>(
        &mut self,
        cx: &Context<'_>,
        partition: TopicPartition,
        log: &PartitionLog<D>,
        subscription: SubscriptionId,
        out: &mut Vec<Action<D>>,
    ) {
        self.phase = Phase::Subscribing(subscription, cx.now);
        let needed = self.space_needed.unwrap_or(0);
        let full = log.claim_space(needed).err();
        self.space_needed = full.map(|_| needed);
        let message = FollowerMessage::Subscribe(Subscribe {
            partition,
            subscription,
            leader_epoch: self.epoch,
            broker_epoch: self.view.my_epoch,
            fetch_offset: log.log_end(),
            last_fetched_epoch: log.last_record_epoch(),
            compacted: log.compacted(),
            full_disk: full.map(|disk| disk.free),
        });
        out.push(Action::ToLeader {
            leader: self.leader,
            message,
        });
    }

    /// When to subscribe: the delay is over, or the leader has been silent for too long.
    pub(crate) fn subscribes_at(&self, cx: &Context<'_>, timing: &Timing) -> Duration {
        match self.phase {
            Phase::Delayed(until) => until,
            Phase::Subscribing(_, at) => at + timing.retry_max,
            Phase::Following(_, heard_at) => {
                let confirmed = cx.streams.confirmed_at(Peer::Leader(self.leader));
                heard_at.max(confirmed.unwrap_or_default()) + timing.session_timeout
            }
        }
    }

    /// The subscription that the leader has accepted.
    pub(crate) fn accepted(&self) -> Option<SubscriptionId> {
        match self.phase {
            Phase::Following(id, _) => Some(id),
            Phase::Delayed(_) | Phase::Subscribing(..) => None,
        }
    }

    /// Subscribes again as soon as the records fit that a full disk had no space for (R19).
    pub(crate) fn check_space<D: Dir>(&mut self, log: &PartitionLog<D>, now: Duration) {
        let fits = |bytes| log.claim_space(bytes).is_ok();
        let follows = self.accepted().is_some();
        if follows && self.space_needed.is_some_and(fits) && !is_injected(Bug::FullForGood) {
            self.phase = Phase::Delayed(now);
        }
    }

    /// When the follower has something to do next. While the leader confirms the subscription, its silence needs no
    /// deadline: the end of the confirmations is an event.
    pub(crate) fn next_deadline<D: Dir>(
        &self,
        cx: &Context<'_>,
        log: &PartitionLog<D>,
        timing: &Timing,
        ticked_at: Duration,
    ) -> Option<Duration> {
        let due = self.subscribes_at(cx, timing);
        let is_quiet =
            self.accepted().is_some() && cx.is_confirmed(Peer::Leader(self.leader), timing);
        let subscribes = (!is_quiet).then_some(due);
        let owes_other =
            |last: &SentAck| (last.leo, last.flushed_leo) != (log.log_end(), log.flushed_end());
        let last_ack = self.last_ack.filter(owes_other);
        let ack = if self.pace.is_holding() {
            self.pace.due_at(&self.view)
        } else {
            last_ack.map(|last| last.at + timing.heartbeat_interval)
        };
        let space = self
            .space_needed
            .map(|_| ticked_at + timing.heartbeat_interval);
        subscribes.into_iter().chain(ack).chain(space).min()
    }

    /// Subscribes again at once: everything sent before the stream opened was dropped.
    pub(crate) fn on_stream_opened(&mut self, now: Duration) {
        self.phase = Phase::Delayed(now);
    }

    pub(crate) fn on_stream_closed(&mut self, timing: &Timing, now: Duration) {
        self.back_off(timing, now);
    }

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

    pub(crate) fn handle_message<D: Dir>(
        &mut self,
        cx: &Context<'_>,
        log: &mut PartitionLog<D>,
        timing: &Timing,
        message: LeaderMessage,
    ) -> MessageOutcome {
        if self.subscription_id() != Some(message.subscription()) {
            return MessageOutcome::Done;
        }
        let id = message.subscription();
        let following = matches!(self.phase, Phase::Following(..));
        match message {
            LeaderMessage::Accepted(accepted) => {
                return self.on_accepted(cx, log, timing, &accepted);
            }
            LeaderMessage::Batches(batches) if following => {
                return self.append(cx, log, timing, batches);
            }
            LeaderMessage::Heartbeat(heartbeat) if following => {
                self.phase = Phase::Following(id, cx.now);
                // R5: the leader needs an ack to see that this follower is alive.
                self.last_ack = None;
                return self.on_positions(log, heartbeat.high_watermark, heartbeat.log_start);
            }
            LeaderMessage::Diverged(diverged) => {
                return self.truncate_diverged(cx, log, timing, &diverged);
            }
            LeaderMessage::OutOfRange(out_of_range) => {
                return self.on_out_of_range(cx, log, timing, &out_of_range);
            }
            LeaderMessage::Error(error) => {
                debug!(
                    partition = %log.name(), code = %error.code,
                    "the leader refused the subscription"
                );
                self.back_off(timing, cx.now);
            }
            LeaderMessage::Batches(_) | LeaderMessage::Heartbeat(_) => {
                // The leader must not send these before `Accepted`.
                self.back_off(timing, cx.now);
            }
        }
        MessageOutcome::Done
    }

    fn on_accepted<D: Dir>(
        &mut self,
        cx: &Context<'_>,
        log: &mut PartitionLog<D>,
        timing: &Timing,
        accepted: &Accepted,
    ) -> MessageOutcome {
        let leader_start = accepted.log_start.batch;
        if self.lacks_earlier_records(log, leader_start) {
            return self.restart_log(cx, log, leader_start);
        }
        // Before the first ack: an ack would count these records as replicated.
        let prepared = drop_uncompared_records(log, leader_start).and_then(|()| {
            let source = source_to_note(log, accepted.clean_end);
            source.map_or(Ok(()), |end| log.note_source_clean_end(end))
        });
        if let Err(error) = prepared {
            return MessageOutcome::DiskFailed(error.to_string());
        }
        self.phase = Phase::Following(accepted.subscription, cx.now);
        self.backoff = timing.retry_min;
        self.last_ack = None;
        self.copy_report = CopyReport::None;
        MessageOutcome::Done
    }

    /// What this log has to note durably before it appends records that lack what `leaders` names (R20), if anything.
    pub(crate) fn to_note<D: Dir>(
        &self,
        log: &PartitionLog<D>,
        leaders: Option<Compacted>,
    ) -> Option<Compacted> {
        let known = log.compacted();
        let theirs = leaders.unwrap_or_default();
        // With its first records after an unclean election, this log becomes a copy of the new history.
        let begins_copy = log.last_record_epoch().is_none()
            && self.view.registration.unclean_epoch > Some(known.copied_at);
        let copied_at = if begins_copy {
            self.epoch
        } else {
            known.copied_at
        };
        (begins_copy || known.knows_less_than(&theirs)).then_some(Compacted {
            copied_at,
            ..theirs
        })
    }

    fn append<D: Dir>(
        &mut self,
        cx: &Context<'_>,
        log: &mut PartitionLog<D>,
        timing: &Timing,
        message: Batches,
    ) -> MessageOutcome {
        let partition = message.partition;
        let batches = match Batch::split(message.bytes) {
            Ok(batches) => batches,
            Err(error) => {
                warn!(%partition, %error, "the leader sent an invalid batch; subscribing again");
                self.back_off(timing, cx.now);
                return MessageOutcome::Done;
            }
        };
        if begins_inside(log, message.from..message.to)
            && let Err(error) = log.truncate_fully_and_start_at(message.from)
        {
            return MessageOutcome::DiskFailed(error.to_string());
        }
        let is_newer =
            |batch: &Batch| batch.leader_epoch() > self.epoch && !is_injected(Bug::AnyEpoch);
        if batches.iter().any(is_newer) {
            warn!(%partition, "the leader sent a batch of a newer epoch; subscribing again");
            self.back_off(timing, cx.now);
            return MessageOutcome::Done;
        }
        if let Some(noted) = self.to_note(log, message.compacted)
            && let Err(error) = log.note_copied(noted)
        {
            return MessageOutcome::DiskFailed(error.to_string());
        }
        let size = batches.iter().map(|batch| batch.size() as u64).sum();
        match log.append_range(message.from..message.to, &batches, cx.wall) {
            Ok(()) => self.unacknowledged += size,
            Err(error @ (LogError::NotAtEnd { .. } | LogError::EpochDecreased { .. })) => {
                warn!(%partition, %error, "the leader's batches do not continue the log; subscribing again");
                self.back_off(timing, cx.now);
                return MessageOutcome::Done;
            }
            Err(LogError::DiskFull(full)) => {
                // Keep the log as it is. The next subscription tells the leader that the disk is
                // full.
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

    /// The leader has named its high watermark and log start.
    fn on_positions<D: Dir>(
        &mut self,
        log: &mut PartitionLog<D>,
        high_watermark: Offset,
        log_start: LogStart,
    ) -> MessageOutcome {
        self.leader_high_watermark = self.leader_high_watermark.max(high_watermark);
        self.leader_log_start = self.leader_log_start.max(log_start);
        match self.follow_positions(log) {
            Ok(()) => MessageOutcome::Done,
            Err(error) => MessageOutcome::DiskFailed(error.to_string()),
        }
    }

    /// Follows the leader's positions as far as the own flushed end allows. The high watermark never falls (R10). The
    /// records that the leader has deleted are deleted here, too (R15).
    ///
    /// # Errors
    /// A disk error.
    pub(crate) fn follow_positions<D: Dir>(
        &self,
        log: &mut PartitionLog<D>,
    ) -> Result<(), LogError> {
        let own = self.leader_high_watermark.min(log.flushed_end());
        if own > log.high_watermark() {
            log.set_high_watermark(own);
        }
        log.delete_before(self.leader_log_start)
    }

    /// Whether the leader waits for an ack of the log's positions. Of the two ends, only one counts for the
    /// high watermark (R2). The other one goes along with the next ack, so that a batch costs one ack
    /// instead of two. It is sent on its own before the leader's window closes, and when the leader
    /// might miss a sign of life.
    fn owes_ack<D: Dir>(&self, log: &PartitionLog<D>, timing: &Timing, now: Duration) -> bool {
        let Some(last) = self.last_ack else {
            return true;
        };
        if (last.log_start, last.clean_end) != (log.flushed_start(), log.clean_end()) {
            return true;
        }
        let (leo, flushed_leo) = (log.log_end(), log.flushed_end());
        let (counted, other) = match self.view.settings.durability {
            Durability::Fsync => (last.flushed_leo != flushed_leo, last.leo != leo),
            Durability::PageCache => (last.leo != leo, last.flushed_leo != flushed_leo),
        };
        let silent = now.saturating_sub(last.at) >= timing.heartbeat_interval;
        counted || (other && (silent || self.unacknowledged >= timing.window_bytes / 4))
    }

    /// Sends an ack if the leader waits for one.
    pub(crate) fn ack_if_due<D: Dir>(
        &mut self,
        cx: &Context<'_>,
        partition: TopicPartition,
        log: &PartitionLog<D>,
        timing: &Timing,
        out: &mut Vec<Action<D>>,
    ) {
        if self.pace.release(&self.view, cx.now)
            && let Phase::Following(subscription, _) = self.phase
        {
            let (leo, flushed_leo) = (log.log_end(), log.flushed_end());
            if !self.owes_ack(log, timing, cx.now) {
                return;
            }
            self.unacknowledged = 0;
            self.last_ack = Some(SentAck {
                leo,
                flushed_leo,
                log_start: log.flushed_start(),
                clean_end: log.clean_end(),
                at: cx.now,
            });
            let ack = Ack {
                partition,
                subscription,
                leo,
                flushed_leo,
                log_start: log.flushed_start(),
                clean_end: log.clean_end(),
            };
            out.push(Action::ToLeader {
                leader: self.leader,
                message: FollowerMessage::Ack(ack),
            });
        }
    }
}
