//! Reads objects from a store in memory. The simulator tests deletions, and most aspects of uploads.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use quorate_config::TopicSettings;
use quorate_log::{LogOptions, LogReader, OsDir, PartitionLog, ReadError, RecoveryContext};
use quorate_metadata::{
    AlterRemoteLog, ObjectRun, RemoteChange, RemoteLog, RemoteTotals, TopicFolder, Writers,
};
use quorate_record::{AbortedTransaction, Batch, BatchBuilder, Compression};
use quorate_types::{
    ClusterId, ClusterTime, LeaderEpoch, Offset, PartitionId, ProducerId, RaftIndex, Timestamp,
    TopicName,
};
use tempfile::TempDir;

use crate::test_cluster::ID;
use crate::{
    Creation, ObjectPlan, ObjectSizes, ObjectStore, OffsetPosition, ProposalResult, ReadView,
    RemoteBlock, RemoteCleaner, RemoteError, RemoteHost, RemoteReader, RemoteState, SpaceNeed,
    StoreError, Uploader, encode_object, path_checksum,
};

/// Each object has four batches with one record each, usually in two blocks.
const RECORDS: u64 = 4;

type Objects = BTreeMap<String, Vec<u8>>;

#[derive(Default)]
pub(super) struct MemoryStore {
    pub(super) ignores_conditions: Cell<bool>,
    pub(super) objects: RefCell<Objects>,
    requests: Cell<usize>,
    /// Objects that replace all others after this number of requests.
    late_write: RefCell<Option<(usize, Objects)>>,
}

impl ObjectStore for MemoryStore {
    async fn create(&self, path: &str, parts: Vec<Bytes>) -> Result<Creation, StoreError> {
        let mut objects = self.objects.borrow_mut();
        if objects.contains_key(path) && !self.ignores_conditions.get() {
            return Ok(Creation::Exists);
        }
        objects.insert(path.to_owned(), parts.concat());
        Ok(Creation::Created)
    }

    async fn get(&self, path: &str, range: Range<u64>) -> Result<Bytes, StoreError> {
        let mut late_write = self.late_write.borrow_mut();
        if let Some((_, objects)) = late_write.take_if(|(after, _)| *after == self.requests.get()) {
            self.objects.replace(objects);
        }

        self.requests.set(self.requests.get() + 1);
        let objects = self.objects.borrow();
        let object = objects
            .get(path)
            .ok_or_else(|| StoreError::Missing(path.to_owned()))?;
        let bytes = object
            .iter()
            .take(range.end as usize)
            .skip(range.start as usize);
        Ok(bytes.copied().collect())
    }

    async fn list(
        &self,
        folder: &str,
        _: Option<&str>,
        limit: usize,
    ) -> Result<Vec<String>, StoreError> {
        assert!(
            folder.ends_with("/claims"),
            "a reader must not list objects"
        );
        Ok(self.objects.borrow().keys().take(limit).cloned().collect())
    }

    async fn delete(&self, paths: Vec<String>) -> Result<(), StoreError> {
        for path in paths {
            assert!(
                path.contains("/claims/"),
                "a reader must not delete objects"
            );
            self.objects.borrow_mut().remove(&path);
        }
        Ok(())
    }
}

struct History {
    store: MemoryStore,
    log: RemoteLog,
    writers: Writers,
}

pub(super) fn finish<T>(future: impl Future<Output = T>) -> T {
    future.now_or_never().expect("the store never waits")
}

fn batch(offset: u64, time: i64) -> Bytes {
    let mut builder = BatchBuilder::new(Compression::None);
    builder.push(
        Timestamp::from_millis(time),
        None,
        Some(offset.to_string().as_bytes()),
        &[],
    );
    builder
        .build()
        .stamped(Offset::new(offset), LeaderEpoch::ZERO)
        .bytes()
        .clone()
}

