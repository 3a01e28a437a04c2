//! I8: every member of the committed ISR or ELR, which could be elected, holds every acknowledged batch;
//! on its disk, if the registration says `fsync_established`.
//!
//! Not verified: members whose process is down (they are checked when it is back); members that have not
//! registered since they may have lost records, as the registration reports that (R9); batches that an
//! unclean election lost.

use std::collections::BTreeMap;

use quorate_types::NodeId;

use super::checker::Checker;
use crate::checks::observation::{AckedBatch, Observation};

/// Process number, log generation, `acked_version`.
type ReplicaVersion = (u64, u64, u64);

#[derive(Default)]
pub(super) struct ElectableCompleteness {
    /// For each replica, how many of the acknowledged batches were looked up in this version of its log,
    /// and how many of them on its disk.
    looked_up: BTreeMap<NodeId, (ReplicaVersion, usize, usize)>,
}

impl Checker for ElectableCompleteness {
    fn name(&self) -> &'static str {
        "I8 whoever could be elected holds what was acknowledged"
    }

    fn check(&mut self, observed: &Observation<'_>) -> Result<(), String> {
        let Some(committed) = observed.committed else {
            return Ok(());
        };
        for (node, replica) in observed.replicas {
            let electable = committed.isr.contains(node) || committed.elr.contains(node);
            let unreported =
                replica.unreported.damage || observed.page_cache && replica.unreported.cache;
            if !electable || unreported {
                self.looked_up.remove(node);
                continue;
            }
            let now = (replica.instance, replica.generation, observed.acked_version);
            let fresh = (now, 0, 0);
            let found = self.looked_up.get(node).copied();
            let known = found.filter(|(then, ..)| *then == now).unwrap_or(fresh);
            let (_, held, mut on_disk) = known;
            if let Some(acked) = observed.acked[held..]
                .iter()
                .find(|acked| !replica.holds(acked))
            {
                return Err(format!(
                    "node {node} is in {:?}/{:?} without {acked:?}; its log ends at {}",
                    committed.isr, committed.elr, replica.log_end
                ));
            }
            if observed.page_cache {
                on_disk = 0;
            } else {
                let mut unsure = observed.acked[on_disk..].iter();
                // The elected leader has synced the batches of older epochs, but `flushed` rises only with
                // the next flush.
                let before = |acked: &AckedBatch| {
                    observed
                        .unclean
                        .is_some_and(|unclean| acked.epoch < unclean.epoch)
                };
                let unsynced = |acked: &&AckedBatch| replica.flushed < acked.end && !before(acked);
                if let Some(acked) = unsure.find(unsynced) {
                    return Err(format!(
                        "node {node} is in {:?}/{:?}, its disk has up to {}: {acked:?}",
                        committed.isr, committed.elr, replica.flushed
                    ));
                }
                on_disk = observed.acked.len();
            }
            self.looked_up
                .insert(*node, (now, observed.acked.len(), on_disk));
        }
        Ok(())
    }
}
