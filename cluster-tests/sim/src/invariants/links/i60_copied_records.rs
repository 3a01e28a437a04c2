//! I60: every record that a link appends is a committed record of the source, with the same offset, timestamp, key, value and
//! headers, and without its producer (LK-5).
//!
//! I61: from its log start to its high watermark, each replica of a mirror has every committed record that the source still
//! has, unless its own compaction has removed it. An unclean election at the source replaces records that were already
//! copied, so the mirror may instead match the log from before such an election. It must never mix the two (LK-9).
//!
//! This module also checks that no leader epoch begins with a gap (LK-6).
//!
//! Not verified: I61 after an unclean election in this cluster, if the partition has also had clients or an unclean election
//! at the source (LK-9); and LK-6 in compacted mirrors.

use std::ops::Range;

use quorate_record::{Batch, Record};
use quorate_replication::{Replica, Status};
use quorate_types::{NodeId, TopicPartition};

use crate::checks::observation::{ObservedReplica, read_batches};
use crate::environment::disk::NodeDisk;
use crate::invariants::links::oracle::{MirrorMonitor, ScannedMirror, Writer};
use crate::links::source::cluster::Source;
use crate::links::source::history::{
    INDEX_HEADER, PartitionKey, RecordIndex, TransactionFate, WrittenRecord,
};
use crate::links::source::log::SourceLog;
use crate::world::World;

const I60: &str = "I60 a mirror has only committed records of the source";
const I61: &str = "I61 a mirror has all committed records of the source";

fn index_of(record: &Record) -> Option<RecordIndex> {
    let value = record.headers.last_value(INDEX_HEADER)?;
    Some(u32::from_be_bytes(*value.first_chunk()?) as usize)
}

fn check_copy(
    source: &Source,
    origins: &[PartitionKey],
    copy: &Record,
    original: &WrittenRecord,
) -> Result<(), String> {
    let is_equal = origins.contains(&original.partition)
        && copy.offset.get() == original.offset
        && copy.timestamp.millis() == original.timestamp_ms
        && copy.key == original.key
        && copy.value == original.value
        && copy.headers.len() == 1;
    if !is_equal {
        let WrittenRecord {
            partition, offset, ..
        } = original;
        return Err(format!(
            "{I60}: {copy:?} differs from offset {offset} of {partition:?}"
        ));
    }
    match source.history.committed_at(original) {
        Some(_) => Ok(()),
        None => Err(format!("{I60}: offset {} is not committed", copy.offset)),
    }
}

impl ScannedMirror {
    fn add(
        &mut self,
        source: &Source,
        origins: &[PartitionKey],
        batch: &Batch,
    ) -> Result<(), String> {
        let header = batch.header();
        let offsets = batch.base_offset().get()..batch.end_offset().get();
        self.end = offsets.end;
        self.last_epoch = Some(header.leader_epoch);
        if header.is_control {
            self.batches.push((offsets, Writer::Link));
            return Ok(());
        }

        let mut writer = Writer::Clients;
        for record in batch.records().expect("a log holds valid batches") {
            let Some(index) = index_of(&record) else {
                continue;
            };
            check_copy(source, origins, &record, &source.history.records[index])?;
            if header.producer.is_some() || header.is_transactional {
                return Err(format!(
                    "{I60}: the batch at {offsets:?} has kept its producer"
                ));
            }
            writer = Writer::Link;
            self.copies.push((record.offset.get(), index));
        }
        self.batches.push((offsets, writer));
        Ok(())
    }
}

impl MirrorMonitor {
    /// Whether the logs of all replicas must be prefixes of one log, even after an unclean election in this cluster.
    pub(super) fn has_one_history(&self, source: &Source) -> bool {
        let origin = self.origins.last().and_then(|key| source.partition(*key));
        !self.has_had_clients && origin.is_none_or(|origin| origin.lost_logs.is_empty())
    }

    /// Whether the mirror's own compaction may have removed a record.
    fn is_obsolete(&self, source: &Source, record: &WrittenRecord) -> bool {
        let replaces = |other: &WrittenRecord| {
            other.partition == record.partition
                && other.key == record.key
                && (record.offset + 1..self.committed_end).contains(&other.offset)
                && source.history.committed_at(other).is_some()
        };
        source.topics[record.partition.0].compacts
            && (record.value.is_none()
                || self.has_had_clients
                || source.history.records.iter().any(replaces))
    }