impl History {
    /// A remote log whose record at each offset has the timestamp `time_of(offset)`.
    fn new(objects: u64, time_of: impl Fn(u64) -> i64) -> Self {
        Self::with_block_size(objects, 2, time_of)
    }

    fn with_block_size(objects: u64, batches: usize, time_of: impl Fn(u64) -> i64) -> Self {
        let folder = TopicFolder {
            cluster_id: ClusterId::from_bytes([1; 16]),
            topic: TopicName::new("t").unwrap(),
            index: RaftIndex::new(1),
            is_owned: true,
        };
        let mut log = RemoteLog {
            start: Offset::ZERO,
            stored: RemoteTotals::EMPTY,
            first: 0,
            dropped_bytes: 0,
            deleted_bytes: 0,
            next: objects,
            planned: Vec::new(),
            waiting_since: None,
            runs: vec![ObjectRun {
                folder,
                id: RaftIndex::new(1),
                first: 0,
            }],
            skipped: Vec::new(),
        };
        let writers = Writers::default().with_new(1);

        let store = MemoryStore::default();
        for number in 0..objects {
            let offsets: Vec<u64> = (number * RECORDS..(number + 1) * RECORDS).collect();
            let block = |offsets: &[u64]| {
                offsets
                    .iter()
                    .flat_map(|offset| batch(*offset, time_of(*offset)))
                    .collect()
            };
            let newest = offsets.iter().map(|offset| time_of(*offset)).max().unwrap();
            let before = log.stored;
            log.stored.end = before.end.plus(RECORDS);
            log.stored.max_timestamp = before.max_timestamp.max(Timestamp::from_millis(newest));

            let plan = ObjectPlan {
                number,
                before,
                after: log.stored,
                log_start: Offset::ZERO,
                log_next: number,
                path_checksum: path_checksum(&log.path(PartitionId::ZERO, number)),
                writer: writers.current(),
            };
            let aborted = AbortedTransaction {
                producer: ProducerId::new(1),
                first_offset: before.end.plus(3),
                marker_offset: before.end.plus(100),
            };
            let parts = encode_object(
                plan,
                offsets.chunks(batches).map(block).collect(),
                &[aborted],
            );
            finish(store.create(&log.path(PartitionId::ZERO, number), parts)).unwrap();
        }
        Self {
            store,
            log,
            writers,
        }
    }

    fn reader(&self) -> RemoteReader<'_, MemoryStore> {
        RemoteReader {
            store: &self.store,
            partition: PartitionId::ZERO,
            log: &self.log,
            writers: &self.writers,
        }
    }

    fn block(&self, offset: u64) -> Result<RemoteBlock, StoreError> {
        let reader = self.reader();
        let offset = Offset::new(offset);
        finish(async {
            let index = reader.index(reader.find(offset).await?.plan.number).await?;
            reader.block(index, offset).await
        })
    }

    /// The offset that a lookup finds if the local log is empty.
    fn look_up(&self, position: OffsetPosition) -> Option<u64> {
        let end = self.log.end();
        let record = finish(self.reader().look_up(position, None, end, end)).unwrap();
        record.map(|(offset, _)| offset.get())
    }

    fn path(&self, number: u64) -> String {
        self.log.path(PartitionId::ZERO, number)
    }
}

fn at(time: i64) -> OffsetPosition {
    OffsetPosition::Timestamp(Timestamp::from_millis(time))
}

#[test]
fn a_block_returns_whole_batches_within_the_limits_and_their_aborted_transactions() {
    let block = History::new(3, |_| 0).block(6).unwrap();
    let read = |from, to, max_bytes| {
        let slice = block.read(Offset::new(from)..Offset::new(to), max_bytes);
        let batches = Batch::split(slice.bytes).unwrap();
        let offsets: Vec<u64> = batches
            .iter()
            .map(|batch| batch.base_offset().get())
            .collect();
        (
            offsets,
            slice.to.get(),
            block.aborted(slice.from..slice.to).len(),
        )
    };

    assert_eq!(read(6, 100, 1_000), (vec![6, 7], 8, 1));
    assert_eq!(read(7, 100, 1_000), (vec![7], 8, 1));
    assert_eq!(read(6, 100, 0), (vec![6], 7, 0));
    assert_eq!(read(6, 7, 1_000), (vec![6], 7, 0));
}

