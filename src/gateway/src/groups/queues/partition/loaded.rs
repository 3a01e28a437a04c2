//! The state of a queue in a partition that this node leads: its records, reads and dead-letter transaction.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use quorate_group::{AcknowledgeTicket, BacklogLimits, QueueContext, QueueRead, SharePartition};
use quorate_metadata::{QueueUpdate, QueueUpdateId};
use quorate_net::SharedPermit;
use quorate_replication::ReadView;
use quorate_types::{Isolation, LeaderEpoch, Offset, TopicPartition};
use tokio::sync::oneshot;

use crate::groups::queues::chunks::{Chunk, Reading, Source};
use crate::groups::queues::jobs::{Job, LoadId, ReadJob, ReadKind};
use crate::groups::queues::shared::{QueueConfig, SharedState};

/// A partition may have this many open and held-back records even if the shared limits are used up (Q11).
const GUARANTEED_RECORDS: usize = 100;

/// The progress of a partition's dead-letter transaction.
pub(super) enum DeadLetterState {
    Idle,
    Writing,
    /// The letters for these offsets are written, and the transaction needs its update.
    Written(Vec<Offset>, oneshot::Sender<QueueUpdate>),
    Committing(QueueUpdateId),
}

/// The progress of a partition's reads of one [`ReadKind`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadState {
    Idle,
    Reading,
    /// The last read has failed, and the next one waits until this time.
    Paused(Duration),
}

/// The state of a queue for one leader epoch, until something else changes the stored state.
pub(super) struct LoadedQueue {
    pub(super) id: LoadId,
    pub(super) leader_epoch: LeaderEpoch,
    pub(super) share: SharePartition,
    /// The state of the log at the last [`QueuePartition::refresh`].
    pub(super) view: ReadView,
    /// The acknowledgments that wait for the image. Dropping a sender means that the outcome is unknown.
    pub(super) answers: VecDeque<(AcknowledgeTicket, oneshot::Sender<()>)>,
    /// Whether the partition is listed in [`SharedState::updates`].
    pub(super) is_update_listed: bool,
    /// The last update that was proposed and has not failed.
    pub(super) proposed: Option<QueueUpdateId>,
    /// Indexed by [`ReadKind`].
    pub(super) reads: [ReadState; 3],
    /// Where to look for the next record that is set aside, so that one that stays unreadable does not starve the others.
    pub(super) set_aside_cursor: Offset,
    pub(super) dead_letters: DeadLetterState,
    /// One unit for each open or held-back record.
    pub(super) unfinished: SharedPermit,
    /// The number of finished records, and since when it has been the same.
    pub(super) progress: (u64, Duration),
}

