//! I27 for the size of a remote log: retention by size leaves at least `retention.bytes`. So records that are in both logs,
//! or only planned, do not count twice (TS-21).
//!
//! Not verified: topics that also have `retention.ms`.

use quorate_config::Retention;
use quorate_log::PartitionLog;

use crate::environment::disk::NodeDisk;
use crate::remote::committed_log::CommittedLog;

const NAME: &str = "I27 only the settings remove records";
/// The leader may overestimate its local size by the distance between two index entries.
const TOLERANCE_BYTES: u64 = 700;

/// Checks a log start that retention has just raised. `log` is the leader's.
pub(crate) fn check(
    committed: &CommittedLog,
    retention: Retention,
    log: &PartitionLog<NodeDisk>,
) -> Result<(), String> {
    let (None, Some(limit)) = (retention.ms, retention.bytes) else {
        return Ok(());
    };

    let batches = committed.overlapping(committed.start..committed.end);
    let committed_bytes: usize = batches.map(|committed| committed.batch.size()).sum();
    let size = committed_bytes as u64 + log.reader().size_from(committed.end);
    if size + TOLERANCE_BYTES < limit {
        return Err(format!(
            "{NAME}: {size} bytes remain from offset {}, but the limit is {limit}",
            committed.start
        ));
    }
    Ok(())
}
