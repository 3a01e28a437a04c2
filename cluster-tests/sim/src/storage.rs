//! Runs that test the journal alone, on one disk (J1 to J9).
//!
//! The journal's rules guard against coincidences, such as a release, a power loss and damage to one particular frame.
//! Runs of a whole cluster rarely have these, whereas a run here takes a fraction of a millisecond. Its processes append
//! to, flush, truncate and replace a few files until they are killed, a sync fails or the power is lost. After each
//! restart, the files must have all flushed bytes and no wrong ones, unless the journal has reported a loss.

mod corruption;
mod files;
mod process;

use std::ops::Range;
use std::time::Duration;

use quorate_log::{Dir, DirectoryState, JournalOptions, open_journal};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::environment::disk::{NodeDisk, SimDisk, small_journal};
use crate::storage::corruption::{Corruption, flip_bit};
use crate::storage::files::{ExpectedFiles, folder_paths};
use crate::storage::process::StorageProcess;
use crate::trace::{Trace, TraceMode};

/// The seeds whose runs test the journal alone.
pub(crate) const STORAGE_SEEDS: Range<u64> = 2_000_000_000..3_000_000_000;

const PROCESSES_PER_RUN: usize = 4;

pub(crate) struct StorageRun {
    rng: StdRng,
    disk: SimDisk,
    options: JournalOptions,
    expected: ExpectedFiles,
    pub(crate) trace: Trace,
}