#[test]
fn a_lookup_by_time_among_ten_thousand_objects_takes_at_most_twenty_requests() {
    let history = History::new(10_000, |offset| offset as i64 * 10);
    let mut most = 0;
    for offset in (0..40_000).step_by(37).chain([39_999]) {
        history.store.requests.set(0);
        assert_eq!(history.look_up(at(offset as i64 * 10 - 5)), Some(offset));
        most = most.max(history.store.requests.get());
    }
    println!("at most {most} requests");
    assert!(most <= 20, "{most} requests");
}

#[test]
fn lookups_agree_with_a_scan_for_every_log_start() {
    let time_of = |offset: u64| {
        if offset == 1 {
            500
        } else {
            (offset * 37 % 23) as i64
        }
    };
    let mut history = History::new(6, time_of);
    for start in 0..24 {
        history.log.start = Offset::new(start);
        // The image drops objects only some time after the start has risen.
        history.log.first = (start / RECORDS).saturating_sub(start % 2);

        for time in [0, 5, 12, 20, 22, 23, 500, 501] {
            let expected = (start..24).find(|offset| time_of(*offset) >= time);
            assert_eq!(
                history.look_up(at(time)),
                expected,
                "time {time} from {start}"
            );
        }
        let max = (start..24).map(time_of).max();
        let expected = (start..24).find(|offset| Some(time_of(*offset)) == max);
        assert_eq!(
            history.look_up(OffsetPosition::MaxTimestamp),
            expected,
            "from {start}"
        );
    }
}

#[test]
fn a_lookup_is_correct_if_a_late_write_changes_the_blocks_of_an_object() {
    // The highest timestamp belongs to a deleted record, which makes its lookup read the blocks too.
    let time_of = |offset: u64| [500, 10, 30, 20][offset as usize];
    for (old_size, new_size) in [(4, 1), (3, 2), (1, 3)] {
        for position in [at(25), OffsetPosition::MaxTimestamp] {
            for requests in 0..10 {
                let mut history = History::with_block_size(1, old_size, time_of);
                history.log.start = Offset::new(1);
                let objects = History::with_block_size(1, new_size, time_of).store.objects;
                let late_write = Some((requests, objects.into_inner()));
                history.store.late_write.replace(late_write);

                let case = format!("{position:?}, {old_size} to {new_size} after {requests}");
                assert_eq!(history.look_up(position), Some(2), "{case}");
            }
        }
    }
}

#[test]
fn missing_objects_fail_only_the_reads_of_their_own_records() {
    let history = History::new(40, |_| 0);
    let missing = [0, 9, 10, 11, 20, 30, 39];
    for number in missing {
        history
            .store
            .objects
            .borrow_mut()
            .remove(&history.path(number));
    }

    for number in 0..40 {
        match history.block(number * RECORDS) {
            Ok(block) => assert_eq!(block.entry().offsets.start.get(), number * RECORDS),
            Err(error) if (9..=11).contains(&number) => {
                assert_eq!(error, StoreError::Missing(history.path(9)))
            }
            Err(error) => assert!(
                missing.contains(&number) && error == StoreError::Missing(history.path(number)),
                "{number}: {error}"
            ),
        }
    }
}

