//! A member's program, which runs the shipped [`Member`] unless it is a Kafka consumer.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_group::{Answer, Member, OffsetAndEpoch, PartitionState};
use quorate_metadata::{MemberProfile, MemberProtocol};
use quorate_types::{
    Assignor, GroupEpoch, InstanceId, MemberId, NodeId, Offset, TopicName, TopicPartition,
};
use rand::Rng;
use rand::rngs::StdRng;

use super::classic_program::ClassicProgram;
use super::plan::{GroupPlan, GroupsPlan};
use super::{Consumer, KafkaPlan, ProtocolKind};
use crate::environment::clock::{NodeClock, ms};

/// A place in a group that one program after another takes, like the slot of a worker process.
pub(crate) struct MemberSlot {
    pub(crate) group: usize,
    number: usize,
    pub(super) profile: MemberProfile,
    pub(crate) clock: NodeClock,
    /// The coordinator may hold a heartbeat until the assignment changes, and the program shows no sign of life, so
    /// that heartbeats report its records as in use.
    pub(super) long_polls: bool,
    /// Number of programs started so far.
    pub(super) process_id: u64,
    pub(crate) up: bool,
    /// No program starts in this seat again.
    pub(super) ended: bool,
    pub(super) paused_until: Duration,
    /// When the last event that a sleep deferred is due. Ending the sleep early does not advance that event.
    pub(super) deferred_until: Duration,
    joins: u64,
    pub(crate) core: Member<TopicPartition>,
    /// How far this program has read, also in partitions that it has given up.
    read: BTreeMap<TopicPartition, u64>,
    pub(super) to: NodeId,
    pub(super) unanswered: u32,
    /// The latest fetch of offsets.
    pub(super) fetching: Option<super::CallId>,
    /// Set if the group is a classic one.
    pub(super) classic: Option<ClassicProgram>,
    /// When the gRPC member sent the last heartbeat that succeeded, by its own clock.
    pub(super) confirmed_at: Duration,
    /// Set if the program is a Kafka consumer. `core` is then unused.
    pub(crate) kafka: Option<Box<Consumer>>,
    /// The member ID of the previous program, if that was a Kafka consumer.
    pub(crate) previous_consumer: Option<MemberId>,
    /// The numbers of the newest program and connection from which a request has arrived.
    pub(super) newest_sender: (u64, u64),
    /// Whether a request has ever arrived after one from a newer program or connection.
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
        let is_static = rng.random_bool(plan.statics);
        let name = is_static.then(|| format!("i{number}"));
        let instance = name.map(|text| InstanceId::new(&text).expect("a good name"));
        let began = ms(rng.random_range(1_000..100_000));
        let clock = NodeClock::new(rng.random_range(-drift..=drift), began);
        let profile = MemberProfile {
            instance,
            client_id: String::new(),
            client_host: String::new(),
            topics: BTreeSet::new(),
            session_timeout_ms: plan.session.as_millis() as u32,
            rebalance_timeout_ms: plan.rebalance.as_millis() as u32,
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
            up: false,
            ended: false,
            paused_until: Duration::ZERO,
            deferred_until: Duration::ZERO,
            joins: 0,
            core: Member::new(
                MemberId::new("nobody").expect("a good name"),
                true,
                Duration::ZERO,
            ),
            read: BTreeMap::new(),
            to: NodeId::new(1),
            unanswered: 0,
            fetching: None,
            classic: plan.is_classic.then(ClassicProgram::default),
            confirmed_at: Duration::ZERO,
            kafka: None,
            previous_consumer: None,
            newest_sender: (0, 0),
            has_late_request: false,
        }
    }

    /// Starts a program, which knows nothing of the one before it.
    pub(super) fn start(&mut self, topics: BTreeSet<TopicName>) {
        self.process_id += 1;
        self.up = true;
        self.paused_until = Duration::ZERO;
        self.deferred_until = Duration::ZERO;
        self.profile.topics = topics;
        self.core = Member::new(self.core.id().clone(), true, Duration::ZERO);
        self.join_as_new_member();
    }

    /// Chooses the protocol of a program that has just started in a group with Kafka consumers.
    pub(super) fn use_protocol(&mut self, kind: ProtocolKind, plan: &KafkaPlan, rng: &mut StdRng) {
        self.previous_consumer = self.kafka.take().and_then(|it| it.membership.id);
        self.kafka = Consumer::new(kind, self.core.id().clone(), plan, rng).map(Box::new);
    }

    /// The member ID. Until the coordinator has named a classic member, this is an ID that no member has.
    pub(crate) fn id(&self) -> &MemberId {
        let id = self.kafka.as_ref().and_then(|it| it.membership.id.as_ref());
        id.unwrap_or(self.core.id())
    }

    /// Joins under a new member id, without partitions.
    pub(super) fn join_as_new_member(&mut self) {
        self.joins += 1;
        let name = format!("g{}-m{}-{}", self.group, self.number, self.joins);
        self.core
            .join_again(MemberId::new(&name).expect("a good name"));
        self.read.clear();
        if let Some(program) = &mut self.classic {
            *program = ClassicProgram::default();
        }
    }

    /// Joins a generation of a classic group and takes what it got there, for as long as the generation lasts.
    pub(super) fn enter(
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

    /// Whether the member may read its partitions: the program runs, perhaps sleeping, and was answered in
    /// time.
    pub(crate) fn in_session(&self, world: Duration) -> bool {
        self.up && self.core.is_in_session(self.clock.now(world))
    }

    /// The partitions that the member owns at the simulated time `world`.
    pub(crate) fn owned_partitions(&self, world: Duration) -> impl Iterator<Item = TopicPartition> {
        let holds = self.in_session(world);
        let consumers = self.kafka.iter().filter(|_| self.up);
        let reading = consumers.flat_map(|consumer| &consumer.membership.reading);
        self.core
            .owned()
            .filter(move |_| holds)
            .chain(reading)
            .copied()
    }

    /// The partitions that no other member may own at the simulated time `world` (I47).
    pub(crate) fn exclusive_partitions(&self, world: Duration) -> Vec<TopicPartition> {
        match &self.kafka {
            Some(consumer) if self.up => consumer.membership.exclusive_partitions().collect(),
            _ => self.owned_partitions(world).collect(),
        }
    }

    /// Whether a member of a classic group knows what it got in this generation.
    pub(crate) fn is_assigned_in(&self, generation: GroupEpoch) -> bool {
        if let Some(consumer) = &self.kafka {
            return consumer.membership.epoch == generation && consumer.is_idle();
        }
        let program = self.classic.as_ref();
        self.core.epoch() == generation && program.is_some_and(|running| running.has_assignment)
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.ended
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

    /// Starts to read at the committed offset, but never before what this program has read.
    pub(super) fn begin_at(&mut self, partition: &TopicPartition, committed: u64) {
        let mut starting = self.core.in_state(PartitionState::Starting);
        let found = starting.find(|(place, _)| *place == partition);
        if let Some(id) = found.map(|(_, id)| id) {
            let read = self.read.entry(*partition).or_default();
            *read = committed.max(*read);
            let (start, is_committed) = (before(*read), *read == committed);
            drop(starting);
            self.core.on_started(partition, id, start, is_committed);
        }
    }

    /// The program has processed the records that it got before, and gets more.
    pub(super) fn poll(&mut self, rng: &mut StdRng) {
        let reading = self.core.in_state(PartitionState::Reading);
        for partition in reading.map(|(place, _)| *place).collect::<Vec<_>>() {
            self.process(&partition);
            let read = self.read.entry(partition).or_default();
            *read += rng.random_range(0..3);
            self.core.on_returned(&partition, before(*read));
        }
    }

    /// The program has processed all records that it got of a partition.
    pub(super) fn process(&mut self, partition: &TopicPartition) {
        let read = self.read.get(partition).copied().unwrap_or_default();
        self.core.on_processed(partition, before(read));
    }
}

/// The position before the record at this offset.
fn before(offset: u64) -> OffsetAndEpoch {
    (Offset::new(offset), None)
}

/// A subscription to a topic that does not exist, with which a member gets no partitions.
pub(super) fn missing_topic() -> BTreeSet<TopicName> {
    [TopicName::new("missing").expect("a good name")].into()
}
