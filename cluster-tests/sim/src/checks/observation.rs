//! The input of the checkers: the log and state of every running replica after each step, and the answers that clients
//! received.

use std::collections::BTreeMap;

use quorate_log::LogReader;
use quorate_metadata::{DataLoss, Registration};
use quorate_record::{Batch, BatchHeader};
use quorate_replication::{FetchPosition, Replica, Status, Tenure};
use quorate_types::{GroupId, LeaderEpoch, MemberId, NodeId, Offset, TopicPartition};

use crate::checks::observed_batch::ObservedBatch;
use crate::checks::original_batches::OriginalBatches;
use crate::cluster::loop_state::PublishedReplica;
use crate::environment::disk::{NodeDisk, SimDisk};

/// The part of a log that a power loss would leave, as far as it was read.
#[derive(Debug, Clone, Default)]
struct DurablePrefix {
    /// The last segment that was read, and the position in it.
    segment: String,
    position: usize,
    end: u64,
}

/// Records that a replica's disk may have lost, and that the node has not yet reported to the quorum (R9).
#[derive(Debug, Clone, Copy, Default)]
pub struct UnreportedLoss {
    /// The node may have lost its page cache.
    pub cache: bool,
    /// The log may be damaged, or the disk replaced.
    pub damage: bool,
}

/// A replica as of its latest step. All positions are offsets.
pub struct ObservedReplica {
    /// Identifies the log. It changes with the node's process, and when a move gives the node a new log.
    pub instance: u64,
    pub unreported: UnreportedLoss,
    pub status: Status,
    pub batches: Vec<ObservedBatch>,
    /// The number of batches that the previous observation had seen.
    pub previous_batch_count: usize,
    pub log_end: u64,
    /// The base offset of the first batch.
    pub log_start: u64,
    /// The log start that clients see, which may be inside the first batch.
    pub client_log_start: u64,
    /// The part of `client_log_start` that is durable.
    pub flushed_start: u64,
    /// The offset up to which the log is compacted.
    pub clean_end: u64,
    /// For a leader, the log start that all electable replicas have on disk. No later leader has records below it.
    pub committed_log_start: Option<u64>,
    /// The flushed end, as the replica reports it.
    pub flushed: u64,
    /// The end of the records that really are on disk, if this step has read the disk.
    pub durable_end: Option<u64>,
    pub high_watermark: u64,
    /// The number of truncations since the process started.
    pub generation: u64,
    /// The clean end of the logs from which this one has copied, if it has records (OPS-10).
    source_clean_end: Option<Offset>,
    /// The number of segments that were replaced because they were damaged.
    pub repairs: u64,
    /// Whether a link may have left offsets without a batch.
    pub has_link_gaps: bool,
    on_disk: DurablePrefix,
}

impl ObservedReplica {
    pub(crate) fn new(instance: u64) -> Self {
        Self {
            instance,
            unreported: UnreportedLoss::default(),
            status: Status::Idle,
            batches: Vec::new(),
            previous_batch_count: 0,
            log_end: 0,
            log_start: 0,
            client_log_start: 0,
            flushed_start: 0,
            clean_end: 0,
            committed_log_start: None,
            flushed: 0,
            durable_end: None,
            high_watermark: 0,
            generation: 0,
            source_clean_end: None,
            repairs: 0,
            has_link_gaps: false,
            on_disk: DurablePrefix::default(),
        }
    }

