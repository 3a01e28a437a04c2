//! Tests of the choice between `syncfs` and a sync for each file.
#![allow(clippy::unwrap_used, reason = "a test may fail where it stands")]

use std::sync::atomic::{AtomicUsize, Ordering};

use super::*;
use crate::fs::OpenMode;
use crate::fs::os::{Delays, OsDir, SlowDir};
use crate::test_dir::TestDir;

/// One request for each log. The directory of the second log is missing, so only `syncfs` succeeds for it.
fn requests<D: Dir>(dir: &D, logs: usize) -> Vec<SyncRequest<D>> {
    let request = |number: usize| {
        let file = dir.open(&number.to_string(), OpenMode::Append).unwrap();
        file.append(&[b"a"]).unwrap();
        SyncRequest {
            files: vec![Arc::new(file)],
            folder: (number == 1).then(|| "missing".to_owned()),
        }
    };
    (0..logs).map(request).collect()
}

/// Syncs this many logs, and returns the numbers of those that failed.
fn failures<D: Dir>(syncer: &mut Syncer<D>, logs: usize) -> Vec<usize> {
    let results = syncer.sync(requests(&*syncer.dir, logs));
    assert_eq!(results.len(), logs);
    (0..logs).filter(|log| results[*log].is_err()).collect()
}

/// A syncer that waits for `syncfs` however busy the machine is.
fn syncer_without_timeout<D: Dir>(dir: D) -> Syncer<D> {
    Syncer {
        time_per_sync: Duration::from_secs(60),
        ..Syncer::new(Arc::new(dir))
    }
}

#[test]
fn only_groups_of_several_files_use_syncfs() {
    let root = tempfile::tempdir().unwrap();
    let mut syncer = syncer_without_timeout(TestDir::with_sync_all(root.path(), || true));
    assert_eq!(failures(&mut syncer, 2), [1]);
    assert_eq!(failures(&mut syncer, 4), [0; 0]);
}

#[test]
fn without_syncfs_each_file_is_synced_separately() {
    let root = tempfile::tempdir().unwrap();
    let mut syncer = syncer_without_timeout(TestDir::new(root.path()));
    assert_eq!(failures(&mut syncer, 4), [1]);
}

#[test]
fn a_slow_syncfs_delays_no_flush_and_is_avoided_afterward() {
    let root = tempfile::tempdir().unwrap();
    let (finish, blocked) = mpsc::channel();
    let blocked = Mutex::new(blocked);
    let block = move || blocked.lock().recv().is_ok();
    let mut syncer = Syncer::new(Arc::new(TestDir::with_sync_all(root.path(), block)));

    assert_eq!(failures(&mut syncer, 4), [1]);
    assert_eq!(failures(&mut syncer, 4), [1]);

    let finished_at = Instant::now();
    finish.send(()).unwrap();
    while matches!(syncer.syncfs, Syncfs::Running { .. }) {
        assert!(finished_at.elapsed() < Duration::from_secs(30));
        syncer.may_use_syncfs();
    }
    let earliest = finished_at + INITIAL_TIME_SAVED * BACKOFF_FACTOR;
    assert!(matches!(syncer.syncfs, Syncfs::NotBefore(time) if time >= earliest));
}

#[test]
fn a_slow_disk_is_noticed() {
    let root = tempfile::tempdir().unwrap();
    let delays = Delays {
        sync: SLOW_SYNC,
        ..Delays::NONE
    };
    let dir = SlowDir::new(OsDir::new(root.path()), delays);
    let mut syncer = Syncer::new(Arc::new(dir));
    failures(&mut syncer, 2);
    assert!(syncer.is_slow);
}

#[test]
fn the_logs_of_a_slow_disk_do_not_wait_for_each_other() {
    let root = tempfile::tempdir().unwrap();
    let started_syncs = AtomicUsize::new(0);
    let deadline = Instant::now() + Duration::from_secs(30);
    let wait_for_all = move || {
        started_syncs.fetch_add(1, Ordering::Relaxed);
        while started_syncs.load(Ordering::Relaxed) < PARALLEL_SYNCS {
            assert!(Instant::now() < deadline, "the syncs do not overlap");
            std::thread::sleep(Duration::from_millis(1));
        }
    };
    let dir = TestDir::before_each_dir_sync(root.path(), wait_for_all);
    let mut requests = requests(&dir, PARALLEL_SYNCS);
    for request in &mut requests {
        request.folder.get_or_insert_default();
    }

    let mut syncer = Syncer::new(Arc::new(dir));
    syncer.is_slow = true;
    let results = syncer.sync(requests);

    // An error affects only its own log (R13).
    let failed = (0..PARALLEL_SYNCS).filter(|log| results[*log].is_err());
    assert_eq!(Vec::from_iter(failed), [1]);
}