#[test]
fn skipping_a_gap_gives_up_only_its_own_records() {
    let mut history = History::new(200, |offset| offset as i64);
    let gaps = [0..2, 9..12, 20..21, 30..130, 199..200];
    for number in gaps.iter().cloned().flatten() {
        let path = history.path(number);
        let mut objects = history.store.objects.borrow_mut();
        match number {
            20 => drop(objects.get_mut(&path).unwrap().pop()),
            _ => drop(objects.remove(&path)),
        }
    }

    let gap_at = |history: &History, offset| finish(history.reader().gap_at(Offset::new(offset)));
    assert_eq!(gap_at(&history, 8), Ok(None));
    for numbers in gaps.clone() {
        let offsets = Offset::new(numbers.start * RECORDS)..Offset::new(numbers.end * RECORDS);
        let gap = gap_at(&history, offsets.start.get()).unwrap().unwrap();
        assert_eq!((&gap.numbers, gap.offsets()), (&numbers, offsets));
        history.log.skipped.push(gap);
    }

    for offset in 0..200 * RECORDS {
        let is_skipped = gaps.iter().any(|gap| gap.contains(&(offset / RECORDS)));
        let range = Offset::new(offset)..Offset::new(u64::MAX);
        let slice = history.block(offset).unwrap().read(range, 1);
        assert_eq!(slice.bytes.is_empty(), is_skipped, "{offset}");
        assert!(slice.to.get() > offset, "{offset}");
    }
    assert_eq!(history.look_up(at(40)), Some(48));
}

#[test]
fn an_object_of_another_cluster_or_partition_is_never_served() {
    let mut history = History::new(1, |_| 0);
    let is_refused = |result| matches!(result, Err(StoreError::Damaged { .. }));

    let path = history.log.path(PartitionId::new(1), 0);
    let object = history.store.objects.borrow()[&history.path(0)].clone();
    history.store.objects.borrow_mut().insert(path, object);
    let reader = RemoteReader {
        partition: PartitionId::new(1),
        ..history.reader()
    };
    assert!(is_refused(finish(reader.index(0)).map(drop)));

    assert!(history.block(0).is_ok());
    history.writers = Writers::default().with_new(2);
    assert!(is_refused(history.block(0).map(drop)));
}

#[test]
fn every_flipped_bit_and_every_cut_is_detected() {
    let history = History::new(3, |_| 0);
    let path = history.path(1);
    let intact = history.store.objects.borrow()[&path].clone();

    for position in 0..intact.len() {
        let mut flipped = intact.clone();
        flipped[position] ^= 1 << (position % 8);
        for damaged in [flipped, intact[..position].to_vec()] {
            history
                .store
                .objects
                .borrow_mut()
                .insert(path.clone(), damaged);
            let error = history.block(4).and(history.block(6)).unwrap_err();
            assert!(
                matches!(&error, StoreError::Damaged { path: named, .. } if *named == path),
                "{position}: {error}"
            );
        }
    }
}

/// A leader whose proposals are applied, but never reach its image.
struct LaggingHost {
    store: MemoryStore,
    reader: LogReader<OsDir>,
    proposals: RefCell<Vec<RemoteChange>>,
    _root: TempDir,
}

impl LaggingHost {
    /// A host whose log ends at offset 10, and has batches with these timestamps at offsets 0 and 9.
    fn new(times: [i64; 2]) -> Self {
        let root = TempDir::new().unwrap();
        let dir = Arc::new(OsDir::new(root.path()));
        let cx = RecoveryContext {
            same_boot: true,
            was_clean: false,
        };
        let (mut log, _) = PartitionLog::open(dir, "logs/t-0", LogOptions::default(), cx).unwrap();
        let batches =
            [batch(0, times[0]), batch(9, times[1])].map(|bytes| Batch::parse(bytes).unwrap());
        let range = Offset::ZERO..Offset::new(10);
        log.append_range(range, &batches, Timestamp::default())
            .unwrap();

        Self {
            store: MemoryStore::default(),
            reader: log.reader(),
            proposals: RefCell::default(),
            _root: root,
        }
    }

