//! Stores that are ahead of the image, or that have objects which are no part of the log (TS-27).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use futures::FutureExt;
use quorate_metadata::{
    ObjectName, ObjectRun, RemoteLog, RemoteTotals, TopicFolder, WriterId, Writers,
};
use quorate_types::{ClusterId, LeaderEpoch, Offset, PartitionId, RaftIndex, TopicName};

use crate::remote::object::{ObjectPlan, encode_object, path_checksum};
use crate::remote::recovery::{FoundLog, LocalLogs, find_remote_log};
use crate::remote::store::{Creation, ObjectStore, StoreError};

const RUN: u64 = 10;
const LATER_RUN: u64 = 20;

#[derive(Default)]
struct ReadOnlyStore(RefCell<BTreeMap<String, Bytes>>);

impl ObjectStore for ReadOnlyStore {
    async fn create(&self, path: &str, _: Vec<Bytes>) -> Result<Creation, StoreError> {
        panic!("a recovery has written {path}");
    }

    async fn get(&self, path: &str, _: Range<u64>) -> Result<Bytes, StoreError> {
        let object = self.0.borrow().get(path).cloned();
        object.ok_or_else(|| StoreError::Missing(path.to_owned()))
    }

    async fn list(
        &self,
        folder: &str,
        _: Option<&str>,
        _: usize,
    ) -> Result<Vec<String>, StoreError> {
        let objects = self.0.borrow();
        Ok(objects
            .keys()
            .filter(|path| path.starts_with(folder))
            .cloned()
            .collect())
    }

    async fn delete(&self, paths: Vec<String>) -> Result<(), StoreError> {
        panic!("a recovery has deleted {paths:?}");
    }
}

fn folder(cluster: u8) -> TopicFolder {
    TopicFolder {
        cluster_id: ClusterId::from_bytes([cluster; 16]),
        topic: TopicName::new("t").unwrap(),
        index: RaftIndex::new(RUN),
        is_owned: true,
    }
}

/// The totals before an object. Each object has 10 records and 100 bytes.
fn totals(number: u64) -> RemoteTotals {
    RemoteTotals {
        end: Offset::new(number * 10),
        bytes: number * 100,
        ..RemoteTotals::EMPTY
    }
}

/// The plan of an object that was uploaded on its own.
fn plan(number: u64) -> ObjectPlan {
    ObjectPlan {
        number,
        before: totals(number),
        after: totals(number + 1),
        log_start: Offset::ZERO,
        log_next: number,
        path_checksum: 0,
        writer: WriterId::default(),
    }
}

/// A log with the objects before `next`.
fn log_before(next: u64) -> RemoteLog {
    RemoteLog {
        start: Offset::ZERO,
        stored: totals(next),
        first: 0,
        dropped_bytes: 0,
        deleted_bytes: 0,
        waiting_since: None,
        next,
        planned: vec![totals(next + 1)],
        runs: vec![ObjectRun {
            folder: folder(1),
            id: RaftIndex::new(RUN),
            first: 0,
        }],
        skipped: Vec::new(),
    }
}

impl ReadOnlyStore {
    fn with(numbers: impl IntoIterator<Item = u64>) -> Self {
        let store = Self::default();
        numbers
            .into_iter()
            .for_each(|number| store.add(RUN, plan(number)));
        store
    }

    fn add(&self, run: u64, plan: ObjectPlan) {
        let name = ObjectName {
            number: plan.number,
            run: RaftIndex::new(run),
        };
        let path = name.path_in(&folder(1), PartitionId::ZERO);
        let path_checksum = path_checksum(&path);
        let object = encode_object(
            ObjectPlan {
                path_checksum,
                ..plan
            },
            Vec::new(),
            &[],
        );
        self.0.borrow_mut().insert(path, object.concat().into());
    }

    fn search(&self, old_log: &RemoteLog, local_logs: LocalLogs) -> FoundLog {
        let writers = Writers::default();
        let search = find_remote_log(self, PartitionId::ZERO, old_log, &writers, local_logs);
        search.now_or_never().unwrap().unwrap()
    }

    fn find(&self, old_log: &RemoteLog, local_logs: LocalLogs) -> RemoteLog {
        self.search(old_log, local_logs).log
    }

    /// The object numbers and the offsets of the log that is found.
    fn extent(&self, old_log: &RemoteLog, local_logs: LocalLogs) -> (Range<u64>, Range<u64>) {
        let log = self.find(old_log, local_logs);
        assert_eq!(log.size(), log.numbers().count() as u64 * 100);
        assert!(log.planned.is_empty());
        (log.numbers(), log.start.get()..log.end().get())
    }
}

#[test]
fn objects_that_were_added_and_deleted_after_the_image_move_both_ends() {
    for (numbers, offsets) in [(0..3, 0..30), (0..9, 0..90), (2..9, 20..90), (6..9, 60..90)] {
        let store = ReadOnlyStore::with(numbers.clone());
        assert_eq!(
            store.extent(&log_before(3), LocalLogs::Kept),
            (numbers, offsets)
        );
    }
}

#[test]
fn the_log_start_comes_from_the_last_head() {
    let store = ReadOnlyStore::with(0..4);
    let log_start = Offset::new(25);
    store.add(
        RUN,
        ObjectPlan {
            log_start,
            ..plan(4)
        },
    );
    assert_eq!(
        store.extent(&log_before(1), LocalLogs::Kept),
        (0..5, 25..50)
    );
}

