//! The client processes that act as group members. Each runs the production [`Member`], unless it is a Kafka consumer.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_group::{Answer, Member, OffsetAndEpoch, PartitionState};
use quorate_metadata::{MemberProfile, MemberProtocol};
use quorate_types::{
    Assignor, GroupEpoch, InstanceId, MemberId, NodeId, Offset, TopicName, TopicPartition,
};
use rand::RngExt;
use rand::rngs::StdRng;

use super::classic_client::ClassicClient;
use super::plan::{GroupPlan, GroupsPlan};
use super::{Consumer, KafkaPlan, ProtocolKind};
use crate::environment::clock::{NodeClock, ms};

/// A position in a group that one client process after another occupies, as a supervisor restarts an application.
pub(crate) struct MemberSlot {
    pub(crate) group: usize,
    number: usize,
    pub(super) profile: MemberProfile,
    pub(crate) clock: NodeClock,
    /// Whether the coordinator may hold a heartbeat until the assignment changes. The client then gives no other sign
    /// of life, so its heartbeats report its records as in use.
    pub(super) long_polls: bool,
    /// The ID of the latest client process. Each slot numbers its processes from 1.
    pub(super) process_id: u64,
    pub(crate) is_running: bool,
    /// Whether the client has stopped permanently.
    pub(super) has_ended: bool,
    pub(super) paused_until: Duration,
    /// When the last event that a pause has deferred is due. Ending the pause early does not advance that event.
    pub(super) deferred_until: Duration,
    join_count: u64,
    pub(crate) core: Member<TopicPartition>,
    /// How far this client has read in each partition, including those that it has released.
    read_offsets: BTreeMap<TopicPartition, u64>,
    /// The node that the member believes to be its coordinator.
    pub(super) coordinator: NodeId,
    pub(super) unanswered_heartbeats: u32,
    /// The latest fetch of offsets.
    pub(super) pending_fetch: Option<super::CallId>,
    /// Set if the group is a classic one.
    pub(super) classic: Option<ClassicClient>,
    /// When the gRPC member sent the last heartbeat that succeeded, by its own clock.
    pub(super) confirmed_at: Duration,
    /// Set if the client is a Kafka consumer. `core` is then unused.
    pub(crate) kafka: Option<Box<Consumer>>,
    /// The member ID of the previous client, if that was a Kafka consumer.
    pub(crate) previous_consumer: Option<MemberId>,
    /// The numbers of the newest client and connection from which a request has arrived.
    pub(super) newest_sender: (u64, u64),
    /// Whether a request has ever arrived after one from a newer client or connection.
    pub(crate) has_late_request: bool,
}

impl MemberSlot {
    pub(super) fn all(plan: &GroupsPlan, rng: &mut StdRng) -> Vec<Self> {
        let groups = plan.groups.iter().enumerate();
        groups
            .flat_map(|(group, group_plan)| {
                (0..group_plan.members).map(move |number| (group, group_plan, number))
            })
            .map(|(group, group_plan, number)| {
                Self::new(group, group_plan, number, plan.drift, rng)
            })
            .collect()
    }

    fn new(group: usize, plan: &GroupPlan, number: usize, drift: i64, rng: &mut StdRng) -> Self {
        let is_static = rng.random_bool(plan.static_rate);
        let name = is_static.then(|| format!("i{number}"));
        let instance = name.map(|text| InstanceId::new(&text).expect("the name is valid"));
        let start = ms(rng.random_range(1_000..100_000));
        let clock = NodeClock::new(rng.random_range(-drift..=drift), start);
        let profile = MemberProfile {
            instance,
            client_id: String::new(),
            client_host: String::new(),
            topics: BTreeSet::new(),
            session_timeout_ms: plan.session_timeout.as_millis() as u32,
            rebalance_timeout_ms: plan.rebalance_timeout.as_millis() as u32,
            assignor: plan.assignor,
            protocol: MemberProtocol::Grpc,
            pattern: None,
            is_away: false,
            is_worker: false,
            assignment_checksum: None,
        };
        Self {
            group,
            number,
            profile,
            clock,
            long_polls: rng.random_bool(0.5),
            process_id: 0,
            is_running: false,
            has_ended: false,
            paused_until: Duration::ZERO,
            deferred_until: Duration::ZERO,
            join_count: 0,
            core: Member::new(
                MemberId::new("nobody").expect("the name is valid"),
                true,
                Duration::ZERO,
            ),
            read_offsets: BTreeMap::new(),
            coordinator: NodeId::new(1),
            unanswered_heartbeats: 0,
            pending_fetch: None,
            classic: plan.is_classic.then(ClassicClient::default),
            confirmed_at: Duration::ZERO,
            kafka: None,
            previous_consumer: None,
            newest_sender: (0, 0),
            has_late_request: false,
        }
    }

    /// Starts a client process, which knows nothing of its predecessor.
    pub(super) fn start(&mut self, topics: BTreeSet<TopicName>) {
        self.process_id += 1;
        self.is_running = true;
        self.paused_until = Duration::ZERO;
        self.deferred_until = Duration::ZERO;
        self.profile.topics = topics;
        self.core = Member::new(self.core.id().clone(), true, Duration::ZERO);
        self.join_as_new_member();
    }

    /// Chooses the protocol of a client that has just started in a group with Kafka consumers.
    pub(super) fn use_protocol(&mut self, kind: ProtocolKind, plan: &KafkaPlan, rng: &mut StdRng) {
        self.previous_consumer = self
            .kafka
            .take()
            .and_then(|consumer| consumer.membership.id);
        self.kafka = Consumer::new(kind, self.core.id().clone(), plan, rng).map(Box::new);
    }

