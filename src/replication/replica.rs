//! One replica of a partition: its log, its role, and the events that it handles.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_log::{Dir, LogOptions, PartitionLog};
use quorate_metadata::Command;
use quorate_record::SILENT_ROUNDS;
use quorate_types::{LeaderEpoch, NodeId, Offset, RaftIndex, SubscriptionId, TopicPartition};
use tracing::debug;

use crate::compaction::CompactionCheck;
use crate::copying::NodeCounters;
use crate::disk_backoff::DiskBackoff;
use crate::events::{Action, Context, Event, ProposalId, Status, StreamId, Timing};
use crate::follower::ReplicaFollower;
use crate::leader::ReplicaLeader;
use crate::messages::Subscribe;
use crate::repair::{IntactSegment, PendingRepair};
use crate::retention::RetentionCheck;
use crate::view::PartitionView;

pub(crate) enum Role {
    /// It neither leads nor follows, see [`Status::Idle`].
    Idle,
    Leader(Box<ReplicaLeader>),
    Follower(Box<ReplicaFollower>),
    /// The disk failed at this leader epoch. Until the next one, nothing is appended or
    /// acknowledged (R13).
    Failed(LeaderEpoch),
    /// The log contradicts committed records (R4). The replica stops until the process restarts.
    Damaged,
}

/// A report to the quorum. It is sent again until the quorum has decided on it.
pub(crate) struct QuorumReport {
    pub(crate) command: Command,
    /// The id of the current attempt; `None` while the report waits for a retry.
    pub(crate) id: Option<ProposalId>,
    pub(crate) retry_at: Duration,
}

/// One replica of one partition.
pub struct Replica<D: Dir> {
    pub(crate) id: TopicPartition,
    pub(crate) log: PartitionLog<D>,
    pub(crate) timing: Timing,
    pub(crate) role: Role,
    pub(crate) view: Option<PartitionView>,
    pub(crate) next_proposal: ProposalId,
    pub(crate) quorum_report: Option<QuorumReport>,
    /// When the current flush started.
    pub(crate) flushing_since: Option<Duration>,
    /// Since when `acks=all` waits for this leader's disk alone, as of the last tick.
    pub(crate) holds_back_since: Option<Duration>,
    /// When the last flush started.
    pub(crate) flushed_at: Duration,
    /// When the log's positions began to differ from its last checkpoint.
    pub(crate) checkpoint_lags_since: Option<Duration>,
    /// When the current round of counting the producers' silence began (R11); `None` before the
    /// first tick.
    pub(crate) silence_round_since: Option<Duration>,
    /// When a log whose disk failed may be truncated and used again.
    pub(crate) disk_backoff: DiskBackoff,
    /// The last leader epoch at which it was elected although it is damaged.
    pub(crate) elected_damaged_at: Option<LeaderEpoch>,
    /// When it last resigned because of its disk.
    pub(crate) resigned_at: Option<Duration>,
    /// How often it has resigned since writes last worked, because its followers did not reach it.
    pub(crate) isolated_resignations: u32,
    /// The image for which this replica last reported to the quorum what an unclean election lost.
    pub(crate) loss_reported_at: Option<RaftIndex>,
    /// The last logged read error of the only in-sync replica.
    pub(crate) logged_read_error: Option<String>,
    pub(crate) me: NodeId,
    pub(crate) counters: Arc<NodeCounters>,
    /// Followers that subscribed at a leader epoch that this node's image does not show yet. They are
    /// answered when a newer image arrives.
    pub(crate) parked: BTreeMap<NodeId, (StreamId, Subscribe)>,
    pub(crate) next_deadline: Option<Duration>,
    /// When it last got an [`Event::Tick`].
    pub(crate) ticked_at: Duration,
    pub(crate) retention: RetentionCheck,
    pub(crate) compaction: CompactionCheck,
    pub(crate) repair: Option<PendingRepair>,
    /// The first segment that could not be repaired. Records from there on do not count once this replica is out of the ISR.
    pub(crate) damaged_from: Option<Offset>,
    /// The segment that the last repair has found intact.
    pub(crate) found_intact: Option<IntactSegment>,
    /// A checksum of the subscriptions that the node's [`Beats`](crate::Beats) know.
    pub(crate) known_subscriptions: u64,
}