impl LoadedQueue {
    pub(super) fn context<'a>(
        &self,
        shared: &SharedState,
        config: &'a QueueConfig,
    ) -> QueueContext<'a> {
        QueueContext {
            now: shared.now,
            cluster_time: shared.cluster_time,
            wall: shared.wall,
            settings: &config.settings,
            has_lease: shared.has_lease,
            readable_end: self.view.readable_end(config.group_settings.isolation),
        }
    }

    pub(super) fn source(&self, config: &QueueConfig) -> Source {
        source(config, self.id.partition, self.leader_epoch)
    }

    /// The limits of Q11, given what other partitions use.
    pub(super) fn limits(&self, shared: &SharedState, config: &QueueConfig) -> BacklogLimits {
        let (open, held) = self.share.backlog_size();
        let in_memory = shared
            .unfinished_records
            .available(self.unfinished.tenant());
        let in_image = shared.image.room_for_open_records(&self.id.group);
        let in_image = usize::try_from(in_image).unwrap_or(usize::MAX);

        let most = BacklogLimits::default();
        BacklogLimits {
            max_open: (open + in_memory.min(in_image)).clamp(GUARANTEED_RECORDS, most.max_open),
            // Without key order, no further record is held back, so those that already are must not stop the reads.
            max_held: if config.settings.has_key_order {
                (held + in_memory).clamp(GUARANTEED_RECORDS, most.max_held)
            } else {
                usize::MAX
            },
        }
    }

    /// The offset of the next new record, if the log has one and the backlog has room for it.
    pub(super) fn unread_offset(
        &self,
        cx: &QueueContext<'_>,
        limits: BacklogLimits,
    ) -> Option<Offset> {
        let next = self.share.next_offset(limits)?;
        (next < cx.readable_end).then_some(next)
    }

    pub(super) fn start_read(
        &mut self,
        shared: &mut SharedState,
        config: &QueueConfig,
        offset: Offset,
        max_bytes: usize,
        kind: ReadKind,
    ) {
        if self.reads[kind as usize] != ReadState::Idle {
            return;
        }

        self.reads[kind as usize] = ReadState::Reading;
        shared.jobs.push(Job::Read(ReadJob {
            load: self.id.clone(),
            source: self.source(config),
            offset,
            max_bytes,
            kind,
            tenant: self.unfinished.tenant().clone(),
        }));
    }

    /// When the first of the paused reads may continue.
    pub(super) fn read_retry_at(&self) -> Option<Duration> {
        let times = self.reads.iter().filter_map(|state| match state {
            ReadState::Paused(until) => Some(*until),
            _ => None,
        });
        times.min()
    }

    /// Reads from the cache until `wanted` records are ready, and starts a read if the cache ends before that.
    pub(super) fn read_new_records(
        &mut self,
        shared: &mut SharedState,
        config: &QueueConfig,
        wanted: usize,
        reading: &Reading,
    ) {
        let cx = self.context(shared, config);
        let limits = self.limits(shared, config);
        let source = self.source(config);
        while self.share.ready_count() < wanted
            && let Some(next) = self.unread_offset(&cx, limits)
        {
            let log_start = self.view.log_start;
            if next < log_start {
                shared.on_deleted(config, self.id.partition, next, log_start.since(next));
                self.share
                    .read_new_records(&cx, &no_records(next..log_start), wanted, limits);
                continue;
            }

            let is_next =
                |chunk: &Arc<Chunk>| chunk.source == source && chunk.range.contains(&next);
            let fresh = reading.fresh.clone().filter(is_next);
            let Some(chunk) = fresh.or_else(|| shared.chunks.cached(source, next)) else {
                return self.start_read(shared, config, next, reading.max_bytes, ReadKind::New);
            };
            self.share
                .read_new_records(&cx, &chunk.as_read(), wanted, limits);
        }
    }

    /// Gives a dead-letter transaction its update as soon as no other update is pending.
    pub(super) fn continue_dead_letters(&mut self, shared: &mut SharedState) {
        if self.share.pending_update().is_some() {
            return;
        }
        self.dead_letters =
            match std::mem::replace(&mut self.dead_letters, DeadLetterState::Writing) {
                DeadLetterState::Written(offsets, reply) => {
                    let number = shared.next_number();
                    match self
                        .share
                        .update_with_dead_letters(shared.now, number, &offsets)
                    {
                        Some(update) => {
                            let id = update.id;
                            // If the transaction has given up waiting, its failure abandons the update.
                            let _gone = reply.send(update);
                            self.proposed = Some(id);
                            DeadLetterState::Committing(id)
                        }
                        None => DeadLetterState::Writing,
                    }
                }
                other => other,
            };
    }

    pub(super) fn has_update_to_propose(&self) -> bool {
        match self.share.pending_update() {
            Some(id) => self.proposed != Some(id),
            None => self.share.has_changes(),
        }
    }

    pub(super) fn charge_unfinished_records(&mut self, shared: &SharedState) {
        let (open, held) = self.share.backlog_size();
        let permit = &mut self.unfinished;
        permit.shrink_to(open + held);
        let missing = open + held - permit.units();
        if missing > 0 {
            // The guaranteed records, and those that a new leader loads, may exceed the limit.
            permit.try_grow(missing.min(shared.unfinished_records.available(permit.tenant())));
        }
    }
}

pub(super) fn source(
    config: &QueueConfig,
    partition: TopicPartition,
    leader_epoch: LeaderEpoch,
) -> Source {
    Source {
        partition,
        leader_epoch,
        includes_aborted: config.group_settings.isolation == Isolation::Uncommitted,
    }
}

pub(super) fn no_records(range: Range<Offset>) -> QueueRead<'static> {
    QueueRead {
        range,
        records: &[],
    }
}