    /// Describes what a replica lacks of one of the source's logs in these offsets.
    pub(super) fn difference_from(
        &self,
        source: &Source,
        log: &SourceLog,
        node: NodeId,
        offsets: Range<u64>,
    ) -> Option<String> {
        let history = &source.history;
        let copies = &self.logs.get(&node)?.copies;
        let is_missing = |index: &RecordIndex| {
            let record = &history.records[*index];
            let fate = record.transaction.map(|index| history.transactions[index]);
            offsets.contains(&record.offset)
                && !record.is_removed
                && fate != Some(TransactionFate::Aborted)
                && copies.binary_search(&(record.offset, *index)).is_err()
                && !self.is_obsolete(source, record)
        };

        let difference = match log.records().find(is_missing) {
            Some(index) => format!("lacks offset {}", history.records[index].offset),
            None if log.end < offsets.end => format!("the source ends at {}", log.end),
            None => return None,
        };
        Some(format!("node {node} has {offsets:?}, but {difference}"))
    }

    fn check_completeness(
        &self,
        source: &Source,
        node: NodeId,
        offsets: Range<u64>,
    ) -> Result<(), String> {
        let Some(partition) = self.origins.last().and_then(|key| source.partition(*key)) else {
            return Ok(());
        };

        let compare = |log| self.difference_from(source, log, node, offsets.clone());
        match compare(&partition.log) {
            Some(difference) if partition.lost_logs.iter().all(|log| compare(log).is_some()) => {
                Err(format!("{I61}: {difference}"))
            }
            _ => Ok(()),
        }
    }

    /// Reads and checks the batches that are new in a replica's log.
    fn scan(
        &mut self,
        source: &Source,
        node: NodeId,
        replica: &Replica<NodeDisk>,
        observed: &ObservedReplica,
        compacts: bool,
    ) -> Result<(), String> {
        if let Status::Leader {
            epoch, epoch_start, ..
        } = observed.status
        {
            self.epoch_starts.insert(epoch, epoch_start.get());
        }

        let version = [
            observed.instance,
            observed.generation,
            observed.clean_end,
            observed.repairs,
        ];
        let log = self.logs.entry(node).or_default();
        if log.version != version || log.end < observed.log_start {
            *log = ScannedMirror {
                version,
                end: observed.log_start,
                ..ScannedMirror::default()
            };
        }

        for batch in read_batches(&replica.log().reader(), log.end, observed.log_end) {
            let base = batch.base_offset().get();
            let begins_epoch = log
                .last_epoch
                .is_some_and(|epoch| epoch != batch.leader_epoch());
            let epoch_start = self.epoch_starts.get(&batch.leader_epoch());
            let gap = epoch_start.map_or(log.end, |start| log.end.max(*start))..base;
            if begins_epoch && !gap.is_empty() && !compacts {
                return Err(format!(
                    "LK-6 no leader epoch begins with a gap: node {node} has {gap:?}"
                ));
            }
            log.add(source, &self.origins, &batch)?;
        }
        Ok(())
    }
}

impl World {
    /// Checks the log of a replica that has stepped, in a run with a link.
    pub(crate) fn observe_mirror(
        &mut self,
        id: TopicPartition,
        node: NodeId,
        replica: &Replica<NodeDisk>,
    ) {
        let (Some(run), Some(partition)) = (&mut self.link, self.partitions.get(&id)) else {
            return;
        };
        let (Some(monitor), Some(observed)) = (
            run.oracle.partitions.get_mut(&id),
            partition.replicas.get(&node),
        ) else {
            return;
        };

        let source = &run.source;
        let scan = || monitor.scan(source, node, replica, observed, partition.compacts);
        let mut result = self.nodes[&node].disk.without_bit_rot(scan);

        let is_verifiable = partition.unclean.is_none() || monitor.has_one_history(source);
        let log = monitor.logs.entry(node).or_default();
        let end = observed
            .high_watermark
            .min(log.end)
            .min(monitor.copied_end.unwrap_or(u64::MAX));
        if result.is_ok() && is_verifiable && end > std::mem::replace(&mut log.complete_end, end) {
            result = monitor.check_completeness(source, node, observed.client_log_start..end);
        }

        if let Err(reason) = result.and_then(|()| self.check_committed_writes(id, node)) {
            self.report_violation(Some(id), reason);
        }
    }
}
