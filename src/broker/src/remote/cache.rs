//! Loads the blocks of remote logs for consumers (TS-12, TS-15).
//!
//! A fetch takes a block from memory, or starts its load and continues with its other partitions. The load wakes the fetch,
//! and continues even if the fetch has ended. Readers share loads, and further blocks are loaded ahead of a sequential
//! reader.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use quick_cache::Weighter;
use quick_cache::sync::Cache;
use quorate_auth::Tenant;
use quorate_metadata::{RemoteLog, Writers};
use quorate_net::{SharedLimit, aligned_interval};
use quorate_replication::{ObjectIndex, RemoteBlock, RemoteReader, StoreError};
use quorate_store::Store;
use quorate_types::{Offset, TopicPartition};
use tokio::sync::OnceCell;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::error;

use crate::fetch::changes::Changes;
use crate::metrics::Queue;
use crate::remote::block_map::{BlockMap, RemoteLogId, UNREAD_TIME, block_memory};
use crate::remote::node_store::NodeStore;
use crate::remote::status::UnreadableObject;
use crate::replicas::hosted::HostedReplica;

/// The maximum number of loads that readers wait for. Further partitions get no records until a later fetch.
const MAX_WAITING_LOADS: usize = 4_096;
/// The maximum number of those loads that are running, or whose blocks have not been read yet. Tenants take turns.
const MAX_RUNNING_LOADS: usize = 64;
/// No read-ahead starts while this many blocks are being loaded.
const MAX_BLOCK_LOADS: usize = 96;
const MAX_REQUESTS: usize = 160;
/// The maximum number of blocks to load ahead of a reader.
const MAX_READ_AHEAD: usize = 16;
/// The memory for the indexes of objects, in bytes.
const INDEX_BYTES: usize = 2 << 20;
/// How long the readers of an offset get the error of its failed load, before it is tried again.
const ERROR_TIME: Duration = Duration::from_secs(1);
/// The polling interval while a load waits for memory, or for its block to be read.
const MEMORY_CHECK: Duration = Duration::from_millis(10);
/// How long an unused block stays in memory.
const IDLE_TIME: Duration = Duration::from_secs(15);

/// The remote log from which a fetch reads.
#[derive(Clone)]
pub(crate) struct RemoteSource {
    pub(crate) partition: TopicPartition,
    pub(crate) log: Arc<RemoteLog>,
    pub(crate) writers: Writers,
    pub(crate) hosted: Arc<HostedReplica>,
}

impl RemoteSource {
    fn id(&self) -> RemoteLogId {
        (self.partition, self.log.current_run().folder.index)
    }
}

/// The state of the load for one offset.
enum Demand {
    /// The load is running. These fetch sets are woken when it ends.
    Loading(Vec<Weak<Changes>>),
    Failed(StoreError),
}

/// A block that is to be loaded.
#[derive(Clone)]
enum BlockAddress {
    /// The first block of the object with this number.
    Object(u64),
    /// The block at this position in an object.
    Block(Arc<ObjectIndex>, usize),
}

impl BlockAddress {
    /// The object's number and the block's position.
    fn key(&self) -> (u64, usize) {
        match self {
            Self::Object(number) => (*number, 0),
            Self::Block(index, position) => (index.head.plan.number, *position),
        }
    }

    /// The next block. After an object whose index has not been read, that is the first block of the next object.
    fn next(&self) -> Self {
        match self {
            Self::Block(index, position) if position + 1 < index.blocks.len() => {
                Self::Block(Arc::clone(index), position + 1)
            }
            _ => Self::Object(self.key().0 + 1),
        }
    }

    fn of(block: &RemoteBlock) -> Self {
        Self::Block(Arc::clone(&block.index), block.position)
    }
}

/// The log, the number of the object and the position of the block.
type LoadKey = (RemoteLogId, (u64, usize));

#[derive(Default)]
struct CacheState {
    blocks: BlockMap,
    demands: BTreeMap<(RemoteLogId, Offset), Demand>,
    /// The running loads. The cell is set once the block is in `blocks`.
    loads: BTreeMap<LoadKey, Arc<OnceCell<()>>>,
    /// For each recent read-ahead of an object's first block, when it started. The offsets of such an object are not known,
    /// so only this keeps it from being loaded again.
    opened: BTreeMap<(RemoteLogId, u64), Instant>,
}

#[derive(Clone)]
struct IndexWeighter;

