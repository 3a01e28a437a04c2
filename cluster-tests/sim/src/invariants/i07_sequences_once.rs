//! I7: no producer's sequence is in a log twice.
//!
//! Not verified: producers whose state was evicted (a run has too few), and batches that retention has
//! deleted: a replica that restarted at the log's start (R15) does not know of them.

use std::collections::BTreeMap;

use quorate_types::NodeId;

use super::checker::Checker;
use crate::checks::observation::Observation;

/// Producer id, epoch, base sequence.
type SequenceStart = (u64, u16, u32);

#[derive(Default)]
pub(super) struct SequencesOnce {
    logs: BTreeMap<NodeId, ScannedLog>,
}

/// The part of a log that was checked.
#[derive(Default)]
struct ScannedLog {
    /// Process number and log generation.
    identity: (u64, u64),
    batches: usize,
    /// The base offset of each sequence.
    has: BTreeMap<SequenceStart, u64>,
}

impl Checker for SequencesOnce {
    fn name(&self) -> &'static str {
        "I7 no sequence twice in a log"
    }

    fn check(&mut self, observed: &Observation<'_>) -> Result<(), String> {
        let Some((node, replica)) = observed.stepped() else {
            return Ok(());
        };
        let identity = (replica.life, replica.generation);
        let scanned = self.logs.entry(node).or_default();
        if scanned.identity != identity {
            // Another process or a truncated log: check it from the start.
            *scanned = ScannedLog {
                identity,
                ..ScannedLog::default()
            };
        }
        let new = replica.batches.get(scanned.batches..).unwrap_or_default();
        scanned.batches = replica.batches.len();
        for batch in new {
            if let Some(producer) = batch.producer
                && let Some(first) = scanned.has.insert(producer, batch.base)
                && first >= replica.log_start
            {
                return Err(format!("node {node} has it again: {batch:?}"));
            }
        }
        Ok(())
    }
}
