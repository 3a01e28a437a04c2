//! What the checkers see: the log and the state of every running replica after each step, read from the
//! shipped log, and the answers that clients got.

use std::collections::BTreeMap;

use quorate_log::LogReader;
use quorate_metadata::{DataLoss, Registration};
use quorate_record::{Batch, BatchHeader};
use quorate_replication::{FetchPosition, Status, Tenure};
use quorate_types::{GroupId, LeaderEpoch, MemberId, NodeId, Offset, TopicPartition};

use crate::checks::observed_batch::ObservedBatch;
use crate::checks::original_batches::OriginalBatches;
use crate::cluster::hosted_replica::HostedReplica;
use crate::environment::disk::{NodeDisk, SimDisk};

/// The part of a log that a power loss would leave, as far as it was read.
#[derive(Debug, Clone, Default)]
struct DurablePrefix {
    /// The last segment that was read, and the position in it.
    segment: String,
    position: usize,
    end: u64,
}

/// Possible losses of a replica's disk that the quorum has not heard of yet (R9).
#[derive(Debug, Clone, Copy, Default)]
pub struct UnreportedLoss {
    /// Unsynced records may be lost.
    pub cache: bool,
    pub damage: bool,
}

pub struct ObservedReplica {
    /// Changes with its process, and when a move gives the node a new log.
    pub instance: u64,
    pub unreported: UnreportedLoss,
    pub status: Status,
    pub batches: Vec<ObservedBatch>,
    /// The number of batches that the previous observation had seen.
    pub known: usize,
    pub log_end: u64,
    /// Where its first batch begins.
    pub log_start: u64,
    /// Its log start for clients.
    pub client_log_start: u64,
    /// That log start, as far as it is on disk.
    pub flushed_start: u64,
    /// How far its log is compacted.
    pub clean_end: u64,
    /// If it leads: the offset below which no later leader has records.
    pub settled_start: Option<u64>,
    /// The end of what the replica says is on its disk.
    pub flushed: u64,
    /// The end of what is on its disk, if this step read the disk.
    pub durable: Option<u64>,
    pub high_watermark: u64,
    /// Truncations of the log since the process started.
    pub generation: u64,
    /// The clean end of its sources, if it has records (OPS-10).
    source_clean_end: Option<Offset>,
    repairs: u64,
    on_disk: DurablePrefix,
}

impl ObservedReplica {
    pub(crate) fn new(instance: u64) -> Self {
        Self {
            instance,
            unreported: UnreportedLoss::default(),
            status: Status::Idle,
            batches: Vec::new(),
            known: 0,
            log_end: 0,
            log_start: 0,
            client_log_start: 0,
            flushed_start: 0,
            clean_end: 0,
            settled_start: None,
            flushed: 0,
            durable: None,
            high_watermark: 0,
            generation: 0,
            source_clean_end: None,
            repairs: 0,
            on_disk: DurablePrefix::default(),
        }
    }

    /// Updates the observation after a step.
    pub(crate) fn observe(
        &mut self,
        hosted: &HostedReplica,
        unreported: UnreportedLoss,
        disk: &SimDisk,
        originals: Option<(&mut OriginalBatches, u64)>,
    ) -> Result<(), String> {
        let log = hosted.core.log();
        let (start, end) = (log.start().batch.get(), log.log_end().get());
        let (flushed, high_watermark) = (log.flushed_end().get(), log.high_watermark().get());
        let (clean_end, generation) = (log.clean_end().get(), log.generation());
        let first = self.log_end == 0;
        let source = log
            .last_record_epoch()
            .map(|_| log.compacted().source_clean_end);
        let noted = std::mem::replace(&mut self.source_clean_end, source);
        if noted.is_some() && source > noted && generation == self.generation {
            return Err(format!(
                "records from a log that was clean up to {noted:?} count as clean up to {source:?}"
            ));
        }
        if generation != self.generation {
            // Batches that were truncated and replaced within one step may have the same offsets.
            self.batches.clear();
            self.on_disk = DurablePrefix::default();
        }
        let is_rewritten = clean_end != self.clean_end || hosted.repairs != self.repairs;
        if is_rewritten {
            // Compaction or a repair has replaced segments.
            self.batches.clear();
            self.on_disk = DurablePrefix::default();
        }
        self.known = self.batches.len();
        let from = self.batches.last().map_or(start, |batch| batch.end);
        let read = read(&log.reader(), from, end);
        let has_gaps = originals.is_some();
        let explained = match originals {
            Some((history, horizon)) => {
                history.on_high_watermark(high_watermark);
                let epoch = self.batches.last().map(|batch| batch.epoch);
                history.restore(&read, from..end, epoch, horizon, &mut self.batches)
            }
            None => {
                self.batches.extend(read.iter().map(ObservedBatch::of));
                Ok(())
            }
        };
        self.durable = None;
        if flushed != self.flushed || generation != self.generation || is_rewritten || first {
            self.on_disk
                .advance(disk, &hosted.path, start, flushed, has_gaps);
            self.durable = Some(self.on_disk.end);
        }
        self.unreported = unreported;
        self.status = hosted.core.status();
        self.log_start = start;
        self.client_log_start = log.log_start().get();
        self.flushed_start = log.flushed_start().get();
        self.settled_start = hosted.core.settled_start().map(Offset::get);
        self.log_end = end;
        self.flushed = flushed;
        self.high_watermark = high_watermark;
        self.generation = generation;
        self.clean_end = clean_end;
        self.repairs = hosted.repairs;
        explained
    }

