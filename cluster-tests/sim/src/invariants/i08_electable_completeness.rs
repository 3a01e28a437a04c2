//! I8: every replica that can be elected, which is every member of the committed ISR or ELR, has every acknowledged
//! batch. If the registration says `fsync_established`, the batch must be on its disk.
//!
//! Not verified: members whose process is down, which are checked when it is back; members that may have lost records
//! and have not reported that by registering yet (R9); and batches that an unclean election lost.

use std::collections::BTreeMap;

use quorate_metadata::Registration;
use quorate_types::NodeId;

use super::checker::Checker;
use crate::checks::observation::{AckedBatch, Observation};

/// The log instance, log generation and `acked_version`.
type ReplicaVersion = (u64, u64, u64);

/// How many of the acknowledged batches were already found in one version of a replica's log.
#[derive(Clone, Copy, Default)]
struct Progress {
    version: ReplicaVersion,
    in_log: usize,
    on_disk: usize,
}

#[derive(Default)]
pub(super) struct ElectableCompleteness {
    progress: BTreeMap<NodeId, Progress>,
}

impl Checker for ElectableCompleteness {
    fn name(&self) -> &'static str {
        "I8 electable replicas have all acknowledged batches"
    }

    fn check(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Some(registration) = observation.registration else {
            return Ok(());
        };
        let Registration { isr, elr, .. } = registration;

        for (node, replica) in observation.replicas {
            let is_electable = isr.contains(node) || elr.contains(node);
            let has_unreported_loss =
                replica.unreported.damage || observation.page_cache && replica.unreported.cache;
            if !is_electable || has_unreported_loss {
                self.progress.remove(node);
                continue;
            }

            let version = (
                replica.instance,
                replica.generation,
                observation.acked_version,
            );
            let progress = self.progress.entry(*node).or_default();
            if progress.version != version {
                *progress = Progress {
                    version,
                    ..Progress::default()
                };
            }

            let mut unchecked = observation.acked[progress.in_log..].iter();
            if let Some(acked) = unchecked.find(|acked| !replica.holds(acked)) {
                return Err(format!(
                    "node {node} is in ISR {isr:?} or ELR {elr:?} without {acked:?}; its log ends at {}",
                    replica.log_end
                ));
            }
            progress.in_log = observation.acked.len();

            if observation.page_cache {
                progress.on_disk = 0;
                continue;
            }

            // A leader that was elected uncleanly has synced the batches of older epochs, but `flushed` advances only with its
            // next flush.
            let unclean_epoch = observation.unclean.map(|election| election.epoch);
            let is_unsynced = |acked: &&AckedBatch| {
                replica.flushed < acked.end && Some(acked.epoch) >= unclean_epoch
            };
            if let Some(acked) = observation.acked[progress.on_disk..]
                .iter()
                .find(is_unsynced)
            {
                return Err(format!(
                    "node {node} is in ISR {isr:?} or ELR {elr:?}, but has flushed only up to {}: {acked:?}",
                    replica.flushed
                ));
            }
            progress.on_disk = observation.acked.len();
        }
        Ok(())
    }
}
