//! Opens all logs of a node at startup.

use std::sync::Arc;

use crate::error::LogError;
use crate::fs::Dir;
use crate::options::LogOptions;
use crate::parallel::parallel_map;
use crate::partition::log::PartitionLog;
use crate::recovery::open::{RecoveryContext, RecoveryReport};
use crate::sync::SYNC_ALL_ABOVE;

impl<D: Dir> PartitionLog<D> {
    /// Opens the logs in these directories on several threads, like [`Self::open`]. If many need a sync, they are
    /// synced together. Calls `on_opened` after each log. The results are in the order of the paths.
    pub fn open_all(
        dir: &Arc<D>,
        paths: Vec<(String, RecoveryContext)>,
        options: LogOptions,
        on_opened: impl Fn() + Sync,
    ) -> Vec<Result<(Self, RecoveryReport), LogError>> {
        let logs = parallel_map(paths, dir.threads(), |(path, cx)| {
            let log = Self::recover(Arc::clone(dir), &path, options, cx);
            on_opened();
            log
        });

        let opened = || logs.iter().flatten().map(|(log, _)| log);
        let unsynced = opened().filter(|log| log.must_sync());
        let files: Vec<_> = opened().flat_map(Self::dirty_files).collect();
        let is_synced = unsynced.count() > SYNC_ALL_ABOVE && dir.sync_all(&files);

        parallel_map(logs, dir.threads(), |result| {
            let (mut log, report) = result?;
            if is_synced {
                log.on_synced();
            }
            log.sync_recovered()?;
            Ok((log, report))
        })
    }
}
