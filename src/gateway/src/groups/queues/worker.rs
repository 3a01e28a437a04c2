//! A worker's session at this node, which covers the partitions that the node leads (Q5). Both protocols use it.

mod response;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use quorate_auth::{Operation, QuotaKind, Resource};
use quorate_macros::boxed;
use quorate_metadata::MetadataImage;
use quorate_net::SharedPermit;
use quorate_queue::{
    AcknowledgeType, Acknowledgments, Answer, Delivery, Grant, Session, WorkerSession,
    out_of_memory,
};
use quorate_types::{
    ErrorCode, GroupId, MemberId, Offset, RequestError, TopicName, TopicPartition,
};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use crate::caller::{Caller, Groups};
use crate::calls::TopicKey;
use crate::gateway::Gateway;
use crate::groups::queues::driver::QueueDriver;
use crate::groups::queues::other_leaders::OtherLeaders;

/// The memory that is charged for a session, and for each partition that it names or fetches from.
const SESSION_BYTES: usize = 2 << 10;
const SESSION_PARTITION_BYTES: usize = 128;
/// How long an acknowledgment waits for the image.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest wait of a fetch that has errors to report again, and the pause after a failed response.
const ERROR_WAIT: Duration = Duration::from_millis(100);
/// A session may name this many partitions more than the cluster has, such as those of a topic that was just deleted.
const MAX_UNKNOWN_PARTITIONS: usize = 20_000;
/// The maximum number of partitions with errors in one response. Clients refresh their metadata after any of them.
const MAX_ERRORS: usize = 1_000;
/// How long a fetch waits for the work that this node seems to have before it asks other leaders. Otherwise a worker would
/// leave during a read, or go back and forth between two leaders whose records it cannot get.
const LOCAL_WORK_WAIT: Duration = Duration::from_millis(50);
/// The shortest wait of such a fetch, because a client that asks several leaders at once would otherwise spin.
const MIN_WAIT: Duration = Duration::from_millis(5);
/// A wait that is long enough for the leader to read the records that it has.
pub const SHORT_QUEUE_WAIT: Duration = Duration::from_millis(100);

/// How much a worker fetches, and how long it waits for records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QueueFetch {
    /// The maximum number of records. With 0, the fetch only reports errors.
    pub max_records: usize,
    /// The approximate maximum size of the records, which is reduced to 4 MiB. The first record may be larger.
    pub max_bytes: usize,
    /// How long to wait if there are no records.
    pub max_wait: Duration,
    /// How long to wait for the worker's quota. The fetch then gets no records, and the next one continues the wait (Q16).
    pub max_quota_wait: Duration,
    /// Whether the worker asks one leader at a time. Its wait then ends when another one has records for it (Q17).
    pub asks_one_leader: bool,
}

/// The result of a worker's fetch.
#[derive(Debug, Default)]
pub struct Deliveries {
    /// The partitions with records.
    pub partitions: Vec<Delivery>,
    /// The partitions that the worker has named, but that this node cannot serve.
    pub errors: Vec<(TopicPartition, ErrorCode)>,
    /// The memory for the batches. Hold it until they are dropped.
    pub memory: Option<SharedPermit>,
}

/// The partitions that a worker wants, and the last result of looking them up.
struct WorkerSubscription {
    /// The topics of which it fetches every partition that this node leads.
    topics: BTreeSet<TopicName>,
    /// The partitions that it has named.
    partitions: BTreeSet<TopicPartition>,
    /// The dispatcher's layout version at the last lookup. `None` if the subscription has changed since.
    layout_version: Option<u64>,
    errors: Vec<(TopicPartition, ErrorCode)>,
    memory: SharedPermit,
}

/// A worker's session. Dropping it ends the worker's locks as if it had crashed, unless it has announced its close (Q6).
pub struct Worker {
    gateway: Gateway,
    group: GroupId,
    member: MemberId,
    session: WorkerSession,
    wake: Arc<Notify>,
    subscription: Mutex<WorkerSubscription>,
    other_leaders: tokio::sync::Mutex<OtherLeaders>,
    /// The wait for the worker's quota, which can last for many fetches. Resolves to whether it may get records.
    quota_wait: tokio::sync::Mutex<Option<BoxFuture<'static, bool>>>,
}

