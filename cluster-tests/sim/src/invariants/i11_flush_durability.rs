//! I11: records that a replica reports as flushed survive a power loss. This is checked against the durable contents of
//! its files and of the journal.
//!
//! Not verified: disks that lie about a sync.

use super::checker::Checker;
use crate::checks::observation::Observation;

pub(super) struct FlushDurability;

impl Checker for FlushDurability {
    fn name(&self) -> &'static str {
        "I11 flushed records are on disk"
    }

    fn check(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Some((node, replica)) = observation.stepped_replica() else {
            return Ok(());
        };
        if replica.flushed > replica.log_end {
            return Err(format!(
                "node {node}: flushed to {}, but the log ends at {}",
                replica.flushed, replica.log_end
            ));
        }

        match replica.durable_end {
            Some(durable_end) if durable_end < replica.flushed => Err(format!(
                "node {node}: flushed to {}, but the disk has records only up to {durable_end}",
                replica.flushed
            )),
            _ => Ok(()),
        }
    }
}