impl<K> Weighter<K, Arc<ObjectIndex>> for IndexWeighter {
    fn weight(&self, _key: &K, index: &Arc<ObjectIndex>) -> u64 {
        // In memory, an index takes up to twice its stored size.
        2 * index.head.index_end() as u64
    }
}

/// The memory of a block that is being loaded.
struct Reservation<'a>(&'a RemoteCache, usize);

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.0.state.lock().blocks.release(self.1);
    }
}

/// The blocks of all remote logs that this node reads.
pub(crate) struct RemoteCache {
    store: NodeStore,
    state: Mutex<CacheState>,
    /// The indexes of the objects that were read last, by number. A read that finds one out of date reads it again.
    indexes: Cache<(RemoteLogId, u64), Arc<ObjectIndex>, IndexWeighter>,
    waiting_loads: SharedLimit,
    running_loads: SharedLimit,
    /// Held by the load that is next to get memory, so that none starves.
    memory_queue: tokio::sync::Mutex<()>,
    cancel: CancellationToken,
}

impl RemoteCache {
    pub(crate) fn new(store: Option<Store>, limit: usize, cancel: CancellationToken) -> Arc<Self> {
        Arc::new(Self {
            store: NodeStore::new(store, MAX_REQUESTS).with_head_cache(),
            state: Mutex::new(CacheState {
                blocks: BlockMap::new(limit),
                ..CacheState::default()
            }),
            indexes: Cache::with_weighter(INDEX_BYTES >> 10, INDEX_BYTES as u64, IndexWeighter),
            waiting_loads: SharedLimit::new(MAX_WAITING_LOADS),
            running_loads: SharedLimit::new(MAX_RUNNING_LOADS),
            memory_queue: tokio::sync::Mutex::default(),
            cancel,
        })
    }

    pub(crate) fn queue(&self) -> Queue {
        let blocks = &self.state.lock().blocks;
        Queue {
            name: "remote_cache_bytes",
            used: blocks.used(),
            limit: blocks.limit(),
        }
    }

    pub(crate) fn reader<'a>(&'a self, source: &'a RemoteSource) -> RemoteReader<'a, NodeStore> {
        RemoteReader {
            store: &self.store,
            partition: source.partition.partition,
            log: &source.log,
            writers: &source.writers,
        }
    }