/// Gives back the records of a fetch that ends without sending them.
struct FetchGuard<'a>(&'a Worker);

impl Drop for FetchGuard<'_> {
    fn drop(&mut self) {
        self.0.with_session(|session| session.cancel_fetch());
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.gateway.queues().with(|state| {
            state.sessions.remove(&self.session);
            state
                .dispatcher
                .with_session(&self.group, self.session, |session| session.close());
        });
    }
}

impl Groups<'_> {
    /// Opens a worker's session, which fetches from no partition yet. The session gets records only while the group
    /// is a queue, but the member is not checked (Q1).
    ///
    /// # Errors
    /// Those of [`Self::authorize`]; `SHARE_SESSION_LIMIT_REACHED`.
    pub async fn open_worker(
        self,
        group: GroupId,
        member: MemberId,
    ) -> Result<Worker, RequestError> {
        self.authorize(Operation::Read, group.as_str()).await?;

        let tenant = self.caller.tenant();
        let wake = Arc::new(Notify::new());
        let other_leaders = OtherLeaders::new(member.clone());
        let opened = self.gateway.queues().with(|state| {
            let memory = state
                .dispatcher
                .session_memory()
                .try_acquire(&tenant, SESSION_BYTES)?;
            let session = state.dispatcher.open_session(&group, member.clone());
            state.sessions.insert(session, Arc::clone(&wake));
            QueueDriver::start(self.gateway, state);
            Some((session, memory))
        });
        let (session, memory) = opened.ok_or_else(out_of_memory)?;

        Ok(Worker {
            gateway: self.gateway.clone(),
            group,
            member,
            session,
            wake,
            other_leaders: other_leaders.into(),
            quota_wait: tokio::sync::Mutex::default(),
            subscription: Mutex::new(WorkerSubscription {
                topics: BTreeSet::new(),
                partitions: BTreeSet::new(),
                layout_version: None,
                errors: Vec::new(),
                memory,
            }),
        })
    }
}

