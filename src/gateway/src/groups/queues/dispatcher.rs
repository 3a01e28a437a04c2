//! The state of all queues on a node, behind one lock. Every access first catches up with the image and the lease, so no
//! decision is based on a leadership that the node already knows to have ended.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use imbl::ordmap::DiffItem;
use parking_lot::Mutex;
use quorate_broker::Broker;
use quorate_metadata::{MetadataImage, QueueUpdate};
use quorate_net::SharedLimit;
use quorate_quorum::QuorumHandle;
use quorate_types::{GroupId, NodeId, Timestamp, TopicPartition};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::groups::queues::chunks::ChunkReader;
use crate::groups::queues::jobs::{JobResult, LoadId};
use crate::groups::queues::partition::QueuePartition;
use crate::groups::queues::queue::Queue;
use crate::groups::queues::shared::{QueueConfig, SharedState};
use crate::groups::queues::start_turns::StartTurns;

/// The maximum number of requests that a node has waiting at other leaders.
const MAX_WAITING_REQUESTS: usize = 512;
/// The polling interval while the node lacks its lease.
const LEASE_CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// A proposal takes no further updates once it has this size.
const PROPOSAL_BYTES: usize = 512 << 10;

pub(crate) struct Queues {
    broker: Broker,
    quorum: QuorumHandle,
    /// The origin of the dispatcher's clock.
    pub(super) started: Instant,
    dispatcher: Mutex<Dispatcher>,
    pub(super) chunks: Arc<ChunkReader>,
    pub(super) wake_driver: Notify,
    /// The requests that wait for records at other leaders (Q17).
    pub(super) waiting_requests: SharedLimit,
    pub(super) start_turns: StartTurns,
}

pub(super) struct Dispatcher {
    pub(super) shared: SharedState,
    pub(super) queues: BTreeMap<GroupId, Queue>,
    /// Increases whenever topics, leaders or permissions may have changed.
    pub(super) layout_version: u64,
    /// `None` while no driver runs.
    pub(super) driver: Option<DriverState>,
}

#[derive(Default)]
pub(super) struct DriverState {
    pub(super) wakes_at: Option<Duration>,
    pub(super) is_proposing: bool,
}

impl Queues {
    pub(crate) fn new(me: NodeId, broker: Broker, quorum: QuorumHandle) -> Self {
        let chunks = Arc::new(ChunkReader::new(broker.clone()));
        let dispatcher = Dispatcher {
            shared: SharedState::new(me, Arc::clone(&chunks), broker.log_changes()),
            queues: BTreeMap::new(),
            layout_version: 0,
            driver: None,
        };
        Self {
            broker,
            quorum,
            started: Instant::now(),
            dispatcher: Mutex::new(dispatcher),
            chunks,
            wake_driver: Notify::new(),
            waiting_requests: SharedLimit::new(MAX_WAITING_REQUESTS),
            start_turns: StartTurns::default(),
        }
    }

    /// Runs `access` under the lock, and wakes the driver if that has left work for it.
    pub(super) fn with<T>(&self, access: impl FnOnce(&mut Dispatcher) -> T) -> T {
        let mut dispatcher = self.dispatcher.lock();
        // The lease covers only an image that is read after it (M29).
        let has_lease = self.broker.has_lease();
        let has_regained_lease = has_lease && !dispatcher.shared.has_lease;
        dispatcher.shared.has_lease = has_lease;
        dispatcher.shared.now = self.started.elapsed();
        dispatcher.shared.cluster_time = self.broker.cluster_time();
        dispatcher.shared.wall = Timestamp::now();
        dispatcher.take_image(self.quorum.image());
        if has_regained_lease {
            dispatcher.serve_all();
        }

        let result = access(&mut dispatcher);
        if dispatcher.has_work_for_driver() {
            self.wake_driver.notify_one();
        }
        result
    }

    /// Like [`Self::with`], for one queue. Returns `None` if the queue has no state on this node.
    pub(super) fn with_queue<T>(
        &self,
        id: &GroupId,
        access: impl FnOnce(&mut Queue, &mut SharedState) -> T,
    ) -> Option<T> {
        self.with(|dispatcher| dispatcher.with_queue(id, access))
    }
}

fn changed_key<K: Clone, V>(item: DiffItem<'_, '_, K, V>) -> K {
    match item {
        DiffItem::Add(key, _)
        | DiffItem::Remove(key, _)
        | DiffItem::Update { new: (key, _), .. } => key.clone(),
    }
}

impl Dispatcher {
    pub(super) fn with_queue<T>(
        &mut self,
        id: &GroupId,
        access: impl FnOnce(&mut Queue, &mut SharedState) -> T,
    ) -> Option<T> {
        let queue = self.queues.get_mut(id)?;
        let result = access(queue, &mut self.shared);
        queue.update_reservations(&mut self.shared);
        if queue.is_unused() {
            self.queues.remove(id);
        }
        Some(result)
    }

    /// Like [`Self::with_queue`], but creates the queue's state if there is none. The driver must then be started.
    pub(super) fn with_new_queue<T>(
        &mut self,
        id: &GroupId,
        access: impl FnOnce(&mut Queue, &mut SharedState) -> T,
    ) -> T {
        let shared = &self.shared;
        let new_queue = || Queue::new(shared.me, QueueConfig::new(&shared.image, id));
        self.queues.entry(id.clone()).or_insert_with(new_queue);
        self.with_queue(id, access).expect("the queue has state")
    }