impl<D: Dir> Replica<D> {
    /// A replica without a role.
    pub fn new(
        me: NodeId,
        id: TopicPartition,
        log: PartitionLog<D>,
        timing: Timing,
        counters: Arc<NodeCounters>,
    ) -> Self {
        Self {
            id,
            log,
            timing,
            role: Role::Idle,
            view: None,
            // Outcomes may still arrive for an earlier replica of this partition.
            next_proposal: ProposalId(counters.next_id() << 32),
            quorum_report: None,
            flushing_since: None,
            holds_back_since: None,
            flushed_at: Duration::ZERO,
            checkpoint_lags_since: None,
            silence_round_since: None,
            disk_backoff: DiskBackoff::default(),
            elected_damaged_at: None,
            resigned_at: None,
            isolated_resignations: 0,
            loss_reported_at: None,
            logged_read_error: None,
            me,
            counters,
            parked: BTreeMap::new(),
            next_deadline: None,
            ticked_at: Duration::ZERO,
            retention: RetentionCheck::default(),
            compaction: CompactionCheck::default(),
            repair: None,
            damaged_from: None,
            found_intact: None,
            known_subscriptions: 0,
        }
    }

    /// The replica's log.
    pub fn log(&self) -> &PartitionLog<D> {
        &self.log
    }

    /// Applies new settings to the log. Existing records stay as they are.
    pub fn set_log_options(&mut self, options: LogOptions) {
        self.log.set_options(options);
    }

    /// Gives up the role and answers all waiting requests, because the replica will be removed.
    pub fn abandon(&mut self, out: &mut Vec<Action<D>>) {
        self.leave_role(out);
    }

    /// Returns the log, so that the caller can close it.
    pub fn into_log(self) -> PartitionLog<D> {
        self.log
    }

    /// The leader that this replica follows.
    pub fn leader(&self) -> Option<NodeId> {
        match &self.role {
            Role::Follower(follower) => Some(follower.leader),
            _ => None,
        }
    }

    /// The replica's current role.
    pub fn status(&self) -> Status {
        match &self.role {
            Role::Idle | Role::Failed(_) => Status::Idle,
            Role::Damaged => Status::Damaged,
            Role::Follower(follower) => Status::Follower {
                leader: follower.leader,
                epoch: follower.epoch,
            },
            Role::Leader(leader) => Status::Leader {
                epoch: leader.epoch,
                epoch_start: leader.epoch_start,
                isr: leader.view.registration.isr.clone(),
                maximal_isr: leader.maximal_isr().into_iter().collect(),
            },
        }
    }

    /// Handles one event and then calls [`Self::settle`]. Appends the resulting actions to `out`,
    /// in order.
    pub fn step(&mut self, cx: &Context<'_>, event: Event, out: &mut Vec<Action<D>>) {
        self.handle(cx, event, out);
        self.settle(cx, out);
    }

    /// Handles one event without [`Self::settle`]. The caller must settle after one or more events,
    /// and before it shows any state of this replica to others.
    pub fn handle(&mut self, cx: &Context<'_>, event: Event, out: &mut Vec<Action<D>>) {
        match event {
            Event::View(view) => self.on_view(cx, view, out),
            Event::Produce(produce) => self.produce(cx, produce, out),
            Event::FromFollower {
                stream,
                from,
                message,
            } => {
                self.on_follower_message(cx, stream, from, message, out);
            }
            Event::FollowerStreamClosed { stream } => {
                self.parked.retain(|_, (parked, _)| *parked != stream);
                if let Role::Leader(leader) = &mut self.role {
                    leader.on_stream_closed(cx, self.log.log_end(), stream);
                }
            }
            Event::StreamWritable { .. } => {}
            Event::FromLeader { from, message } => self.on_leader_message(cx, from, message, out),
            Event::LeaderStreamOpened { leader } => {
                if let Some(follower) = self.follower_of(leader) {
                    follower.on_stream_opened(cx.now);
                }
            }
            Event::LeaderStreamClosed { leader } => {
                let timing = self.timing;
                if let Some(follower) = self.follower_of(leader) {
                    follower.on_stream_closed(&timing, cx.now);
                }
            }
            // It belongs to a log that this partition had here before a move.
            Event::Flushed(done) if done.log != self.log.instance() => {}
            Event::Flushed(done) => self.on_flush(cx, done, out),
            Event::Read(done) => self.on_read(cx, done, out),
            Event::Unreadable(damage) => self.on_unreadable(cx, damage, out),
            Event::HeartbeatDue { stream } => {
                if let Role::Leader(leader) = &mut self.role {
                    leader.send_heartbeats(cx, self.id, &self.log, Some(stream), out);
                }
            }
            Event::ProposalEnded { id, result } => self.on_proposal_result(cx, id, result),
            Event::DeleteBefore { epoch, start } => self.delete_before(cx, epoch, start, out),
            Event::Compacted(result) => self.on_compacted(cx, result, out),
            Event::Repaired(result) => self.on_repaired(cx, result, out),
            Event::ProducerChanged(id) => {
                if let Role::Leader(leader) = &mut self.role {
                    leader.transactions.unchecked.insert(id);
                }
            }
            Event::Tick => self.tick(cx, out),
        }
    }

