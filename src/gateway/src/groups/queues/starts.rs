//! Looks up and stores where a queue starts, before a worker joins it or subscribes to a new topic (Q15).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use quorate_auth::{Login, Operation, Resource};
use quorate_broker::OffsetPosition;
use quorate_config::QueueStart;
use quorate_group::{Heartbeat, Leave};
use quorate_macros::boxed;
use quorate_metadata::{Command, MetadataImage, PartitionStart, StartQueue, TopicStart};
use quorate_queue::{LookupFailure, StartError, StartPlan, StartStep, partitions_to_start};
use quorate_types::{
    ErrorCode, GroupEpoch, GroupId, Isolation, NodeId, Offset, RequestError, TopicName,
    TopicPartition,
};
use tokio::time::{Instant, sleep, timeout};

use crate::caller::{Caller, Groups};
use crate::calls::{OffsetLookup, PartitionMetadata};

/// How long a lookup is repeated. That is long enough for a failed leader to be replaced.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_millis(50);
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);
/// A proposal takes no further topics once it has this size.
const PROPOSAL_BYTES: usize = 256 << 10;
/// The maximum number of concurrent lookups for one queue.
const MAX_LOOKUPS: usize = 32;
/// The topics of a worker that joins or changes its subscription with this heartbeat.
pub(crate) fn new_topics(
    image: &MetadataImage,
    heartbeat: &Heartbeat,
) -> Option<BTreeSet<TopicName>> {
    let profile = heartbeat.profile.as_ref()?;
    if !profile.is_worker || heartbeat.leave != Leave::None {
        return None;
    }

    let members = image.consumer_members(&heartbeat.group);
    let member = members.and_then(|members| members.members.get(&heartbeat.member));
    let is_new = heartbeat.epoch == GroupEpoch::ZERO
        || member.is_some_and(|member| member.profile.topics != profile.topics);
    is_new.then(|| profile.topics.clone())
}

/// Looks up the starts of one queue.
struct StartFinder {
    node: Caller,
    isolation: Isolation,
    plan: StartPlan,
    /// The leaders that have not responded in time, each with whether that was a search by time. They are not asked again.
    unresponsive: Mutex<BTreeSet<(NodeId, bool)>>,
}

impl StartFinder {
    async fn topic_start(
        &self,
        image: &MetadataImage,
        group: &GroupId,
        name: &TopicName,
    ) -> Result<TopicStart, StartError> {
        let Some(topic) = image.topic_by_name(name) else {
            return Ok(TopicStart::unseen(name.clone()));
        };

        let ids = partitions_to_start(image, group, topic);
        let lookups = stream::iter(ids).map(|id| self.partition_start(image, id));
        Ok(TopicStart {
            name: name.clone(),
            expected: Some((topic.id, topic.partitions)),
            partitions: lookups.buffer_unordered(MAX_LOOKUPS).try_collect().await?,
        })
    }

    async fn partition_start(
        &self,
        image: &MetadataImage,
        id: TopicPartition,
    ) -> Result<PartitionStart, StartError> {
        let mut results = Vec::new();
        loop {
            let time = self.node.gateway.broker().cluster_time();
            match self.plan.next_step(image, id, time, &results)? {
                StartStep::LookUp(position) => results.push(self.look_up(id, position).await),
                StartStep::Done(start) => return Ok(start),
            }
        }
    }

    /// Asks the partition's leader for an offset, and follows it through a failover.
    async fn look_up(
        &self,
        id: TopicPartition,
        position: OffsetPosition,
    ) -> Result<Option<Offset>, LookupFailure> {
        let deadline = Instant::now() + LOOKUP_TIMEOUT;
        loop {
            let image = self.node.metadata();
            let (Some(topic), Some(registration)) =
                (image.topic(id.topic_id), image.partition(&id))
            else {
                return Ok(None);
            };
            let epoch = registration.leader_epoch;
            let Some(leader) = registration.leader else {
                return Err(LookupFailure::NoLeader(epoch));
            };

            let peer = (leader, matches!(position, OffsetPosition::Timestamp(_)));
            if self.unresponsive.lock().contains(&peer) {
                return Err(LookupFailure::Unanswered(epoch));
            }

            let partition = PartitionMetadata {
                id,
                topic: topic.clone(),
                registration: Arc::clone(registration),
            };
            // A leader that has been replaced can only name an offset that is too low.
            let lookup = OffsetLookup {
                position,
                isolation: self.isolation,
                current_epoch: Some(epoch),
                needs_leader_confirmation: false,
            };
            let request = self.node.logs().list_offset(&partition, lookup);
            match timeout(ATTEMPT_TIMEOUT, request).await {
                Ok(Ok(listed)) => return Ok(listed.offset),
                Ok(Err(error)) if error.code == ErrorCode::OffsetNotAvailable => {
                    return Err(LookupFailure::NotAvailable(epoch));
                }
                _ if Instant::now() < deadline => sleep(RETRY_DELAY).await,
                _ => drop(self.unresponsive.lock().insert(peer)),
            }
        }
    }
}