impl Worker {
    fn with_session<T>(&self, access: impl FnOnce(&mut Session<'_>) -> T) -> T {
        self.gateway.queues().with(|state| {
            let dispatcher = &mut state.dispatcher;
            dispatcher.with_session(&self.group, self.session, |mut session| {
                access(&mut session)
            })
        })
    }

    /// The worker's group.
    pub fn group(&self) -> &GroupId {
        &self.group
    }

    /// How long the worker's locks last.
    pub fn lock_duration(&self) -> Duration {
        self.gateway
            .image()
            .group_settings(&self.group)
            .lock_duration
    }

    /// Fetches from every partition of these topics that this node leads, now or later.
    pub fn subscribe(&self, topics: BTreeSet<TopicName>) {
        let mut subscription = self.subscription.lock();
        subscription.topics = topics;
        subscription.layout_version = None;
    }

    /// Changes the partitions that the worker has named. Its locks in other partitions remain.
    ///
    /// # Errors
    /// `SHARE_SESSION_LIMIT_REACHED`, after which the partitions must be removed or the session dropped.
    pub fn change_partitions(
        &self,
        change: impl FnOnce(&mut BTreeSet<TopicPartition>) -> bool,
    ) -> Result<(), RequestError> {
        let mut subscription = self.subscription.lock();
        if change(&mut subscription.partitions) {
            subscription.layout_version = None;
            let count = subscription.partitions.len();
            if count > self.gateway.image().partitions().len() + MAX_UNKNOWN_PARTITIONS {
                let message = "the session names too many partitions that do not exist";
                return Err(RequestError::new(
                    ErrorCode::ShareSessionLimitReached,
                    message,
                ));
            }
            subscription.charge_for(count)?;
        }
        Ok(())
    }

    /// Whether any record is locked for the worker.
    pub fn has_locks(&self) -> bool {
        self.with_session(|session| session.has_locks())
    }

    /// Looks up and authorizes the worker's partitions, unless nothing has changed. Returns the layout version for which
    /// they are valid, and whether they were looked up.
    async fn place(&self, caller: &Caller) -> Result<(u64, bool), RequestError> {
        caller
            .groups()
            .authorize(Operation::Read, self.group.as_str())
            .await?;
        let queues = self.gateway.queues();
        let (version, image) = queues.with(|state| {
            let dispatcher = &state.dispatcher;
            (dispatcher.layout_version(), Arc::clone(dispatcher.image()))
        });
        let (topics, named) = {
            let subscription = self.subscription.lock();
            if subscription.layout_version == Some(version) {
                return Ok((version, false));
            }
            (subscription.topics.clone(), subscription.partitions.clone())
        };

        let me = Some(self.gateway.me());
        let is_led = |id: &TopicPartition| {
            image
                .partition(id)
                .is_some_and(|partition| partition.leader == me)
        };
        let mut led = BTreeSet::new();
        for name in &topics {
            caller
                .authorize(Operation::Read, Resource::topic(name.as_str()))
                .await?;
            if let Some(topic) = image.topic_by_name(name) {
                led.extend(topic.partition_ids().filter(is_led));
            }
        }

        let mut errors = Vec::new();
        let mut topic_checks = BTreeMap::new();
        for id in &named {
            if let Entry::Vacant(entry) = topic_checks.entry(id.topic_id) {
                let result = check_topic(caller, &image, *id).await;
                entry.insert(result.map_err(|error| error.code));
            }
            match topic_checks[&id.topic_id] {
                Err(code) => errors.push((*id, code)),
                Ok(_) if is_led(id) => drop(led.insert(*id)),
                Ok(count) if id.partition.get() < count => {
                    errors.push((*id, ErrorCode::NotLeaderOrFollower))
                }
                Ok(_) => errors.push((*id, ErrorCode::UnknownTopicOrPartition)),
            }
        }

        let mut subscription = self.subscription.lock();
        subscription.charge_for(named.len().max(led.len()))?;
        let tenant = caller.tenant();
        self.with_session(|session| session.set_partitions(&led, &tenant))?;
        // A denial that the quorum could not confirm must be checked again.
        let is_settled = errors
            .iter()
            .all(|(_, code)| *code != ErrorCode::LeaderNotAvailable);
        subscription.layout_version = is_settled.then_some(version);
        errors.truncate(MAX_ERRORS);
        errors.shrink_to_fit();
        subscription.errors = errors;
        Ok((version, true))
    }

    /// Returns whether the worker's quota allows it to get records within `max_wait`.
    async fn wait_for_quota(&self, caller: &Caller, max_wait: Duration) -> bool {
        let kind = QuotaKind::ConsumerByteRate;
        let mut quota_wait = self.quota_wait.lock().await;
        if caller.quotas().delay(kind).is_zero() {
            *quota_wait = None;
            return true;
        }

        let wait = quota_wait.get_or_insert_with(|| {
            let caller = caller.clone();
            Box::pin(async move { caller.quotas().throttle(kind).await.is_ok() })
        });
        let Ok(is_allowed) = timeout(max_wait, wait).await else {
            return false;
        };
        *quota_wait = None;
        is_allowed
    }

    /// Waits for the worker's quota, and then locks records for it and returns them. Only one fetch may run at a time. If it
    /// is canceled, its records are given back without counting as delivered.
    ///
    /// # Errors
    /// Those of [`Groups::authorize`]; `TOPIC_AUTHORIZATION_FAILED` for a topic in [`Self::subscribe`];
    /// `SHARE_SESSION_LIMIT_REACHED`.
    #[boxed]
    pub async fn fetch(
        &self,
        caller: &Caller,
        mut fetch: QueueFetch,
    ) -> Result<Deliveries, RequestError> {
        let mut deadline = Instant::now() + fetch.max_wait;
        if fetch.max_records > 0 && !self.wait_for_quota(caller, fetch.max_quota_wait).await {
            fetch.max_records = 0;
        }
        // The quota may have used up the wait, but the leader still needs time to read the records.
        deadline = deadline.max(Instant::now() + fetch.max_wait.min(SHORT_QUEUE_WAIT));

        loop {
            let (version, is_new) = self.place(caller).await?;
            let errors = self.subscription.lock().errors.clone();
            if !errors.is_empty() {
                // Report new errors immediately, so that the client finds the new leader. Delay repeated ones, or it would spin.
                let wait = if is_new { Duration::ZERO } else { ERROR_WAIT };
                deadline = deadline.min(Instant::now() + wait);
            }

            let mut deliveries = Deliveries::default();
            if fetch.max_records > 0 {
                let guard = FetchGuard(self);
                let Some(grants) = self.acquire(caller, version, fetch, &mut deadline).await else {
                    continue;
                };
                if !grants.is_empty() {
                    let response = self.deliver(caller, grants, fetch.max_bytes).await;
                    drop(guard);
                    match response {
                        Some(response) => deliveries = response,
                        None => sleep(ERROR_WAIT).await,
                    }
                }
            }

            if !deliveries.partitions.is_empty()
                || fetch.max_records == 0
                || Instant::now() >= deadline
            {
                return Ok(Deliveries {
                    errors,
                    ..deliveries
                });
            }
        }
    }

    /// Waits for records until `deadline`, which is moved up if the worker should go to another leader. Returns `None` if
    /// the partitions must be looked up again.
    async fn acquire(
        &self,
        caller: &Caller,
        layout_version: u64,
        fetch: QueueFetch,
        deadline: &mut Instant,
    ) -> Option<Vec<Grant>> {
        let queues = self.gateway.queues();
        let had_work = fetch.asks_one_leader
            && queues.with(|state| state.dispatcher.has_work_for(&self.group, &self.member))
                == Some(true);
        let mut work_elsewhere = pin!(async {
            if !fetch.asks_one_leader {
                return pending().await;
            }
            sleep(if had_work { LOCAL_WORK_WAIT } else { MIN_WAIT }).await;
            let tenant = caller.tenant();
            let mut leaders = self.other_leaders.lock().await;
            leaders.wait(&self.gateway, &self.group, &tenant).await;
        });

        let mut has_begun = false;
        loop {
            let grants = queues.with(|state| {
                let dispatcher = &mut state.dispatcher;
                if dispatcher.layout_version() != layout_version {
                    return None;
                }
                dispatcher.with_session(&self.group, self.session, |mut session| {
                    if !has_begun {
                        session.begin_fetch(fetch.max_records);
                    }
                    if session.is_fetch_over() {
                        *deadline = Instant::now();
                    }
                    Some(session.grants())
                })
            })?;
            if !grants.is_empty() || Instant::now() >= *deadline {
                return Some(grants);
            }

            has_begun = true;
            tokio::select! {
                biased;
                () = self.wake.notified() => {}
                () = sleep_until(*deadline) => {}
                () = &mut work_elsewhere => *deadline = Instant::now(),
            }
        }
    }

    /// Notes that the session is about to end in an orderly way, so that its records lose no attempt, including those that
    /// it releases from now on (Q6).
    pub fn announce_close(&self) {
        self.with_session(|session| session.announce_close());
    }

    /// Gives back records that were fetched but never sent to the worker. That does not count as a delivery.
    pub fn return_unsent(&self, records: impl IntoIterator<Item = (TopicPartition, Offset)>) {
        let mut by_partition = BTreeMap::<TopicPartition, Vec<Offset>>::new();
        for (partition, offset) in records {
            by_partition.entry(partition).or_default().push(offset);
        }
        self.with_session(|session| {
            for (id, offsets) in by_partition {
                session.return_unsent(id, &offsets);
            }
        });
    }

    /// Applies acknowledgments, and returns a future with the result of each item. A result is `Ok` once the image shows
    /// the outcomes (Q2), or else:
    ///
    /// - `INVALID_RECORD_STATE` or `INVALID_REQUEST` if the item had no effect;
    /// - `NOT_LEADER_OR_FOLLOWER` if the outcome is unknown, or if another node leads the partition;
    /// - an error from looking up or authorizing the group or the topic.
    #[boxed]
    #[expect(
        clippy::async_yields_async,
        reason = "the caller waits for the answers separately"
    )]
    pub async fn acknowledge(
        &self,
        caller: &Caller,
        items: &[Acknowledgments],
    ) -> BoxFuture<'static, Vec<Result<(), RequestError>>> {
        let group_check = caller
            .groups()
            .authorize(Operation::Read, self.group.as_str())
            .await;
        let image = self.gateway.image();

        let mut topic_checks = BTreeMap::new();
        let mut checked = Vec::with_capacity(items.len());
        for item in items {
            let id = item.partition;
            if let Entry::Vacant(entry) = topic_checks.entry(id.topic_id) {
                let result = match group_check.clone() {
                    Ok(()) => check_topic(caller, &image, id).await,
                    Err(error) => Err(error),
                };
                entry.insert(result);
            }
            checked.push(topic_checks[&id.topic_id].clone().map(|_| item));
        }

        let (pending, answers) = self.gateway.queues().with(|state| {
            let acknowledge = |mut session: Session<'_>| session.acknowledge(checked);
            let pending = state
                .dispatcher
                .with_session(&self.group, self.session, acknowledge);
            let ids = pending.results.iter().flatten();
            let answers: Vec<_> = ids.map(|id| (*id, state.wait_for(Some(*id)))).collect();
            (pending, answers)
        });
        let results = items.iter().zip(&pending.results);
        count_outcomes(results.filter_map(|(item, result)| result.is_ok().then_some(item)));

        let results: BoxFuture<'static, _> = Box::pin(async move {
            let deadline = Instant::now() + ANSWER_TIMEOUT;
            let mut stored = BTreeSet::new();
            for (id, answer) in answers {
                if let Ok(Ok(Answer::Stored)) = timeout_at(deadline, answer).await {
                    stored.insert(id);
                }
            }
            pending.finish(&stored)
        });
        results
    }
}