    /// The member ID. Until the coordinator has named a classic member, this is an ID that no member has.
    pub(crate) fn id(&self) -> &MemberId {
        let id = self
            .kafka
            .as_ref()
            .and_then(|consumer| consumer.membership.id.as_ref());
        id.unwrap_or(self.core.id())
    }

    /// Joins under a new member ID, without partitions.
    pub(super) fn join_as_new_member(&mut self) {
        self.join_count += 1;
        let name = format!("g{}-m{}-{}", self.group, self.number, self.join_count);
        self.core
            .join_again(MemberId::new(&name).expect("the name is valid"));
        self.read_offsets.clear();
        if let Some(client) = &mut self.classic {
            *client = ClassicClient::default();
        }
    }

    /// Enters a generation of a classic group, and owns the assigned partitions for as long as the generation lasts.
    pub(super) fn enter_generation(
        &mut self,
        id: MemberId,
        generation: GroupEpoch,
        assigned: Vec<TopicPartition>,
    ) {
        self.core.join_again(id);
        let answer = Answer {
            epoch: generation,
            assigned,
            heartbeat_interval: Duration::ZERO,
            session_timeout: Duration::from_secs(1 << 30),
        };
        let incarnation = self.core.incarnation();
        self.core.on_answer(incarnation, Duration::ZERO, answer);
        self.core.take_assigned();
    }

    pub(super) fn is_static(&self) -> bool {
        self.profile.instance.is_some()
    }

    /// Whether the member may read its partitions, because its client is running or paused and its session has not
    /// expired.
    pub(crate) fn in_session(&self, simulated_time: Duration) -> bool {
        self.is_running && self.core.is_in_session(self.clock.now(simulated_time))
    }

    /// The partitions that the member owns at a simulated time.
    pub(crate) fn owned_partitions(
        &self,
        simulated_time: Duration,
    ) -> impl Iterator<Item = TopicPartition> {
        let is_in_session = self.in_session(simulated_time);
        let consumer = if self.is_running {
            self.kafka.as_ref()
        } else {
            None
        };
        let reading = consumer
            .into_iter()
            .flat_map(|consumer| &consumer.membership.reading);
        let owned = is_in_session.then(|| self.core.owned());
        owned.into_iter().flatten().chain(reading).copied()
    }

    /// The partitions that no other member may own at a simulated time (I47).
    pub(crate) fn exclusive_partitions(&self, simulated_time: Duration) -> Vec<TopicPartition> {
        match &self.kafka {
            Some(consumer) if self.is_running => {
                consumer.membership.exclusive_partitions().collect()
            }
            _ => self.owned_partitions(simulated_time).collect(),
        }
    }

    /// Whether a member of a classic group knows its assignment in this generation.
    pub(crate) fn is_assigned_in(&self, generation: GroupEpoch) -> bool {
        if let Some(consumer) = &self.kafka {
            return consumer.membership.epoch == generation && consumer.is_idle();
        }
        let client = self.classic.as_ref();
        self.core.epoch() == generation && client.is_some_and(|client| client.has_assignment)
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.has_ended
    }

    pub(crate) fn assignor(&self) -> Assignor {
        self.profile.assignor
    }

    pub(crate) fn topics(&self) -> &BTreeSet<TopicName> {
        &self.profile.topics
    }

    /// Whether a revocation or a fetch of committed offsets is pending.
    pub(crate) fn is_busy(&self) -> bool {
        if let Some(consumer) = &self.kafka {
            return !consumer.is_idle();
        }
        let mut owned = self.core.owned();
        owned.any(|partition| !self.core.may_read(partition))
    }

    /// Starts to read at the committed offset, but never before what this client has read.
    pub(super) fn begin_at(&mut self, partition: &TopicPartition, committed: u64) {
        let mut starting = self.core.in_state(PartitionState::Starting);
        let entry = starting.find(|(id, _)| *id == partition);
        if let Some(assignment_id) = entry.map(|(_, assignment_id)| assignment_id) {
            let read = self.read_offsets.entry(*partition).or_default();
            *read = committed.max(*read);
            let start = position_before(*read);
            let is_committed = *read == committed;
            drop(starting);
            self.core
                .on_started(partition, assignment_id, start, is_committed);
        }
    }

    /// Marks the records of the previous poll as processed, and reads more.
    pub(super) fn poll(&mut self, rng: &mut StdRng) {
        let reading = self.core.in_state(PartitionState::Reading);
        for partition in reading.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.process(&partition);
            let read = self.read_offsets.entry(partition).or_default();
            *read += rng.random_range(0..3);
            self.core.on_returned(&partition, position_before(*read));
        }
    }

    /// Marks all records that the client has read from a partition as processed.
    pub(super) fn process(&mut self, partition: &TopicPartition) {
        let read = self
            .read_offsets
            .get(partition)
            .copied()
            .unwrap_or_default();
        self.core.on_processed(partition, position_before(read));
    }
}

/// The position before the record at this offset.
fn position_before(offset: u64) -> OffsetAndEpoch {
    (Offset::new(offset), None)
}

/// A subscription to a topic that does not exist, with which a member gets no partitions.
pub(super) fn missing_topic() -> BTreeSet<TopicName> {
    [TopicName::new("missing").expect("the name is valid")].into()
}
