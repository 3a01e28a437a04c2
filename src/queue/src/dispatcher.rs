//! The state of all queues on a node. It never waits, and an idle partition has no timer and causes no work when others
//! change.

mod describe;
mod partition;
pub(crate) mod queue;
mod shared;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use imbl::ordmap::DiffItem;
use parking_lot::Mutex;
use quorate_auth::SharedLimit;
use quorate_metadata::{Command, MetadataImage, QueueUpdateId, RefusedItem};
use quorate_types::{ClusterTime, GroupId, MemberId, NodeId, Offset, Timestamp, TopicPartition};

use crate::chunks::ChunkCache;
use crate::dispatcher::partition::QueuePartition;
use crate::dispatcher::queue::Queue;
use crate::dispatcher::queue::session::Session;
use crate::dispatcher::shared::{QueueConfig, SharedState};
use crate::jobs::{AnswerId, Job, JobResult, Notice};
use crate::logs::{LoadId, LogWatcher};
use crate::share::partition::WorkerSession;
use crate::share::reads::BacklogLimits;

/// The polling interval while the node lacks its lease.
const LEASE_CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// A proposal takes no further updates once it has this size.
const PROPOSAL_BYTES: usize = 512 << 10;

/// The facts about its node on which a dispatcher bases its decisions.
pub struct NodeState {
    /// The monotonic clock, which locks use.
    pub now: Duration,
    /// The cluster time (R15), which delays use.
    pub cluster_time: ClusterTime,
    /// The node's wall clock.
    pub wall: Timestamp,
    /// Whether the node holds its lease. It covers only an image that is read after it (M29).
    pub has_lease: bool,
    /// The node's image.
    pub image: Arc<MetadataImage>,
}

/// Runs the queues in the partitions that one node leads.
///
/// Call [`Self::catch_up`] before each other call, so that no decision is based on a leadership that the node knows to
/// have ended. Afterward, take the notices and the jobs.
pub struct Dispatcher {
    shared: SharedState,
    queues: BTreeMap<GroupId, Queue>,
    layout_version: u64,
    /// The updates of the proposal that is running, if there is one.
    proposed: Vec<(LoadId, QueueUpdateId)>,
}

fn changed_key<K: Clone, V>(item: DiffItem<'_, '_, K, V>) -> K {
    match item {
        DiffItem::Add(key, _)
        | DiffItem::Remove(key, _)
        | DiffItem::Update { new: (key, _), .. } => key.clone(),
    }
}

impl Dispatcher {
    /// Creates a dispatcher without sessions. It shares the cache of `chunks` with those who assemble responses.
    pub fn new(
        me: NodeId,
        logs: Box<dyn LogWatcher>,
        chunks: Arc<Mutex<ChunkCache>>,
        limits: BacklogLimits,
    ) -> Self {
        Self {
            shared: SharedState::new(me, logs, chunks, limits),
            queues: BTreeMap::new(),
            layout_version: 0,
            proposed: Vec::new(),
        }
    }

    /// Takes the time, the lease and the image.
    pub fn catch_up(&mut self, node: NodeState) {
        let has_regained_lease = node.has_lease && !self.shared.has_lease;
        self.shared.has_lease = node.has_lease;
        self.shared.now = node.now;
        self.shared.cluster_time = node.cluster_time;
        self.shared.wall = node.wall;
        self.take_image(node.image);

        if has_regained_lease {
            for id in self.queues.keys().cloned().collect::<Vec<_>>() {
                self.with_queue(&id, Queue::refresh_active);
            }
        }
    }

    /// The current image.
    pub fn image(&self) -> &Arc<MetadataImage> {
        &self.shared.image
    }

    /// A number that increases whenever topics, leaders or permissions may have changed, while any session is open.
    pub fn layout_version(&self) -> u64 {
        self.layout_version
    }