    /// The state of a leader that has written all records itself, and uploads them every ten minutes.
    fn state(&self, remote: RemoteLog) -> RemoteState {
        RemoteState {
            partition: ID,
            leader_epoch: LeaderEpoch::ZERO,
            view: ReadView {
                leading: Some((LeaderEpoch::ZERO, Offset::ZERO)),
                generation: self.reader.generation(),
                upload_end: Offset::new(10),
                ..ReadView::default()
            },
            remote: Arc::new(remote),
            settings: TopicSettings::default(),
            interval: Duration::from_secs(600),
            has_store: true,
            holds_deletions: false,
            writers: Writers::default().with_new(1),
            space_need: SpaceNeed::None,
            requested_end: Offset::ZERO,
            now: Duration::ZERO,
            time: ClusterTime::exactly(Timestamp::from_millis(1_000_000)),
        }
    }

    /// The second at which a new uploader plans its first objects, and its proposals until then.
    fn first_plan(&self, mut state: RemoteState) -> (u64, Vec<RemoteChange>) {
        let mut uploader = Uploader::new(ObjectSizes::default());
        loop {
            let next_step = finish(uploader.step(self, &state)).unwrap().unwrap();
            match self.proposals.borrow().last() {
                Some(RemoteChange::Plan { .. }) => break,
                Some(RemoteChange::ReportWaiting { since, .. }) => {
                    Arc::make_mut(&mut state.remote).waiting_since = Some(*since);
                }
                _ => {}
            }

            assert!(next_step > state.now, "the uploader spins");
            let pause = next_step - state.now;
            state.time = state
                .time
                .map(|time| Timestamp::from_millis(time.millis() + pause.as_millis() as i64));
            state.now = next_step;
        }
        (state.now.as_secs(), self.proposals.take())
    }
}

impl RemoteHost for LaggingHost {
    type Dir = OsDir;
    type Store = MemoryStore;

    fn store(&self) -> &MemoryStore {
        &self.store
    }

    fn reader(&self) -> &LogReader<OsDir> {
        &self.reader
    }

    async fn read_log<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, ReadError> + Send + 'static,
    ) -> Result<T, RemoteError> {
        Ok(work().unwrap())
    }

    async fn reserve(&self, _: usize) -> impl Sized {}

    async fn propose(&self, alter: AlterRemoteLog) -> ProposalResult {
        self.proposals.borrow_mut().push(alter.change);
        ProposalResult::Applied
    }
}

#[test]
fn an_uploader_polls_for_a_plan_whose_records_were_deleted() {
    let host = LaggingHost::new([0, 0]);
    let mut state = host.state(History::new(0, |_| 0).log);
    state.interval = Duration::from_secs(1);
    state.view.upload_end = Offset::new(5);
    let mut uploader = Uploader::new(ObjectSizes::default());
    let mut step = |seconds: u64, local_start: u64| {
        state.now = Duration::from_secs(seconds);
        state.view.local_start = Offset::new(local_start);
        let next_step = finish(uploader.step(&host, &state)).unwrap();
        next_step.map(|at| at.as_secs())
    };

    assert_eq!(step(0, 5), None, "nothing was proposed yet");
    assert_eq!(step(0, 0), Some(1));
    assert_eq!(step(1, 0), Some(1), "the first batch is planned");
    assert_eq!(step(1, 5), Some(2), "no offset is left");
    assert_eq!(step(2, 1), Some(3));
    assert_eq!(step(3, 1), Some(4), "only offsets without a batch are left");
}

#[test]
fn a_new_leader_continues_the_wait_of_its_predecessor() {
    let host = LaggingHost::new([0, 0]);
    let mut state = host.state(History::new(0, |_| 0).log);
    let since = state.time.agreed().unwrap();
    let (second, proposals) = host.first_plan(state.clone());
    assert_eq!(second, 600);
    assert_eq!(proposals[0], RemoteChange::ReportWaiting { next: 0, since });

    state.view.leading = Some((LeaderEpoch::new(1), Offset::new(10)));
    Arc::make_mut(&mut state.remote).waiting_since = Some(since);
    state.time = ClusterTime::exactly(Timestamp::from_millis(since.millis() + 400_000));
    let mut uploader = Uploader::new(ObjectSizes::default());
    uploader.observe(&state);
    let lag = uploader.oldest_wait().unwrap().duration(state.now);
    assert_eq!(lag, Duration::from_secs(400));
    assert_eq!(host.first_plan(state.clone()).0, 200);

    state.time = ClusterTime::exactly(Timestamp::from_millis(since.millis() - 400_000));
    assert_eq!(host.first_plan(state).0, 2, "the time has gone back");
}