#[test]
fn late_writes_before_the_log_and_objects_behind_a_hole_are_left_out() {
    let store = ReadOnlyStore::with([1, 2, 6, 7]);
    let log_start = Offset::new(30);
    for number in [8, 10, 11] {
        store.add(
            RUN,
            ObjectPlan {
                log_start,
                log_next: 8,
                ..plan(number)
            },
        );
    }
    assert_eq!(
        store.extent(&log_before(1), LocalLogs::Lost),
        (6..9, 60..90)
    );
}

#[test]
fn a_lost_object_does_not_take_the_history_before_it_along() {
    let store = ReadOnlyStore::with([0, 7, 8]);
    assert_eq!(store.extent(&log_before(3), LocalLogs::Lost), (0..9, 0..90));

    let log_start = Offset::new(70);
    store.add(
        RUN,
        ObjectPlan {
            log_start,
            ..plan(9)
        },
    );
    assert_eq!(
        store.extent(&log_before(3), LocalLogs::Lost),
        (7..10, 70..100)
    );
}

#[test]
fn a_hole_at_the_very_beginning_is_skipped_only_if_no_disk_can_fill_it() {
    let store = ReadOnlyStore::default();
    store.add(
        RUN,
        ObjectPlan {
            log_next: 0,
            ..plan(1)
        },
    );
    assert_eq!(store.extent(&log_before(0), LocalLogs::Kept), (0..0, 0..0));
    assert_eq!(
        store.extent(&log_before(0), LocalLogs::Lost),
        (1..2, 10..20)
    );

    let store = ReadOnlyStore::default();
    store.add(
        RUN,
        ObjectPlan {
            log_next: 4,
            ..plan(6)
        },
    );
    assert_eq!(store.extent(&log_before(4), LocalLogs::Kept), (4..7, 0..70));
    assert_eq!(
        store.extent(&log_before(4), LocalLogs::Lost),
        (6..7, 60..70)
    );
}

#[test]
fn a_run_ends_where_a_later_one_begins() {
    let store = ReadOnlyStore::with(0..4);
    for number in 4..8 {
        store.add(
            RUN,
            ObjectPlan {
                log_next: 4,
                ..plan(number)
            },
        );
    }

    // The later run's first object is missing at first, and the dropped plan must not stand in for it.
    store.add(
        LATER_RUN,
        ObjectPlan {
            log_next: 4,
            ..plan(5)
        },
    );
    assert_eq!(store.extent(&log_before(2), LocalLogs::Lost), (0..4, 0..40));

    store.add(LATER_RUN, plan(4));
    let log = store.find(&log_before(2), LocalLogs::Lost);
    assert_eq!(log.numbers(), 0..6);
    assert_eq!(
        [3, 4].map(|number| log.run_of(number).id.get()),
        [RUN, LATER_RUN]
    );
}

#[test]
fn a_late_write_of_a_dropped_plan_does_not_join_a_later_run() {
    let store = ReadOnlyStore::default();
    let after = RemoteTotals {
        last_epoch: LeaderEpoch::new(7),
        ..totals(6)
    };
    store.add(RUN, ObjectPlan { after, ..plan(5) });
    store.add(LATER_RUN, plan(6));
    assert_eq!(
        store.extent(&log_before(2), LocalLogs::Kept),
        (6..7, 60..70)
    );
}

#[test]
fn a_copy_ignores_what_the_original_has_written_since() {
    let store = ReadOnlyStore::with(0..6);
    store.add(LATER_RUN, plan(6));
    let mut copy = log_before(3);
    copy.runs.push(ObjectRun {
        folder: folder(2),
        id: RaftIndex::new(15),
        first: 3,
    });
    assert_eq!(store.extent(&copy, LocalLogs::Lost), (0..3, 0..30));
}

#[test]
fn without_any_object_the_offsets_continue_and_local_records_stay() {
    let store = ReadOnlyStore::default();
    assert_eq!(
        store.extent(&log_before(3), LocalLogs::Lost),
        (3..3, 30..30)
    );
    assert_eq!(store.extent(&log_before(3), LocalLogs::Kept), (3..3, 0..0));
}

#[test]
fn missing_objects_are_named() {
    let store = ReadOnlyStore::with([0, 1, 4]);
    let result = store.search(&log_before(6), LocalLogs::Lost);
    assert_eq!(
        (result.log.numbers(), result.missing),
        (0..6, vec![2..4, 5..6])
    );

    store.add(
        RUN,
        ObjectPlan {
            log_next: 6,
            ..plan(7)
        },
    );
    assert_eq!(
        store
            .search(&log_before(6), LocalLogs::Lost)
            .objects_after_end,
        1
    );
}

#[test]
fn the_objects_of_another_cluster_with_the_same_id_are_left_out() {
    let store = ReadOnlyStore::with(0..4);
    let writer = Writers::default().with_new(1).current();
    store.add(RUN, ObjectPlan { writer, ..plan(4) });
    store.add(LATER_RUN, ObjectPlan { writer, ..plan(3) });
    assert_eq!(store.extent(&log_before(2), LocalLogs::Lost), (0..4, 0..40));

    // The original writes under an ID that its copy knows too.
    assert_eq!(
        store.extent(&log_before(2), LocalLogs::Diverged),
        (0..2, 0..20)
    );
}
