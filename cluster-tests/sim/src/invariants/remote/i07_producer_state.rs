//! I7 across both logs: no sequence is committed twice, and each leader knows the producers of all committed batches, even
//! if it has never had those batches (TS-18).
//!
//! Not verified: partitions after an unclean election or a restore, and runs in which producers expire.

use std::collections::BTreeMap;

use quorate_log::PartitionLog;
use quorate_metadata::Transactions;
use quorate_record::{Batch, BatchHeader, ProducerTag, SequenceCheck, SequenceError};
use quorate_types::Offset;

use crate::environment::disk::NodeDisk;
use crate::remote::committed_log::CommittedLog;

const NAME: &str = "I7 no sequence twice in the remote and the local log";

fn tag_of(header: &BatchHeader) -> Option<ProducerTag> {
    if header.is_control {
        None
    } else {
        header.producer
    }
}

/// Checks the batches that were just committed.
pub(crate) fn check_sequences(
    committed: &CommittedLog,
    new_batches: &[Batch],
) -> Result<(), String> {
    for batch in new_batches {
        let Some(tag) = tag_of(batch.header()) else {
            continue;
        };

        let base = batch.base_offset();
        let mut earlier = committed.overlapping(Offset::ZERO..base);
        if let Some(first) = earlier.find(|earlier| tag_of(earlier.batch.header()) == Some(tag)) {
            return Err(format!(
                "{NAME}: {tag:?} is at {} and at {base}",
                first.batch.base_offset()
            ));
        }
    }
    Ok(())
}

/// Checks that a new leader would recognize a retry of each producer's last committed batch.
///
/// A transactional producer that has since been given another epoch is exempt. Its uncommitted batches may have
/// displaced the old ones from the state that a copy received, and TX-4 refuses retries with the old epoch.
pub(crate) fn check_leader(
    committed: &CommittedLog,
    log: &PartitionLog<NodeDisk>,
    transactions: &Transactions,
) -> Result<(), String> {
    let mut last_batches = BTreeMap::new();
    for committed in committed.overlapping(Offset::ZERO..log.log_end()) {
        let header = committed.batch.header();
        if let Some(tag) = tag_of(header) {
            last_batches.insert(tag.id.first(), (tag, header));
        }
    }

    for (tag, header) in last_batches.values() {
        let producer = transactions.producer(tag.id.first());
        if producer.is_some_and(|producer| producer.client_key != tag.key()) {
            continue;
        }

        let check = log.producers().check(tag, header.offset_count(), tag.key());
        if matches!(
            check,
            Ok(SequenceCheck::Append) | Err(SequenceError::UnknownProducer { .. })
        ) {
            return Err(format!(
                "{NAME}: the leader does not know {tag:?} at {}",
                header.base_offset
            ));
        }
    }
    Ok(())
}