#[test]
fn nothing_is_planned_by_a_disputed_time() {
    let host = LaggingHost::new([0, 0]);
    let mut state = host.state(History::new(0, |_| 0).log);
    state.time = ClusterTime::Disputed(Timestamp::from_millis(1_000_000));

    let mut uploader = Uploader::new(ObjectSizes::default());
    for seconds in [0, 1_000] {
        state.now = Duration::from_secs(seconds);
        assert!(finish(uploader.step(&host, &state)).unwrap().is_some());
    }
    assert_eq!(host.proposals.take(), []);
}

#[test]
fn without_the_cluster_time_a_plan_keeps_plausible_timestamps_and_ends_before_others() {
    for implausible in [-1, 100_000_000] {
        let host = LaggingHost::new([900_000, implausible]);
        let mut state = host.state(History::new(0, |_| 0).log);
        state.time = ClusterTime::Estimated(Timestamp::from_millis(1_000_000));

        let (_, proposals) = host.first_plan(state);
        let [.., RemoteChange::Plan { objects, .. }] = &proposals[..] else {
            panic!("{proposals:?}");
        };
        assert_eq!(objects[0].end, Offset::new(1));
        assert_eq!(objects[0].retention_time.millis(), 900_000);
    }
}

#[test]
fn a_missing_object_does_not_keep_the_deleted_ones_before_it() {
    let mut history = History::new(6, |_| 0);
    history.log.start = Offset::new(3 * RECORDS);
    let path = history.path(3);
    history.store.objects.borrow_mut().remove(&path);
    let host = LaggingHost {
        store: history.store,
        ..LaggingHost::new([0, 0])
    };

    let state = host.state(history.log);
    finish(RemoteCleaner::default().step(&host, &state)).unwrap();
    let proposals = host.proposals.take();
    assert!(
        matches!(proposals[..], [RemoteChange::DropObjects { first: 3, .. }]),
        "{proposals:?}"
    );
}

/// Their upload replaces their timestamps with its own time, so they expire much sooner than these say (TS-21).
#[test]
fn local_records_from_the_future_do_not_postpone_the_next_check_by_age() {
    let host = LaggingHost::new([100_000_000, 100_000_000]);
    let mut state = host.state(History::new(0, |_| 0).log);
    state.view.log_end = Offset::new(10);
    state.settings.retention_ms = Some(600_000);

    let next_step = finish(RemoteCleaner::default().step(&host, &state)).unwrap();
    assert_eq!(next_step.map(|at| at.as_secs()), Some(600));
}

#[test]
fn a_few_records_are_uploaded_early_only_if_their_space_is_needed_urgently() {
    let host = LaggingHost::new([0, 0]);
    let mut state = host.state(History::new(0, |_| 0).log);
    for (need, second) in [(SpaceNeed::Moderate, 600), (SpaceNeed::Urgent, 2)] {
        state.space_need = need;
        assert_eq!(host.first_plan(state.clone()).0, second, "{need:?}");
    }
}

#[test]
fn requested_records_are_uploaded_at_once() {
    let host = LaggingHost::new([0, 0]);
    let mut state = host.state(History::new(0, |_| 0).log);
    for (requested_end, second) in [(0, 600), (1, 0)] {
        state.requested_end = Offset::new(requested_end);
        assert_eq!(host.first_plan(state.clone()).0, second);
    }
}
