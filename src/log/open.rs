//! Opens a log. On return, all its records are on disk: none above the old recovery point counts before that (R9,
//! R13).

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use quorate_types::Offset;

use crate::checkpoint::{POSITIONS_LEN, Positions};
use crate::clean::Compacted;
use crate::damage::{DamageMark, mark_damaged};
use crate::dir::Dir;
use crate::error::{LogError, at};
use crate::options::LogOptions;
use crate::partition_log::{PartitionLog, open_positions};
use crate::reader::LogShared;
use crate::recovery::{Derived, Recovery, StoredState};
use crate::segment_file::remove_snapshots;

/// Counts the logs that this process has opened.
static INSTANCES: AtomicU64 = AtomicU64::new(0);

/// What the process knows about its last run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RecoveryContext {
    /// The machine has not rebooted since, so the page cache survived.
    pub same_boot: bool,
    /// The process stopped cleanly: everything was on disk, and nothing has changed since.
    pub was_clean: bool,
}

/// The result of opening a log.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RecoveryReport {
    /// Why the replica is damaged, if it is (R9).
    pub damaged: Option<String>,
    /// Where the log of a damaged replica ended before the damage, if known.
    pub previous_end: Option<Offset>,
    /// The number of bytes cut from the end.
    pub truncated_bytes: u64,
    /// The log end after recovery.
    pub log_end: Offset,
}

impl<D: Dir> Recovery<'_, D> {
    /// The files that may have content in the page cache only.
    fn take_unsynced(&mut self, may_be_undone: bool) -> Result<Vec<Arc<D::File>>, LogError> {
        // From now on a missing file is damage.
        let positions_file = open_positions(&**self.dir, self.path)?;
        let mut files = std::mem::take(&mut self.rewritten);
        if self.unsynced || may_be_undone {
            let last = self.segments.len() - 1;
            // A killed truncation may have begun a segment behind the one that it has cut.
            let is_new = self.segments[last].size() == 0;
            let first = if self.unsynced {
                0
            } else {
                last.saturating_sub(usize::from(is_new))
            };
            let segments = self.segments[first..].iter();
            files.extend(segments.map(|segment| Arc::clone(&segment.file)));
            files.push(positions_file);
        }
        Ok(files)
    }
}

impl<D: Dir> PartitionLog<D> {
    /// Opens or creates the log in the directory `path`. On return, all its records are on disk. The caller makes
    /// the name of a new directory durable.
    ///
    /// # Errors
    /// A disk error. Damage is not an error: it is reported, and the log keeps the intact part.
    pub fn open(
        dir: Arc<D>,
        path: &str,
        options: LogOptions,
        cx: RecoveryContext,
    ) -> Result<(Self, RecoveryReport), LogError> {
        let (mut log, report) = Self::recover(dir, path, options, cx)?;
        log.sync_recovered(false)?;
        Ok((log, report))
    }

    /// Like [`Self::open`], but the log accepts nothing before [`Self::sync_recovered`].
    pub(crate) fn recover(
        dir: Arc<D>,
        path: &str,
        options: LogOptions,
        cx: RecoveryContext,
    ) -> Result<(Self, RecoveryReport), LogError> {
        dir.create_dir(path).map_err(at(path))?;
        let stored = StoredState::read(&*dir, path)?;
        let mut recovery = Recovery::new(&dir, path, options, cx.same_boot, &stored);
        let (log_end, derived) = recovery.run(stored.recover_from())?;
        let damage = recovery.damage(log_end, stored.damage);
        if let Some(DamageMark { why, previous_end }) = &damage {
            // Mark the damage before anything suggests that the log was never longer. The mark
            // stays until the cluster knows.
            mark_damaged(&*dir, path, why, *previous_end)?;
        }
        let report = RecoveryReport {
            previous_end: damage.as_ref().and_then(|mark| mark.previous_end),
            damaged: damage.map(|mark| mark.why),
            truncated_bytes: recovery.truncated_bytes,
            log_end,
        };
        let mut positions = stored.positions.unwrap_or_default();
        positions.log_start = derived.start.offset;
        let was_clean = cx.was_clean && report.damaged.is_none();
        let found = (log_end, derived);
        let mut log = Self::recovered(recovery, options, positions, found, was_clean)?;
        log.has_set_aside = !log.set_aside_files()?.is_empty();
        let compacted = Compacted::read(&*log.dir, path)?;
        log.shared.set_compacted(compacted);
        log.lower_clean_end_to(log_end)?;
        remove_snapshots(&*log.dir, path, |offset| offset > log_end)?;
        if !stored.positions_len.is_multiple_of(POSITIONS_LEN) {
            log.replace_positions(positions)?;
        }
        Ok((log, report))
    }

    /// A log with what recovery has found.
    fn recovered(
        mut recovery: Recovery<'_, D>,
        options: LogOptions,
        positions: Positions,
        (log_end, Derived { producers, start }): (Offset, Derived),
        was_clean: bool,
    ) -> Result<Self, LogError> {
        // Unless the last process has stopped cleanly, it may have been killed while it changed the log. Until the last
        // segment, the positions and the names are synced, a power loss would bring back what was cut.
        let may_be_undone = recovery.same_boot && !was_clean;
        let dirty = recovery.take_unsynced(may_be_undone)?;
        let Recovery {
            dir,
            path,
            segments,
            epochs,
            unsaved,
            unsaved_bytes,
            unsynced,
            has_gaps,
            ..
        } = recovery;
        let active = Arc::clone(segments.last().expect("a loaded log has a segment"));
        // An earlier try to make an empty log may have ended before the sync.
        let dirty_folder = unsynced || may_be_undone || active.size() == 0;
        let shared = LogShared::new(segments, start, options.tail_cache_bytes);
        if has_gaps {
            shared.allow_gaps();
        }
        let mut log = Self {
            active,
            shared: Arc::new(shared),
            dir: Arc::clone(dir),
            path: path.to_owned(),
            options,
            active_since: None,
            start,
            has_deleted: false,
            log_end,
            flushed_end: log_end,
            high_watermark: positions.high_watermark.min(log_end),
            epochs,
            producers,
            settled: Default::default(),
            generation: 0,
            instance: INSTANCES.fetch_add(1, Ordering::Relaxed),
            dirty,
            dirty_folder,
            in_flight: None,
            failed: None,
            needs_reopen: false,
            positions: Weak::new(),
            checkpointed: positions,
            next_positions: None,
            has_set_aside: false,
            save_gate: Default::default(),
            closed_saves: Vec::new(),
            saved_at: Duration::ZERO,
            unsaved_bytes,
            unchecked_bytes: 0,
            appended_bytes: 0,
            eviction: None,
        };
        log.closed_saves = unsaved
            .iter()
            .map(|(segment, end)| log.index_ticket(segment, *end))
            .collect();
        Ok(log)
    }

    /// Whether recovery has found records or names that may be in the page cache only.
    pub(crate) fn must_sync(&self) -> bool {
        !self.dirty.is_empty() || self.dirty_folder
    }

    /// Syncs what recovery has found, unless the whole disk `is_synced` since, and notes how far the log reaches now.
    pub(crate) fn sync_recovered(&mut self, is_synced: bool) -> Result<(), LogError> {
        if is_synced {
            self.on_synced();
        } else if self.must_sync() {
            self.sync_now()?;
        }
        let noted = self.checkpointed;
        if self.log_end >= noted.recovery_point.max(noted.high_watermark) {
            return self.checkpoint();
        }
        // Records were lost. After a power loss, the next start must not take that for another loss.
        self.checkpointed = self.durable_positions();
        self.replace_positions(self.checkpointed)
    }
}
