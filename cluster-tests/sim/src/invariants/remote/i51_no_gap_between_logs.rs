//! I51: no replica's local log starts above both the remote end and the log start. This is checked for all replicas,
//! because an unclean election may choose any. Together with I50, it extends I3 and I8 to the records below a local log.
//!
//! Not verified: records that a replica deletes before it knows of the remote log (TS-10).

use quorate_metadata::RemoteLog;
use quorate_replication::ReadView;

use crate::remote::committed_log::CommittedLog;

const NAME: &str = "I51 no records are missing between the remote and the local log";

/// Checks a replica against the remote log in the latest image, and records the deletions that are excused.
pub(crate) fn check(
    committed: &mut CommittedLog,
    remote: Option<&RemoteLog>,
    view: &ReadView,
) -> Result<(), String> {
    let start = view.local_start;
    let max_local_start = remote.map(RemoteLog::max_local_start);
    if Some(start) <= max_local_start || start <= committed.unprotected_end {
        return Ok(());
    }

    if max_local_start.is_none() || (committed.was_local && view.remote_end.is_none()) {
        committed.unprotected_end = start;
        return Ok(());
    }
    Err(format!(
        "{NAME}: the local log starts at {start}, but the image has {remote:?}"
    ))
}