    /// Updates the observation after a step.
    pub(crate) fn observe(
        &mut self,
        replica: &Replica<NodeDisk>,
        hosted: &PublishedReplica,
        unreported: UnreportedLoss,
        disk: &SimDisk,
        originals: Option<(&mut OriginalBatches, u64)>,
    ) -> Result<(), String> {
        let log = replica.log();
        let start = log.start().batch.get();
        let end = log.log_end().get();
        let flushed = log.flushed_end().get();
        let high_watermark = log.high_watermark().get();
        let clean_end = log.clean_end().get();
        let generation = log.generation();
        let is_first = self.log_end == 0;
        let source = log
            .last_record_epoch()
            .map(|_| log.compacted().source_clean_end);
        let old_source = std::mem::replace(&mut self.source_clean_end, source);
        if old_source.is_some() && source > old_source && generation == self.generation {
            return Err(format!(
                "records from a log that was clean up to {old_source:?} count as clean up to {source:?}"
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

        self.previous_batch_count = self.batches.len();
        let from = self.batches.last().map_or(start, |batch| batch.end);
        let batches = read_batches(&log.reader(), from, end);
        let has_gaps = originals.is_some() || self.has_link_gaps;
        let result = match originals {
            Some((originals, horizon)) => {
                originals.on_high_watermark(high_watermark);
                let epoch = self.batches.last().map(|batch| batch.epoch);
                originals.restore(&batches, from..end, epoch, horizon, &mut self.batches)
            }
            None => {
                self.batches.extend(batches.iter().map(ObservedBatch::of));
                Ok(())
            }
        };
        self.durable_end = None;

        if flushed != self.flushed || generation != self.generation || is_rewritten || is_first {
            self.on_disk
                .advance(disk, &hosted.path, start, flushed, has_gaps);
            self.durable_end = Some(self.on_disk.end);
        }

        self.unreported = unreported;
        self.status = replica.status();
        self.log_start = start;
        self.client_log_start = log.log_start().get();
        self.flushed_start = log.flushed_start().get();
        self.committed_log_start = replica.settled_start().map(Offset::get);
        self.log_end = end;
        self.flushed = flushed;
        self.high_watermark = high_watermark;
        self.generation = generation;
        self.clean_end = clean_end;
        self.repairs = hosted.repairs;
        result
    }

    /// The batches that the previous observation had not seen.
    pub fn new_batches(&self) -> &[ObservedBatch] {
        &self.batches[self.previous_batch_count..]
    }

    /// The leader epoch, if the replica leads.
    pub fn leading_epoch(&self) -> Option<LeaderEpoch> {
        match self.status {
            Status::Leader { epoch, .. } => Some(epoch),
            _ => None,
        }
    }

    /// Whether the log has exactly this batch, or starts after it.
    pub fn holds(&self, acked: &AckedBatch) -> bool {
        if acked.end <= self.log_start {
            return true;
        }
        let batch = self.batch_at(acked.base);
        batch.is_some_and(|first| first.end == acked.end && first.payload == acked.payload)
    }

    /// The batch with this base offset.
    pub fn batch_at(&self, base: u64) -> Option<&ObservedBatch> {
        let index = self.batches.binary_search_by_key(&base, |batch| batch.base);
        index.ok().map(|index| &self.batches[index])
    }
}

/// Reads the batches from `from` to `end`, or up to the first unreadable file.
pub(crate) fn read_batches(log: &LogReader<NodeDisk>, mut from: u64, end: u64) -> Vec<Batch> {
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
    /// Advances over the complete batches up to `flushed` that would survive a power loss. Bytes above that may be a
    /// truncated tail that a killed process has not synced. This parses the files itself, because recovery is under
    /// test.
    fn advance(
        &mut self,
        disk: &SimDisk,
        folder: &str,
        log_start: u64,
        flushed: u64,
        has_gaps: bool,
    ) {
        let mut has_ended = false;
        let from = self.segment.clone();
        if from.is_empty() {
            self.end = log_start;
        }

        disk.visit_durable_files_with_journal(folder, &from, |name, bytes| {
            let Some(base) = name.strip_suffix(".log") else {
                return;
            };
            if has_ended {
                return;
            }

            if name != self.segment {
                let base_offset = base.parse::<u64>();
                // Segments below the log's start may not be deleted yet.
                let is_at_log_start = self.end == log_start;
                let is_contiguous = base_offset == Ok(self.end)
                    || is_at_log_start && base_offset.is_ok_and(|base| base <= log_start);
                let after_gap = base
                    .parse()
                    .ok()
                    .filter(|offset| has_gaps && *offset > self.end);
                if !is_contiguous && after_gap.is_none() {
                    has_ended = true;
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
                    has_ended = true;
                    return;
                }
                self.position += header.size;
                self.end = self.end.max(header.end_offset().get());
            }
        });
    }
}

/// The size of the batch at a position, if its base offset says that it is deleted. The rest of its header may be damaged.
fn deleted_size(bytes: &[u8], position: usize, log_start: u64) -> Option<usize> {
    let rest = bytes.get(position..)?;
    let size = BatchHeader::size_of(rest).ok()?;
    let base = u64::from_be_bytes(*rest.first_chunk()?);
    (base < log_start && size <= rest.len()).then_some(size)
}

/// The batch at a position, if it is intact. Nobody reads the records of deleted batches, so those may be damaged.
fn batch_at(bytes: &[u8], position: usize, log_start: u64) -> Option<BatchHeader> {
    let size = BatchHeader::size_of(bytes.get(position..)?).ok()?;
    let batch = bytes.get(position..position + size)?;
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

/// A leader's acknowledgment to a producer, at the time when the leader sends it.
pub struct ProduceAck {
    pub node: NodeId,
    pub acked: AckedBatch,
    /// The leader epoch that the request named.
    pub requested_epoch: Option<LeaderEpoch>,
    pub is_acks_all: bool,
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
    /// The position that the consumer requested.
    pub position: FetchPosition,
    /// The offset after the last record read.
    pub end: u64,
    /// The ranges that unclean elections have lost, as far as the node knows.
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
    /// The node whose replica has stepped. `None` if the step was something else, such as a new image.
    pub stepped_node: Option<NodeId>,
    /// Whether acknowledged batches may exist only in page caches.
    pub page_cache: bool,
    pub replicas: &'a BTreeMap<NodeId, ObservedReplica>,
    /// The partition's registration in the latest image.
    pub registration: Option<&'a Registration>,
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
        let node = self.stepped_node?;
        Some((node, self.replicas.get(&node)?))
    }
}

/// A final answer that waits for the quorum to confirm the node's tenure.
pub(crate) struct UnconfirmedAnswer {
    pub(crate) tenure: Tenure,
    pub(crate) answer: FinalAnswer,
}

/// An answer that its client treats as final (R18).
#[derive(Debug, Clone)]
pub(crate) enum FinalAnswer {
    /// Tells a consumer that it cannot continue at its position, and must resume at `resume_at`.
    Reader {
        id: TopicPartition,
        position: FetchPosition,
        resume_at: Offset,
    },
    /// Refuses a producer's oldest unanswered batch.
    Producer {
        client: usize,
        batch_id: u64,
        reason: String,
    },
    /// Tells a member of a group that the coordinator does not know it.
    Member { group: GroupId, member: MemberId },
}