impl<'a> Groups<'a> {
    /// Gives a queue a position in every partition of these topics in which it has none. A worker's heartbeat does that
    /// too, but without `start`, which overrides `share.auto.offset.reset`.
    ///
    /// # Errors
    /// Those of [`Self::authorize`]; `TOPIC_AUTHORIZATION_FAILED`; `GROUP_MAX_SIZE_REACHED`; `COORDINATOR_NOT_AVAILABLE` if
    /// the quorum or a leader does not respond, or if the start needs the time and the clocks disagree.
    #[boxed('a)]
    pub async fn start_queue(
        self,
        group: &GroupId,
        topics: &BTreeSet<TopicName>,
        start: Option<QueueStart>,
    ) -> Result<(), RequestError> {
        self.authorize(Operation::Read, group.as_str()).await?;
        for topic in topics {
            let topic = Resource::topic(topic.as_str());
            self.caller.authorize(Operation::Read, topic).await?;
        }
        self.store_starts(group, topics, start).await
    }

    /// Like [`Self::start_queue`], for a caller that has been authorized. Does nothing if the coordinator is going to refuse
    /// the worker, whose error says why.
    #[boxed('a)]
    pub(crate) async fn store_starts(
        self,
        group: &GroupId,
        topics: &BTreeSet<TopicName>,
        start: Option<QueueStart>,
    ) -> Result<(), RequestError> {
        let gateway = self.gateway;
        let tenant = self.caller.tenant();
        let claim = self.timing().claim_of(&tenant);
        let is_needed = |image: &MetadataImage| {
            let may_join = match image.group(group) {
                Some(group) => group.is_queue || group.members.is_empty(),
                None => image.has_room_for_group(&claim),
            };
            may_join
                && !topics
                    .iter()
                    .all(|name| image.has_queue_started(group, name))
        };
        if !is_needed(&gateway.image()) {
            return Ok(());
        }

        let turns = &gateway.queues().start_turns;
        let _lock = turns.lock_of(group).lock_owned().await;
        if !is_needed(&gateway.image()) {
            return Ok(());
        }
        let _turn = turns.by_tenant.acquire(&tenant, 1).await;

        // With an old image, an existing topic would pass for a new one, and the queue would get all of its records.
        let image = gateway.fresh_image().await;
        let image = image.ok_or_else(|| unavailable("the metadata quorum is not responding"))?;
        let finder = self.start_finder(&image, group, start)?;

        let missing = topics
            .iter()
            .filter(|name| !image.has_queue_started(group, name));
        let mut missing = missing.collect::<Vec<_>>().into_iter().peekable();
        while missing.peek().is_some() {
            let mut command = StartQueue {
                group: group.clone(),
                claim: claim.clone(),
                topics: Vec::new(),
            };
            let mut bytes = 0;
            while bytes < PROPOSAL_BYTES
                && let Some(name) = missing.next()
            {
                let topic = finder.topic_start(&image, group, name).await;
                let topic = topic.map_err(|error| unavailable(&error.to_string()))?;
                bytes += topic.size();
                command.topics.push(topic);
            }

            let commands = vec![Command::StartQueue(command)];
            if let Err(error) = gateway.propose(commands, PROPOSAL_TIMEOUT).await {
                return match error.code {
                    ErrorCode::InconsistentGroupProtocol | ErrorCode::PolicyViolation => Ok(()),
                    ErrorCode::RequestTimedOut => Err(unavailable(&error.message)),
                    _ => Err(error),
                };
            }
        }
        Ok(())
    }

    fn start_finder(
        self,
        image: &MetadataImage,
        group: &GroupId,
        start: Option<QueueStart>,
    ) -> Result<StartFinder, RequestError> {
        let settings = image.group_settings(group);
        let start = start.unwrap_or(settings.queue_start);
        let plan = StartPlan::new(start, self.gateway.broker().cluster_time());
        let plan = plan.map_err(|error| unavailable(&error.to_string()))?;

        Ok(StartFinder {
            node: self.gateway.caller(Login::node()).forwarding(),
            isolation: settings.isolation,
            plan,
            unresponsive: Mutex::default(),
        })
    }
}

fn unavailable(reason: &str) -> RequestError {
    let message = format!("the queue cannot start yet: {reason}");
    RequestError::new(ErrorCode::CoordinatorNotAvailable, message)
}
