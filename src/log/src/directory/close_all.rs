//! Closes all logs of a replica loop at shutdown.

use std::sync::Arc;

use crate::error::LogError;
use crate::fs::Dir;
use crate::parallel::parallel_map;
use crate::partition::log::PartitionLog;
use crate::sync::SYNC_ALL_ABOVE;

/// A log that is being closed, or the error with which closing it has failed.
type Closing<D> = Result<PartitionLog<D>, LogError>;

/// Syncs the logs. If many need a sync, syncs the whole file system instead.
fn sync_all<D: Dir>(dir: &Arc<D>, logs: Vec<Closing<D>>) -> Vec<Closing<D>> {
    let unsynced = logs.iter().flatten().filter(|log| log.must_sync());
    let files = logs.iter().flatten().flat_map(PartitionLog::dirty_files);
    let files: Vec<_> = files.collect();
    let is_synced = unsynced.count() > SYNC_ALL_ABOVE && dir.sync_all(&files);

    parallel_map(logs, dir.threads(), |log| {
        let mut log = log?;
        if is_synced {
            log.on_synced();
        } else {
            log.sync_now()?;
        }
        Ok(log)
    })
}

impl<D: Dir> PartitionLog<D> {
    /// Flushes the logs, and saves everything that speeds up the next recovery. Calls `on_progress` periodically. The
    /// results are in the order of the logs.
    pub fn close_all(
        dir: &Arc<D>,
        logs: Vec<Self>,
        on_progress: impl Fn() + Sync,
    ) -> Vec<Result<(), LogError>> {
        let logs = parallel_map(logs, dir.threads(), |mut log| {
            on_progress();
            log.save_before_close()?;
            Ok(log)
        });

        let logs = parallel_map(sync_all(dir, logs), dir.threads(), |log| {
            on_progress();
            let mut log = log?;
            assert_eq!(
                log.flushed_end, log.log_end,
                "{}: a log is closed with unflushed records",
                log.path
            );
            log.checkpoint()?;
            Ok(log)
        });

        let logs = sync_all(dir, logs).into_iter();
        logs.map(|log| log.map(drop)).collect()
    }
}