    /// Frees the blocks that nobody reads anymore. Runs until it is dropped.
    pub(crate) async fn evict_idle_blocks(self: Arc<Self>) {
        let mut ticks = aligned_interval(IDLE_TIME);
        loop {
            let previous_tick = Instant::now();
            ticks.tick().await;
            let mut state = self.state.lock();
            while state.blocks.evict_one(previous_tick) {}
            state.opened.retain(|_, at| *at > previous_tick);
        }
    }

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        tokio::spawn(self.cancel.clone().run_until_cancelled_owned(task));
    }

    /// The block that covers `offset`, which must be below the remote end. If it is not in memory, starts its load and
    /// returns `None`. The partition is then added to `changes` when the load ends.
    ///
    /// # Errors
    /// The error of a load for this offset that has just failed.
    pub(crate) fn block(
        self: &Arc<Self>,
        source: &RemoteSource,
        offset: Offset,
        tenant: &Tenant,
        changes: &Arc<Changes>,
    ) -> Result<Option<Arc<RemoteBlock>>, StoreError> {
        let mut state = self.state.lock();
        if let Some(block) = state.blocks.get(source.id(), offset) {
            return Ok(Some(Arc::clone(block)));
        }

        let waiter = Arc::downgrade(changes);
        match state.demands.get_mut(&(source.id(), offset)) {
            Some(Demand::Failed(error)) => return Err(error.clone()),
            Some(Demand::Loading(waiters)) => {
                waiters.retain(|other| other.strong_count() > 0 && !other.ptr_eq(&waiter));
                waiters.push(waiter);
            }
            None => {
                let Some(permit) = self.waiting_loads.try_acquire(tenant, 1) else {
                    return Ok(None);
                };
                state
                    .demands
                    .insert((source.id(), offset), Demand::Loading(vec![waiter]));

                let cache = Arc::clone(self);
                let source = source.clone();
                self.spawn(
                    async move { cache.serve_demand(&source, offset, permit.tenant()).await },
                );
            }
        }
        Ok(None)
    }

    /// Loads the block for an offset, and wakes the fetches that wait for it.
    async fn serve_demand(&self, source: &RemoteSource, offset: Offset, tenant: &Tenant) {
        let turn = self.running_loads.acquire(tenant, 1).await;
        let result = self.load_offset(source, offset).await;

        let key = (source.id(), offset);
        let demand = match &result {
            Ok(()) => self.state.lock().demands.remove(&key),
            Err(error) => self
                .state
                .lock()
                .demands
                .insert(key, Demand::Failed(error.clone())),
        };
        if let Some(Demand::Loading(waiters)) = demand {
            for changes in waiters.iter().filter_map(Weak::upgrade) {
                changes.add(source.partition);
            }
        }

        // An unread block cannot be evicted. Keeping the turn limits how many of them a tenant can cause.
        while self
            .state
            .lock()
            .blocks
            .is_unread(source.id(), offset, Instant::now())
        {
            sleep(MEMORY_CHECK).await;
        }
        drop(turn);

        if let Err(error) = result {
            self.note_unreadable(source, offset, &error).await;
            sleep(ERROR_TIME).await;
            self.state.lock().demands.remove(&key);
        }
    }

    /// Records a missing or damaged object for operators, unless its records have been deleted meanwhile (TS-23).
    async fn note_unreadable(&self, source: &RemoteSource, offset: Offset, error: &StoreError) {
        // Such an error may pass, so nobody must be advised to give up the records. If it lasts, the request is reported.
        if matches!(error, StoreError::Unavailable { .. }) {
            return;
        }
        let Some(number) = error.object_number() else {
            return;
        };
        let progress = &source.hosted.remote_progress;
        if progress
            .lock()
            .unreadable
            .as_ref()
            .is_some_and(|(_, object)| object.offsets.contains(&offset))
        {
            return;
        }

        let reader = self.reader(source);
        let offsets = match reader.head(number).await {
            Ok(head) => Ok(head.plan.range()),
            Err(_) => reader
                .gap_around(number..number + 1)
                .await
                .map(|gap| gap.offsets()),
        };
        let log_start = source.hosted.state().log_start;
        if let Ok(offsets) = offsets
            && offsets.end > log_start
        {
            let offsets = offsets.start.max(log_start)..offsets.end;
            let error = error.to_string();
            let topic = &source.log.current_run().folder.topic;
            let partition = format!("{topic}-{}", source.partition.partition);
            error!(partition, from = %offsets.start, to = %offsets.end, error, "records cannot be read");
            progress.lock().unreadable = Some((offset, UnreadableObject { error, offsets }));
        }
    }

    async fn load_offset(&self, source: &RemoteSource, offset: Offset) -> Result<(), StoreError> {
        // A reader that continues after a block needs no search, and its next block may already be on its way.
        let previous = self
            .state
            .lock()
            .blocks
            .ending_at(source.id(), offset)
            .cloned();
        if let Some(previous) = previous {
            self.load(source, BlockAddress::of(&previous).next(), 2, false)
                .await?;
        }
        if self.state.lock().blocks.get(source.id(), offset).is_some() {
            return Ok(());
        }

        let head = self.reader(source).find(offset).await?;
        let index = self.index(source, head.plan.number).await?;
        let position = index.block_at(offset);
        self.load(source, BlockAddress::Block(index, position), 1, false)
            .await
    }

    async fn index(
        &self,
        source: &RemoteSource,
        number: u64,
    ) -> Result<Arc<ObjectIndex>, StoreError> {
        let reader = self.reader(source);
        // The cache may still have the index of the object that was given up.
        if source.log.skipped_at(number).is_some() {
            return reader.index(number).await;
        }
        self.indexes
            .get_or_insert_async(&(source.id(), number), reader.index(number))
            .await
    }

    /// Loads a block into memory, or waits for the load that is running. `read_ahead` is stored with the block. A load that
    /// `is_read_ahead` does nothing if memory is short.
    async fn load(
        &self,
        source: &RemoteSource,
        address: BlockAddress,
        read_ahead: usize,
        is_read_ahead: bool,
    ) -> Result<(), StoreError> {
        let key = (source.id(), address.key());
        let cell = Arc::clone(self.state.lock().loads.entry(key).or_default());
        let load = || self.load_once(source, address, read_ahead, is_read_ahead);
        let result = cell.get_or_try_init(load).await;

        let mut state = self.state.lock();
        if state
            .loads
            .get(&key)
            .is_some_and(|other| Arc::ptr_eq(other, &cell))
        {
            state.loads.remove(&key);
        }
        result.copied()
    }

    async fn load_once(
        &self,
        source: &RemoteSource,
        address: BlockAddress,
        read_ahead: usize,
        is_read_ahead: bool,
    ) -> Result<(), StoreError> {
        let reader = self.reader(source);
        let (index, position) = match address {
            BlockAddress::Object(number) => (self.index(source, number).await?, 0),
            BlockAddress::Block(index, position) => (index, position),
        };
        let entry = &index.blocks[position];
        let offset = entry.offsets.start;
        // After a late write, memory may hold a shorter block of the object's other version.
        let is_complete = |block: &Arc<RemoteBlock>| block.entry().offsets.end >= entry.offsets.end;
        if self
            .state
            .lock()
            .blocks
            .get(source.id(), offset)
            .is_some_and(is_complete)
        {
            return Ok(());
        }

        let _memory = self
            .reserve(block_memory(&index, position), is_read_ahead)
            .await?;
        let block = reader.block(Arc::clone(&index), offset).await?;
        if !Arc::ptr_eq(&block.index, &index) {
            let key = (source.id(), index.head.plan.number);
            self.indexes.insert(key, Arc::clone(&block.index));
        }

        let offsets = &block.entry().offsets;
        source
            .hosted
            .remote_progress
            .lock()
            .unreadable
            .take_if(|(failed_at, _)| offsets.contains(failed_at));
        self.state
            .lock()
            .blocks
            .insert(source.id(), block, read_ahead, Instant::now());
        Ok(())
    }

    async fn reserve(
        &self,
        bytes: usize,
        is_read_ahead: bool,
    ) -> Result<Reservation<'_>, StoreError> {
        let try_reserve = || {
            self.state
                .lock()
                .blocks
                .try_reserve(bytes, is_read_ahead, Instant::now())
        };
        if is_read_ahead {
            if !try_reserve() {
                return Err(StoreError::Failed("no memory for reading ahead".to_owned()));
            }
        } else {
            // The wait is bounded, because every block loses its protection and every request ends.
            let _turn = self.memory_queue.lock().await;
            while !try_reserve() {
                sleep(MEMORY_CHECK).await;
            }
        }
        Ok(Reservation(self, bytes))
    }

    /// Records that a fetch has read a block up to `next`, and loads the following blocks if the reader seems sequential.
    pub(crate) fn note_read(
        self: &Arc<Self>,
        source: &RemoteSource,
        block: &RemoteBlock,
        next: Offset,
    ) {
        let id = source.id();
        let now = Instant::now();
        let mut state = self.state.lock();
        let count = state.blocks.note_read(id, block, next, now);
        // Small blocks suggest small objects, of which several must be loaded at a time.
        let has_small_objects = block.index.blocks.len() <= 2;
        let local_start = source.hosted.state().local_start;

        let mut address = BlockAddress::of(block);
        let mut offset = Some(block.entry().offsets.end);
        for _ in 0..count {
            address = address.next();
            let is_needed = address.key().0 < source.log.next
                && offset.is_none_or(|offset| offset < local_start);
            if !is_needed || state.loads.len() >= MAX_BLOCK_LOADS {
                break;
            }

            if let Some(cached) = offset.and_then(|offset| state.blocks.get(id, offset)) {
                address = BlockAddress::of(cached);
                offset = Some(cached.entry().offsets.end);
                continue;
            }

            let is_started = match &address {
                BlockAddress::Object(number) => state
                    .opened
                    .get(&(id, *number))
                    .is_some_and(|at| now < *at + UNREAD_TIME),
                BlockAddress::Block(..) => state.loads.contains_key(&(id, address.key())),
            };
            if !is_started {
                if let BlockAddress::Object(number) = address {
                    state.opened.insert((id, number), now);
                }
                // The entry counts toward the limit at once, and not only when the task runs.
                state.loads.entry((id, address.key())).or_default();
                self.read_ahead(source, address.clone(), (2 * count).min(MAX_READ_AHEAD));
            }

            offset = match &address {
                BlockAddress::Block(index, position) => Some(index.blocks[*position].offsets.end),
                BlockAddress::Object(_) if has_small_objects => None,
                BlockAddress::Object(_) => break,
            };
        }
    }

    fn read_ahead(
        self: &Arc<Self>,
        source: &RemoteSource,
        address: BlockAddress,
        read_ahead: usize,
    ) {
        let cache = Arc::clone(self);
        let source = source.clone();
        self.spawn(async move {
            // An error can be ignored here, because the reader's own load will report it.
            let _failed = cache.load(&source, address, read_ahead, true).await;
        });
    }
}