    fn follower_of(&mut self, leader: NodeId) -> Option<&mut ReplicaFollower> {
        match &mut self.role {
            Role::Follower(follower) if follower.leader == leader => Some(follower),
            _ => None,
        }
    }

    fn tick(&mut self, cx: &Context<'_>, out: &mut Vec<Action<D>>) {
        self.ticked_at = cx.now;
        match &mut self.role {
            Role::Leader(leader) => {
                leader.expire(cx.now, out);
                leader.send_heartbeats(cx, self.id, &self.log, None, out);
            }
            Role::Follower(follower) => follower.check_space(&self.log, cx.now),
            Role::Idle | Role::Failed(_) | Role::Damaged => {}
        }
        if !cx.has_just_resumed(&self.timing) {
            self.resign_if_flush_hangs(cx.now);
            self.resign_if_cut_off(cx);
        }
        self.checkpoint_if_due(cx, out);
        self.give_up_repair(cx, out);
        self.age_producers(cx.now);
        // The image may have arrived before the quorum's answer, or the disk may have free space
        // again.
        if matches!(self.role, Role::Failed(_))
            && self.quorum_report.is_none()
            && self.disk_backoff.is_over(cx.now)
            && let Some(view) = self.view.clone()
        {
            self.on_view(cx, view, out);
        }
    }

    /// Ends the current round of counting the producers' silence when its time is over. It ends at
    /// most one round: while the process was paused, producers may have written records that have
    /// not arrived here yet.
    fn age_producers(&mut self, now: Duration) {
        let since = *self.silence_round_since.get_or_insert(now);
        let round = self.timing.producer_id_expiration / u32::from(SILENT_ROUNDS);
        if now.saturating_sub(since) < round {
            return;
        }
        self.silence_round_since = Some(now);
        let forgotten = self.log.age_producers();
        if forgotten > 0 {
            debug!(
                partition = self.log.name(),
                forgotten, "forgot silent producers"
            );
        }
    }

    /// Runs after every change. It appends transaction markers, proposes ISR changes, advances the high watermark, answers
    /// requests, sends records to followers or an ack to the leader, subscribes, and starts the
    /// next flush. It depends only on the current state, so one call can follow several events and
    /// send one message for all of them.
    pub fn settle(&mut self, cx: &Context<'_>, out: &mut Vec<Action<D>>) {
        if let Role::Leader(leader) = &mut self.role
            && let Err(error) = leader.settle_transactions(cx, &mut self.log, &self.timing, out)
        {
            self.on_disk_failure(cx, &error.to_string(), out);
        }
        self.log.note_committed_markers();
        self.expire_records(cx, out);
        self.compact_if_due(cx, out);
        self.repair_if_possible(cx, out);
        match &mut self.role {
            Role::Leader(leader) => {
                leader.propose_isr(
                    cx,
                    self.id,
                    &self.log,
                    &self.timing,
                    &mut self.next_proposal,
                    out,
                );
                if leader.advance_high_watermark(cx, &mut self.log, &self.timing) {
                    leader.acknowledge(&self.log, out);
                }
                leader.acknowledge_flushed(&self.log, out);
                leader.settle_start(&self.log);
                leader.push(cx, self.id, &self.log, &self.timing, &self.counters, out);
            }
            Role::Follower(follower) => {
                follower.ack_if_due(cx, self.id, &self.log, &self.timing, out);
                if follower.subscribes_at(cx, &self.timing) <= cx.now {
                    let subscription = SubscriptionId::new(self.counters.next_id());
                    follower.subscribe(cx, self.id, &self.log, subscription, out);
                }
            }
            Role::Idle | Role::Failed(_) | Role::Damaged => {}
        }
        self.report_unclean_start(cx);
        self.send_quorum_report(cx.now, out);
        self.start_flush(cx.now, out);
        if !self.log.producers().is_empty() {
            self.silence_round_since.get_or_insert(cx.now);
        }
        self.set_deadline(cx);
    }
}