    /// The memory for sessions, in bytes. The dispatcher charges only for the partitions that they fetch from.
    pub fn session_memory(&self) -> &SharedLimit {
        &self.shared.session_memory
    }

    /// Opens a worker's session, which fetches from no partition yet. The member is not checked (Q1).
    pub fn open_session(&mut self, group: &GroupId, member: MemberId) -> WorkerSession {
        let session = WorkerSession(self.shared.next_number());
        self.with_new_queue(group, |queue, shared| {
            queue.open_session(shared, session, member)
        });
        session
    }

    /// Makes requests in a session.
    ///
    /// # Panics
    /// If the session is not open.
    pub fn with_session<T>(
        &mut self,
        group: &GroupId,
        id: WorkerSession,
        access: impl FnOnce(Session<'_>) -> T,
    ) -> T {
        let result = self.with_queue(group, |queue, shared| access(Session { queue, shared, id }));
        result.expect("a queue has state for as long as it has sessions")
    }

    /// Whether a fetch of a worker's newest session might return records now (Q17). `None` if it has no session.
    pub fn has_work_for(&self, group: &GroupId, member: &MemberId) -> Option<bool> {
        self.queues.get(group)?.has_work_for(member)
    }

    /// Gives these workers no records for a short time, because `node` has reserved them, and ends that node's other
    /// reservations (Q14). Returns those that are not available to it yet.
    pub fn on_reservations(
        &mut self,
        group: &GroupId,
        node: NodeId,
        workers: BTreeSet<MemberId>,
    ) -> BTreeSet<MemberId> {
        self.with_new_queue(group, |queue, shared| {
            queue.on_foreign_round(shared, node, workers)
        })
    }

    /// Notes that a transaction has written the dead letters for these offsets. The answer has the update with which it
    /// must commit. Without one, it must be aborted.
    pub fn on_dead_letters_written(
        &mut self,
        load: &LoadId,
        offsets: Vec<Offset>,
    ) -> Option<AnswerId> {
        self.with_partition(load, |partition, shared| {
            partition.on_dead_letters_written(shared, load, offsets)
        })?
    }

    fn with_queue<T>(
        &mut self,
        id: &GroupId,
        access: impl FnOnce(&mut Queue, &mut SharedState) -> T,
    ) -> Option<T> {
        let queue = self.queues.get_mut(id)?;
        // This comes first, because a suspect's lock may end, or a late confirmation arrive, after the last one has run out.
        queue.end_unconfirmed_isolations(&self.shared);
        let result = access(queue, &mut self.shared);
        queue.update_reservations(&mut self.shared);
        if queue.is_unused() {
            self.queues.remove(id);
            self.shared.notices.push(Notice::NewWork(id.clone()));
        }
        Some(result)
    }

    /// Like [`Self::with_queue`], but creates the queue's state if there is none.
    fn with_new_queue<T>(
        &mut self,
        id: &GroupId,
        access: impl FnOnce(&mut Queue, &mut SharedState) -> T,
    ) -> T {
        let shared = &self.shared;
        let new_queue = || Queue::new(shared.me, QueueConfig::new(&shared.image, id));
        self.queues.entry(id.clone()).or_insert_with(new_queue);
        self.with_queue(id, access).expect("the queue has state")
    }

    fn with_partition<T>(
        &mut self,
        load: &LoadId,
        change: impl FnOnce(&mut QueuePartition, &mut SharedState) -> T,
    ) -> Option<T> {
        self.with_queue(&load.group, |queue, shared| {
            queue.change(shared, load.partition, |partition, shared, _| {
                change(partition, shared)
            })
        })?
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
                if old.is_queue != new.is_queue || old.settings != new.settings {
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
            self.on_logs_changed(old.partitions().diff(image.partitions()).map(changed_key));
            for queue in self.queues.values() {
                queue.wake_waiting(&mut self.shared);
            }
        }
    }

    /// Refreshes every queue in these partitions.
    pub fn on_logs_changed(&mut self, ids: impl IntoIterator<Item = TopicPartition>) {
        for id in ids {
            for group in self.shared.queues_of.get(&id).cloned().unwrap_or_default() {
                self.with_queue(&group, |queue, shared| queue.refresh(shared, id));
            }
        }
    }

    /// Does the work whose time has come.
    pub fn run_timers(&mut self) {
        let now = self.shared.now;
        let due = self.shared.timers.iter().take_while(|(at, ..)| *at <= now);
        for (_, group, id) in due.cloned().collect::<Vec<_>>() {
            self.with_queue(&group, |queue, shared| match id {
                Some(id) => queue.refresh(shared, id),
                None => queue.update_reservations(shared),
            });
        }
    }

    /// When [`Self::run_timers`] next has something to do, by the monotonic clock.
    pub fn next_deadline(&self) -> Option<Duration> {
        let timer = self.shared.timers.first().map(|(at, ..)| *at);
        let lease_check =
            (!self.shared.has_lease).then_some(self.shared.now + LEASE_CHECK_INTERVAL);
        timer.into_iter().chain(lease_check).min()
    }

    /// Whether no queue has state on this node. The dispatcher then needs no timers, images or results of jobs.
    pub fn is_idle(&self) -> bool {
        self.queues.is_empty() && self.proposed.is_empty()
    }

    /// Takes the notices in the order of their events.
    pub fn take_notices(&mut self) -> impl Iterator<Item = Notice> {
        self.shared.notices.drain(..)
    }

    /// Whether [`Self::take_jobs`] may return a job.
    pub fn has_jobs(&self) -> bool {
        !self.shared.jobs.is_empty()
            || (self.proposed.is_empty() && !self.shared.updates.is_empty())
    }

    /// Takes the jobs to run. Each partition has at most one of each kind at a time.
    pub fn take_jobs(&mut self) -> Vec<Job> {
        if self.proposed.is_empty() {
            self.propose_updates();
        }
        std::mem::take(&mut self.shared.jobs)
    }

    /// Proposes updates, starting with those that have waited longest (Q2).
    fn propose_updates(&mut self) {
        let mut updates = Vec::new();
        let mut bytes = 0;
        while bytes < PROPOSAL_BYTES
            && let Some((group, id)) = self.shared.updates.pop_front()
        {
            if let Some(queue) = self.queues.get_mut(&group)
                && let Some(partition) = queue.partitions.get_mut(&id)
                && let Some((load, update)) = partition.take_update(&mut self.shared)
            {
                bytes += update.size();
                self.proposed.push((load, update.id));
                updates.push(update);
            }
        }

        if !updates.is_empty() {
            let command = Command::UpdateQueues { updates };
            self.shared.jobs.push(Job::Propose(Box::new(command)));
        }
    }

    fn on_proposal_ended(&mut self, refused: Option<Vec<RefusedItem>>) {
        let is_unknown = refused.is_none();
        let refused = refused.into_iter().flatten();
        let codes: BTreeMap<_, _> = refused.map(|item| (item.group, item.code)).collect();
        for (index, (load, id)) in (0..).zip(std::mem::take(&mut self.proposed)) {
            let refusal = codes.get(&index).copied();
            if is_unknown || refusal.is_some() {
                self.with_partition(&load, |partition, shared| {
                    partition.on_update_failed(shared, &load, id, refusal)
                });
            }
        }
    }

    /// Takes the result of a job.
    pub fn on_job_ended(&mut self, result: JobResult) {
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
                self.with_partition(&load, |partition, shared| {
                    partition.on_dead_letters_ended(shared, &load, result);
                });
            }
            JobResult::Proposed(refused) => self.on_proposal_ended(refused),
            JobResult::Reserved(group, busy) => {
                self.with_queue(&group, |queue, shared| {
                    queue.on_round_ended(shared, busy.as_ref())
                });
            }
        }
    }
}