impl StorageRun {
    pub(crate) fn new(seed: u64, trace_mode: TraceMode) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let disk = SimDisk::default();
        DirectoryState::begin(&disk).expect("the disk works");
        Self {
            options: JournalOptions {
                max_file_bytes: 60,
                ..small_journal(&mut rng, 600..3_000)
            },
            rng,
            disk,
            expected: ExpectedFiles::default(),
            trace: Trace::new(trace_mode),
        }
    }

    fn trace_step(&mut self, text: String) {
        self.trace.push(Duration::ZERO, None, text);
    }

    /// Runs several processes in turn, and checks the files after each restart. Returns the first violation.
    pub(crate) fn run(&mut self) -> Result<(), String> {
        let mut corruption = None;
        for _ in 0..PROCESSES_PER_RUN {
            let dir = self.start(corruption)?;
            self.disk.kill_after(self.rng.random_range(0..120));
            let mut process = StorageProcess::new(dir, &self.disk, &mut self.expected);
            let error = loop {
                match process.step(&mut self.rng) {
                    Ok(step) if self.trace.is_kept() => {
                        self.trace.push(Duration::ZERO, None, format!("{step:?}"));
                    }
                    Ok(_) => {}
                    Err(error) => break error,
                }
            };
            drop(process);
            self.trace_step(format!("the process ends: {error}"));

            corruption = None;
            if self.rng.random_bool(0.7) {
                let may_corrupt = self.disk.is_synced("journal");
                self.disk.lose_power(&mut self.rng);
                if may_corrupt && self.rng.random_bool(0.5) {
                    corruption = flip_bit(&self.disk, &mut self.rng);
                }
                self.trace_step(format!("the power is lost; damage: {corruption:?}"));
            }
        }
        self.start(corruption).map(drop)
    }

    /// Replays the journal, which may be interrupted several times, and checks the result.
    fn start(&mut self, corruption: Option<Corruption>) -> Result<NodeDisk, String> {
        let dir = loop {
            self.disk.revive();
            self.disk.fail_syncs(self.rng.random_bool(0.1).into());
            if self.rng.random_bool(0.4) {
                self.disk.kill_after(self.rng.random_range(0..16));
            }

            match open_journal(self.disk.clone(), self.options, self.rng.random()) {
                Ok(dir) => break dir,
                Err(error) => self.trace_step(format!("the start is interrupted: {error}")),
            }
            if self.rng.random_bool(0.5) {
                self.disk.lose_power(&mut self.rng);
                self.trace_step("the power is lost".to_owned());
            }
        };
        self.disk.revive();
        self.disk.fail_syncs(0);

        for folder in folder_paths() {
            let is_damaged = self.disk.remove_file(&format!("{folder}/damaged")).is_ok();
            if is_damaged && corruption.is_none() {
                return Err(format!(
                    "J9 {folder} is marked as damaged on an intact disk"
                ));
            }
            let may_lack_bytes = is_damaged || corruption == Some(Corruption::NewestAppends);
            self.expected.check(&self.disk, &folder, may_lack_bytes)?;
        }

        self.expected
            .adopt_disk_state(&self.disk)
            .expect("the disk works");
        Ok(dir)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use quorate_log::{
        DirFile, FlushTicket, LogOptions, OpenMode, PartitionLog, RecoveryContext, SyncRequest,
    };
    use quorate_record::{BatchBuilder, Compression};
    use quorate_types::{LeaderEpoch, Offset, Timestamp};

    use super::*;

    const FIRST_SEGMENT: &str = "logs/t-0/00000000000000000000.log";

    /// Starts a process after a kill, and opens a log that has one batch in each segment.
    fn open_log(disk: &SimDisk, secret: u128) -> (Arc<NodeDisk>, PartitionLog<NodeDisk>) {
        let context = RecoveryContext {
            same_boot: true,
            was_clean: false,
        };
        reopen_log(disk, secret, context)
    }

    fn reopen_log(
        disk: &SimDisk,
        secret: u128,
        context: RecoveryContext,
    ) -> (Arc<NodeDisk>, PartitionLog<NodeDisk>) {
        let dir = open_journal(disk.clone(), JournalOptions::default(), secret);
        let dir = Arc::new(dir.expect("the disk works"));
        let options = LogOptions {
            segment_bytes: 1,
            ..LogOptions::default()
        };

        let opened = PartitionLog::open(Arc::clone(&dir), "logs/t-0", options, context);
        let (log, _) = opened.expect("the disk works");
        (dir, log)
    }

    fn append_and_flush(dir: &NodeDisk, log: &mut PartitionLog<NodeDisk>) {
        let now = Timestamp::from_millis(0);
        let mut builder = BatchBuilder::new(Compression::None);
        builder.push(now, None, Some(b"v"), &[]);
        let batch = builder.build().stamped(log.log_end(), LeaderEpoch::new(1));
        log.append(&batch, now).expect("the disk works");

        let ticket = log.start_flush().expect("the log is dirty");
        let flush = FlushTicket::run_group(dir, vec![ticket]).remove(0);
        log.complete_flush(flush).expect("the disk works");
    }

    #[test]
    fn the_flush_after_a_roll_syncs_a_segment_that_was_flushed_to_the_journal() {
        let disk = SimDisk::default();
        DirectoryState::begin(&disk).expect("the disk works");
        let (dir, mut log) = open_log(&disk, 1);
        append_and_flush(&dir, &mut log);
        assert!(!disk.is_synced(FIRST_SEGMENT));

        append_and_flush(&dir, &mut log);
        assert!(disk.is_synced(FIRST_SEGMENT));
    }

    #[test]
    fn recovery_syncs_the_records_of_a_damaged_newest_frame_before_empty_segments() {
        let disk = SimDisk::default();
        DirectoryState::begin(&disk).expect("the disk works");
        let (dir, mut log) = open_log(&disk, 1);
        append_and_flush(&dir, &mut log);
        log.checkpoint().expect("the disk works");

        for end in [2, 3] {
            let gap = log.log_end()..Offset::new(end);
            let result = log.append_range(gap, &[], Timestamp::from_millis(0));
            result.expect("the disk works");
        }
        drop(log);
        assert!(!disk.is_synced(FIRST_SEGMENT));

        disk.flip("journal", 40, 0);
        let (_, log) = open_log(&disk, 2);
        assert_eq!(log.flushed_end(), Offset::new(3));
        assert!(disk.is_synced(FIRST_SEGMENT));
    }

    #[test]
    fn replay_restores_records_below_the_recovery_point_whose_sync_has_failed() {
        let disk = SimDisk::default();
        DirectoryState::begin(&disk).expect("the disk works");
        let (dir, mut log) = open_log(&disk, 1);
        append_and_flush(&dir, &mut log);
        log.checkpoint().expect("the disk works");
        assert!(!disk.needs_replay_after_failed_sync());

        disk.fail_syncs(1);
        let file = dir.open(FIRST_SEGMENT, OpenMode::Append);
        assert!(file.expect("the file exists").sync_data().is_err());
        assert!(disk.needs_replay_after_failed_sync());
        drop(log);

        let (_, log) = open_log(&disk, 2);
        assert_eq!(log.flushed_end(), Offset::new(1));
        assert!(disk.is_synced(FIRST_SEGMENT));
        assert!(!disk.needs_replay_after_failed_sync());
    }

    #[test]
    fn flushed_records_after_a_gap_survive_a_power_loss() {
        for seed in 0..20 {
            let disk = SimDisk::default();
            DirectoryState::begin(&disk).expect("the disk works");
            let (dir, mut log) = open_log(&disk, 1);
            dir.sync_dir("logs").expect("the disk works");
            append_and_flush(&dir, &mut log);

            let gap = log.log_end()..Offset::new(10);
            let result = log.append_range(gap, &[], Timestamp::from_millis(0));
            result.expect("the disk works");
            append_and_flush(&dir, &mut log);
            for work in log.take_file_work(Duration::ZERO) {
                work.run().expect("the disk works");
            }
            drop(log);

            disk.lose_power(&mut StdRng::seed_from_u64(seed));
            let context = RecoveryContext {
                same_boot: false,
                was_clean: false,
            };
            let (_, log) = reopen_log(&disk, 2, context);
            assert_eq!(log.log_end(), Offset::new(11), "seed {seed}");
        }
    }

    #[test]
    fn the_bytes_of_a_lost_frame_that_are_still_in_the_page_cache_become_durable() {
        let mut run = StorageRun::new(0, TraceMode::HashOnly);
        run.options.max_copied_bytes = usize::MAX;
        let dir = run.start(None).expect("the disk is intact");
        let paths = folder_paths().map(|folder| format!("{folder}/checkpoint"));
        for path in &paths {
            let file = dir.open(path, OpenMode::Append).expect("the file exists");
            file.append(&[b"flushed"]).expect("the disk works");
            let request = SyncRequest {
                files: vec![Arc::new(file)],
                folder: None,
            };
            assert!(dir.sync_files(&[&request])[0].is_ok());
            assert!(!run.disk.is_synced(path));
        }

        run.disk.flip("journal", 40, 0);
        open_journal(run.disk.clone(), run.options, 1).expect("the disk works");
        assert!(paths.iter().all(|path| run.disk.is_synced(path)));
    }
}