impl WorkerSubscription {
    fn charge_for(&mut self, partitions: usize) -> Result<(), RequestError> {
        let bytes = SESSION_BYTES + partitions * SESSION_PARTITION_BYTES;
        self.memory.shrink_to(bytes);
        let missing = bytes - self.memory.units();
        if self.memory.try_grow(missing) {
            Ok(())
        } else {
            Err(out_of_memory())
        }
    }
}

/// Checks that the caller may read a partition's topic, and returns its number of partitions.
async fn check_topic(
    caller: &Caller,
    image: &MetadataImage,
    id: TopicPartition,
) -> Result<u32, RequestError> {
    // Clients retry this error, so it needs no confirmation.
    let Some(topic) = image.topic(id.topic_id) else {
        return Err(RequestError::new(
            ErrorCode::UnknownTopicId,
            "there is no such topic",
        ));
    };
    let topics = caller.topics().for_operation(Operation::Read);
    topics.find(TopicKey::Id(id.topic_id)).await?;
    Ok(topic.partitions)
}

fn count_outcomes<'a>(items: impl Iterator<Item = &'a Acknowledgments>) {
    let mut counts = [
        ("accepted", 0),
        ("released", 0),
        ("rejected", 0),
        ("renewed", 0),
    ];
    for (range, kind) in items.flat_map(|item| &item.ranges) {
        let index = match kind {
            AcknowledgeType::Accept => 0,
            AcknowledgeType::Release(_) => 1,
            AcknowledgeType::Reject => 2,
            AcknowledgeType::Renew => 3,
        };
        counts[index].1 += range.end.since(range.start);
    }
    for (outcome, count) in counts.into_iter().filter(|(_, count)| *count > 0) {
        metrics::counter!("quorate_queue_outcomes_total", "outcome" => outcome).increment(count);
    }
}