    /// The batches that the previous observation had not seen.
    pub fn new_batches(&self) -> &[ObservedBatch] {
        &self.batches[self.known..]
    }

    /// The leader epoch, if the replica leads.
    pub fn leading_epoch(&self) -> Option<LeaderEpoch> {
        match self.status {
            Status::Leader { epoch, .. } => Some(epoch),
            _ => None,
        }
    }

    /// Whether the log has this very batch, or starts after it.
    pub fn holds(&self, acked: &AckedBatch) -> bool {
        if acked.end <= self.log_start {
            return true;
        }
        let batch = self.batch_at(acked.base);
        batch.is_some_and(|first| first.end == acked.end && first.payload == acked.payload)
    }

    /// The batch with this base offset.
    pub fn batch_at(&self, base: u64) -> Option<&ObservedBatch> {
        let at = self.batches.binary_search_by_key(&base, |batch| batch.base);
        at.ok().map(|index| &self.batches[index])
    }
}

/// Reads the batches from `from` to `end`; stops early if a file is unreadable.
fn read(log: &LogReader<NodeDisk>, mut from: u64, end: u64) -> Vec<Batch> {
    let mut batches = Vec::new();
    while from < end {
        let Ok(read) = log.read(Offset::new(from), Offset::new(end), 64 << 10) else {
            break;
        };
        assert!(
            read.to.get() > from,
            "the log ends at {end}, but cannot be read beyond {from}"
        );
        from = read.to.get();
        batches.extend(Batch::split(read.bytes).expect("a log holds batches"));
    }
    batches
}

impl DurablePrefix {
    /// Advances over the whole batches up to `flushed` that a power loss would leave. What is above may be a truncated
    /// end that a killed process has not synced. Parses the files here instead of
    /// asking recovery, which is under test.
    fn advance(
        &mut self,
        disk: &SimDisk,
        folder: &str,
        log_start: u64,
        flushed: u64,
        has_gaps: bool,
    ) {
        let mut ended = false;
        let from = self.segment.clone();
        if from.is_empty() {
            self.end = log_start;
        }
        disk.visit_durable_files_with_journal(folder, &from, |name, bytes| {
            let Some(base) = name.strip_suffix(".log") else {
                return;
            };
            if ended {
                return;
            }
            if name != self.segment {
                let begins = base.parse::<u64>();
                // Segments below the log's start may not be deleted yet.
                let below = self.end == log_start;
                let follows =
                    begins == Ok(self.end) || below && begins.is_ok_and(|base| base <= log_start);
                let after_gap = base
                    .parse()
                    .ok()
                    .filter(|offset| has_gaps && *offset > self.end);
                if !follows && after_gap.is_none() {
                    ended = true;
                    return;
                }
                self.end = self.end.max(after_gap.unwrap_or_default());
                self.segment = name.to_owned();
                self.position = 0;
            }
            while self.end < flushed {
                let Some(header) = batch_at(bytes, self.position, log_start) else {
                    let Some(size) = deleted_size(bytes, self.position, log_start) else {
                        return;
                    };
                    self.position += size;
                    continue;
                };
                if header.base_offset.get() > self.end && !has_gaps {
                    ended = true;
                    return;
                }
                self.position += header.size;
                self.end = self.end.max(header.end_offset().get());
            }
        });
    }
}

