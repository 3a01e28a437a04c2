//! I53: no leader appends below the remote end or the log start, or has other records there than the objects have. So no
//! leader serves records that the image has deleted either (I21).
//!
//! Not verified: leaders from before an unclean election.

use quorate_log::PartitionLog;
use quorate_replication::ReadView;

use crate::environment::disk::NodeDisk;
use crate::remote::committed_log::CommittedLog;

const NAME: &str = "I53 leaders continue the remote log";

pub(crate) fn check_end(view: &ReadView) -> Result<(), String> {
    if Some(view.log_end) < view.remote_end || view.log_end < view.log_start {
        return Err(format!("{NAME}: the leader's log is too short: {view:?}"));
    }
    Ok(())
}

/// Checks a new leader's local records below the remote end. Records with the same offset and epoch are equal (I10).
pub(crate) fn check_records(
    committed: &CommittedLog,
    view: &ReadView,
    log: &PartitionLog<NodeDisk>,
) -> Result<(), String> {
    let start = view.local_start.max(committed.complete_from());
    for uploaded in committed.overlapping(start..view.remote_end.unwrap_or_default()) {
        let offset = uploaded.batch.base_offset().max(start);
        let epoch = log.epochs().epoch_at(offset);
        if epoch != Some(uploaded.batch.leader_epoch()) {
            return Err(format!(
                "{NAME}: the leader has epoch {epoch:?} instead of {:?}",
                uploaded.batch.header()
            ));
        }
    }
    Ok(())
}