    pub(super) fn with_partition(
        &mut self,
        load: &LoadId,
        change: impl FnOnce(&mut QueuePartition, &mut SharedState, &QueueConfig),
    ) {
        self.with_queue(&load.group, |queue, shared| {
            queue.change(shared, load.partition, change)
        });
    }

    /// Applies the differences to the last image. The time for that does not depend on the queues that are unaffected.
    fn take_image(&mut self, image: Arc<MetadataImage>) {
        if Arc::ptr_eq(&self.shared.image, &image) {
            return;
        }
        let old = std::mem::replace(&mut self.shared.image, Arc::clone(&image));
        if self.queues.is_empty() {
            return;
        }

        let mut groups = BTreeSet::new();
        if image.shares_group_settings_with(&old) {
            groups.extend(old.groups().diff(image.groups()).map(changed_key));
            groups.extend(old.all_offsets().diff(image.all_offsets()).map(changed_key));
        } else {
            groups.extend(self.queues.keys().cloned());
        }
        for id in groups {
            self.with_queue(&id, |queue, shared| {
                let old = std::mem::replace(&mut queue.config, QueueConfig::new(&image, &id));
                let new = &queue.config;
                if old.is_queue != new.is_queue || old.group_settings != new.group_settings {
                    return queue.refresh_all(shared);
                }
                let changed: Vec<_> = old.offsets.diff(&new.offsets).map(changed_key).collect();
                for partition in changed {
                    queue.refresh(shared, partition);
                }
            });
        }

        let has_same_layout = old.partitions().ptr_eq(image.partitions())
            && old.topics().ptr_eq(image.topics())
            && Arc::ptr_eq(old.security(), image.security());
        if !has_same_layout {
            self.layout_version += 1;
            self.refresh_partitions(old.partitions().diff(image.partitions()).map(changed_key));
            self.queues.values().for_each(Queue::wake_waiting);
        }
    }

    /// Refreshes every queue in these partitions.
    pub(super) fn refresh_partitions(&mut self, ids: impl IntoIterator<Item = TopicPartition>) {
        for id in ids {
            for group in self.shared.queues_of.get(&id).cloned().unwrap_or_default() {
                self.with_queue(&group, |queue, shared| queue.refresh(shared, id));
            }
        }
    }

    fn serve_all(&mut self) {
        for id in self.queues.keys().cloned().collect::<Vec<_>>() {
            self.with_queue(&id, Queue::refresh_active);
        }
    }

    pub(super) fn run_timers(&mut self) {
        let now = self.shared.now;
        let due = self.shared.timers.iter().take_while(|(at, _)| *at <= now);
        for (group, id) in due.map(|(_, key)| key.clone()).collect::<Vec<_>>() {
            self.with_queue(&group, |queue, shared| queue.refresh(shared, id));
        }

        let timers = self.shared.reservation_timers.iter();
        let due = timers.take_while(|(at, _)| *at <= now);
        for group in due.map(|(_, group)| group.clone()).collect::<Vec<_>>() {
            self.with_queue(&group, Queue::update_reservations);
        }
    }

    /// When the driver must next call [`Self::run_timers`].
    pub(super) fn next_deadline(&self) -> Option<Duration> {
        let timer = self.shared.timers.first().map(|(at, _)| *at);
        let reservation_timer = self.shared.reservation_timers.first().map(|(at, _)| *at);
        let lease_check =
            (!self.shared.has_lease).then_some(self.shared.now + LEASE_CHECK_INTERVAL);
        [timer, reservation_timer, lease_check]
            .into_iter()
            .flatten()
            .min()
    }

    fn has_work_for_driver(&self) -> bool {
        let Some(driver) = &self.driver else {
            return false;
        };
        let has_earlier_deadline = self
            .next_deadline()
            .is_some_and(|deadline| driver.wakes_at.is_none_or(|at| deadline < at));
        let can_propose = !driver.is_proposing && !self.shared.updates.is_empty();
        has_earlier_deadline
            || can_propose
            || !self.shared.jobs.is_empty()
            || !self.shared.reservation_rounds.is_empty()
            || self.queues.is_empty()
    }

    /// Takes the updates for the next proposal, starting with those that have waited longest (Q2).
    pub(super) fn take_updates(&mut self) -> Vec<(LoadId, QueueUpdate)> {
        let mut updates = Vec::new();
        let mut bytes = 0;
        while bytes < PROPOSAL_BYTES
            && let Some((group, id)) = self.shared.updates.pop_front()
        {
            let partition = self
                .queues
                .get_mut(&group)
                .and_then(|queue| queue.partitions.get_mut(&id));
            if let Some((load, update)) =
                partition.and_then(|partition| partition.take_update(&mut self.shared))
            {
                bytes += update.size();
                updates.push((load, update));
            }
        }
        updates
    }

    pub(super) fn on_job_ended(&mut self, result: JobResult) {
        match result {
            JobResult::Read(job, result) => {
                let fresh = result.as_ref().ok().cloned();
                self.with_queue(&job.load.group, |queue, shared| {
                    queue.change_after_read(
                        shared,
                        job.load.partition,
                        fresh,
                        |partition, shared, config| {
                            partition.on_read_ended(shared, config, &job, &result);
                        },
                    );
                });
            }
            JobResult::Start(job, result) => {
                self.with_queue(&job.group, |queue, shared| {
                    queue.change(shared, job.source.partition, |partition, shared, _| {
                        partition.on_start_found(shared, &job, result);
                    });
                });
            }
            JobResult::DeadLetters(load, result) => {
                self.with_partition(&load, |partition, shared, _| {
                    partition.on_dead_letters_ended(shared, &load, result);
                })
            }
        }
    }
}
