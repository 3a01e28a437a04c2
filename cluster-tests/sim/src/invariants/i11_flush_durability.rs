//! I11: records that a replica reports as flushed survive a power loss, by the content of its files and
//! of the journal.
//!
//! Not verified: disks that lie about a sync.

use super::checker::Checker;
use crate::checks::observation::Observation;

pub(super) struct FlushDurability;

impl Checker for FlushDurability {
    fn name(&self) -> &'static str {
        "I11 flushed is on the disk"
    }

    fn check(&mut self, observed: &Observation<'_>) -> Result<(), String> {
        let Some((node, replica)) = observed.stepped_replica() else {
            return Ok(());
        };
        if replica.flushed > replica.log_end {
            return Err(format!(
                "node {node}: flushed to {}, the log ends at {}",
                replica.flushed, replica.log_end
            ));
        }
        match replica.durable {
            Some(durable) if durable < replica.flushed => Err(format!(
                "node {node}: flushed to {}, the disk has up to {durable}",
                replica.flushed
            )),
            _ => Ok(()),
        }
    }
}
