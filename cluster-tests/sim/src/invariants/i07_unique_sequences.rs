//! I7: no sequence number of a producer appears twice in a log.
//!
//! Not verified: producers whose state was evicted (a run has too few), batches that retention has deleted, and batches
//! below the start of a leader whose log was empty after an unclean election (TS-20). That leader knows no producer, but a
//! follower may still have their batches.

use std::collections::BTreeMap;

use quorate_replication::Status;
use quorate_types::NodeId;

use super::checker::Checker;
use crate::checks::observation::Observation;

/// The producer's ID, its epoch and the base sequence.
type SequenceStart = (u64, u16, u32);

#[derive(Default)]
pub(super) struct UniqueSequences {
    logs: BTreeMap<NodeId, ScannedLog>,
    /// The highest offset at which a leader has started with an empty log after an unclean election.
    forgotten_below: u64,
}

/// The part of a log that was checked.
#[derive(Default)]
struct ScannedLog {
    /// The log instance and generation.
    identity: (u64, u64),
    batch_count: usize,
    /// The base offset of each sequence.
    base_offsets: BTreeMap<SequenceStart, u64>,
}

impl Checker for UniqueSequences {
    fn name(&self) -> &'static str {
        "I7 no sequence twice in a log"
    }

    fn check(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Some((node, replica)) = observation.stepped_replica() else {
            return Ok(());
        };

        if let Status::Leader {
            epoch, epoch_start, ..
        } = replica.status
            && observation
                .unclean
                .is_some_and(|unclean| unclean.epoch <= epoch)
            && epoch_start.get() == replica.log_start
        {
            self.forgotten_below = self.forgotten_below.max(replica.log_start);
        }

        let identity = (replica.instance, replica.generation);
        let scanned = self.logs.entry(node).or_default();
        if scanned.identity != identity {
            // The log was reopened or truncated, so check it from the start.
            *scanned = ScannedLog {
                identity,
                ..ScannedLog::default()
            };
        }

        let new_batches = replica
            .batches
            .get(scanned.batch_count..)
            .unwrap_or_default();
        scanned.batch_count = replica.batches.len();

        for batch in new_batches {
            if let Some(producer) = batch.producer
                && let Some(first_offset) = scanned.base_offsets.insert(producer, batch.base)
                && first_offset >= replica.log_start.max(self.forgotten_below)
            {
                return Err(format!("node {node} has a duplicate: {batch:?}"));
            }
        }
        Ok(())
    }
}