/// The size of the batch at a position, if its base offset says that it is deleted. The rest of its header may be damaged.
fn deleted_size(bytes: &[u8], at: usize, log_start: u64) -> Option<usize> {
    let rest = bytes.get(at..)?;
    let size = BatchHeader::size_of(rest).ok()?;
    let base = u64::from_be_bytes(*rest.first_chunk()?);
    (base < log_start && size <= rest.len()).then_some(size)
}

/// The batch at a position, if it is intact. Nobody reads the records of deleted batches, so those may be damaged.
fn batch_at(bytes: &[u8], at: usize, log_start: u64) -> Option<BatchHeader> {
    let size = BatchHeader::size_of(bytes.get(at..)?).ok()?;
    let batch = bytes.get(at..at + size)?;
    let header = BatchHeader::read(batch).ok()?;
    let is_deleted = header.end_offset().get() <= log_start;
    let is_intact = is_deleted || Batch::parse(batch.to_vec().into()).is_ok();
    is_intact.then_some(header)
}

/// A batch that was acknowledged with `acks=all`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AckedBatch {
    pub base: u64,
    /// The offset after the last record.
    pub end: u64,
    /// See [`ObservedBatch::payload`].
    pub payload: u32,
    /// The epoch of the leader that acknowledged it.
    pub epoch: LeaderEpoch,
}

/// A successful answer to a producer, when the leader gives it.
pub struct ProduceAck {
    pub node: NodeId,
    pub acked: AckedBatch,
    /// The leader epoch that the request named.
    pub requested_epoch: Option<LeaderEpoch>,
    /// The request asked for `acks=all`.
    pub all: bool,
}

/// A leader has refused a conditional batch.
#[derive(Clone, Copy)]
pub struct ProduceRefusal {
    pub batch_id: u64,
    /// The end offset that the refusal names.
    pub end: u64,
}

pub struct ConsumerRead {
    pub node: NodeId,
    /// What the consumer asked for.
    pub position: FetchPosition,
    /// The offset after the last record read.
    pub end: u64,
    /// What unclean elections have lost, as far as the node knows.
    pub losses: Vec<DataLoss>,
}

pub struct AcceptedSubscription {
    /// The leader.
    pub node: NodeId,
    /// The leader epoch that the follower subscribed at.
    pub requested_epoch: LeaderEpoch,
}

/// What happened in a step besides the change of a replica.
pub enum StepEvent {
    SubscriptionAccepted(AcceptedSubscription),
    None,
    RecordsConsumed(ConsumerRead),
    ProduceAcknowledged(ProduceAck),
    ProduceRefused(ProduceRefusal),
}

/// An unclean election. It may lose acknowledged batches; the invariants hold again from its epoch on.
#[derive(Debug, Clone, Copy)]
pub struct UncleanElection {
    pub epoch: LeaderEpoch,
    /// Batches of older epochs may be lost from this offset on. None until the elected leader is observed.
    pub lost_from: Option<u64>,
}

/// A partition after a step.
pub struct Observation<'a> {
    /// The node whose replica has stepped; none if the quorum has applied an entry.
    pub changed: Option<NodeId>,
    /// Acknowledged batches may be in page caches only.
    pub page_cache: bool,
    pub replicas: &'a BTreeMap<NodeId, ObservedReplica>,
    /// The partition's registration in the latest image.
    pub committed: Option<&'a Registration>,
    /// Batches acknowledged with `acks=all` that no later leader may lack.
    pub acked: &'a [AckedBatch],
    /// Changes whenever batches are taken out of `acked`.
    pub acked_version: u64,
    /// The last unclean election.
    pub unclean: Option<UncleanElection>,
    pub event: StepEvent,
}

impl Observation<'_> {
    pub fn stepped_replica(&self) -> Option<(NodeId, &ObservedReplica)> {
        let node = self.changed?;
        Some((node, self.replicas.get(&node)?))
    }
}

/// A final answer that waits for the quorum to confirm the node's tenure.
pub(crate) struct UnconfirmedAnswer {
    pub(crate) tenure: Tenure,
    pub(crate) answer: FinalAnswer,
}

/// An answer that its client takes as final (R18).
#[derive(Debug, Clone)]
pub(crate) enum FinalAnswer {
    /// Tells a reader that it cannot read on at its position, but at this offset.
    Reader {
        id: TopicPartition,
        position: FetchPosition,
        resume_at: Offset,
    },
    /// Refuses a producer's oldest unanswered batch.
    Producer {
        client: usize,
        batch_id: u64,
        why: String,
    },
    /// Tells a member of a group that the coordinator does not know it.
    Member { group: GroupId, member: MemberId },
}
