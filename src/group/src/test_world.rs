//! One or two coordinators over one image, and the client side of their members.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quorate_metadata::{
    Command, CreateTopic, Envelope, LogId, MemberProfile, MemberProtocol, MetadataImage, Origin,
    Outcome, RegisterBroker, Tenant,
};
use quorate_types::{
    Assignor, DirectoryId, Endpoint, GroupEpoch, GroupId, Incarnation, MemberId, NodeId, Term,
    Timestamp, TopicId, TopicName, TopicPartition,
};

use crate::{
    Action, Answer, ClassicAnswer, Context, Coordinator, GroupError, GroupTiming, Heartbeat, Leave,
    ProposalId, ProposalResult, RequestId,
};

pub(crate) const TOPIC: TopicId = TopicId::from_bytes([1; 16]);
pub(crate) const SESSION: Duration = Duration::from_secs(10);

pub(crate) fn group() -> GroupId {
    GroupId::new("g").unwrap()
}

pub(crate) fn member(name: &str) -> MemberId {
    MemberId::new(name).unwrap()
}

pub(crate) fn profile() -> MemberProfile {
    MemberProfile {
        instance: None,
        client_id: String::new(),
        client_host: String::new(),
        topics: [TopicName::new("t").unwrap()].into(),
        session_timeout_ms: SESSION.as_millis() as u32,
        rebalance_timeout_ms: 20_000,
        assignor: Assignor::Uniform,
        protocol: MemberProtocol::Grpc,
        pattern: None,
        is_away: false,
        is_worker: false,
        assignment_checksum: None,
    }
}

/// The client side of a member.
#[derive(Default)]
pub(crate) struct Client {
    pub(crate) epoch: GroupEpoch,
    pub(crate) owned: BTreeSet<TopicPartition>,
    /// Does not revoke partitions.
    pub(crate) keeps_partitions: bool,
    /// Revokes all partitions but these, and reports them as in use.
    pub(crate) in_use: BTreeSet<TopicPartition>,
}

pub(crate) struct World {
    pub(crate) image: Arc<MetadataImage>,
    /// Size in bytes of the largest entry so far.
    pub(crate) largest_entry: usize,
    pub(crate) now: Duration,
    pub(crate) contact: Duration,
    pub(crate) coordinators: BTreeMap<NodeId, Coordinator>,
    /// While set, proposals are held back here, with the proposing node.
    pub(crate) held_proposals: Option<Vec<(NodeId, Action)>>,
    pub(crate) answers: BTreeMap<RequestId, Result<Answer, GroupError>>,
    pub(crate) classic_answers: BTreeMap<RequestId, Result<ClassicAnswer, GroupError>>,
    pub(crate) requests: u64,
    pub(crate) clients: BTreeMap<MemberId, Client>,
}

impl World {
    pub(crate) fn new(partitions: u32, timing: GroupTiming) -> Self {
        let now = Duration::from_secs(100);
        let coordinator = |id| {
            let node = NodeId::new(id);
            (node, Coordinator::new(node, timing, now))
        };
        let mut world = Self {
            image: Arc::new(MetadataImage::new()),
            largest_entry: 0,
            now,
            contact: now,
            coordinators: (1..=2).map(coordinator).collect(),
            held_proposals: None,
            answers: BTreeMap::new(),
            classic_answers: BTreeMap::new(),
            requests: 0,
            clients: BTreeMap::new(),
        };
        for id in 1..=2 {
            world.start_broker(id, 1);
        }
        world.create("t", TOPIC, partitions);
        world
    }

    pub(crate) fn create(&mut self, name: &str, topic_id: TopicId, partitions: u32) {
        self.apply(Command::CreateTopic(CreateTopic {
            name: TopicName::new(name).unwrap(),
            topic_id,
            partitions,
            replication_factor: 1,
            seed: 0,
            config: BTreeMap::new(),
            assignment: Vec::new(),
            tenant: Tenant::Privileged,
        }));
    }

    pub(crate) fn start_broker(&mut self, id: u32, start: u64) {
        let endpoint = Endpoint {
            host: "h".into(),
            port: 1,
        };
        let registered = self.apply(Command::RegisterBroker(RegisterBroker::new(
            NodeId::new(id),
            DirectoryId::from_bytes([id as u8; 16]),
            Incarnation { start, random: 1 },
            endpoint,
        )));
        let Outcome::Registered { epoch } = registered else {
            panic!("{registered:?}")
        };
        self.apply(Command::UnfenceBroker {
            node: NodeId::new(id),
            epoch,
        });
    }

    pub(crate) fn fence_coordinator(&mut self) -> NodeId {
        let node = self.image.coordinator(&group()).coordinator.unwrap();
        let epoch = self.image.broker(node).unwrap().epoch;
        self.apply(Command::FenceBroker {
            node,
            epoch,
            cause: "test".into(),
        });
        node
    }

    pub(crate) fn apply(&mut self, command: Command) -> Outcome {
        let index = self.image.applied().index.next();
        let envelope = Envelope {
            origin: Origin {
                node: NodeId::new(9),
                directory: DirectoryId::from_bytes([9; 16]),
                incarnation: Incarnation {
                    start: 1,
                    random: 1,
                },
            },
            sequence: index.get(),
            required_term: None,
            time: Timestamp::from_millis(self.now.as_millis() as i64),
            commands: vec![command],
        };
        self.largest_entry = self.largest_entry.max(envelope.encode().len());
        let term = Term::new(1);
        let mut image = MetadataImage::clone(&self.image);
        let outcome = image
            .apply(&envelope, LogId { term, index })
            .outcomes
            .remove(0);
        self.image = Arc::new(image);
        self.check_owners();
        for node in self.coordinators.keys().copied().collect::<Vec<_>>() {
            self.with(node, |coordinator, cx, out| coordinator.take_image(cx, out));
        }
        outcome
    }

    /// No two clients own the same partition.
    fn check_owners(&self) {
        let mut seen = BTreeSet::new();
        for client in self.clients.values() {
            for partition in &client.owned {
                assert!(seen.insert(*partition), "{partition} has two owners");
            }
        }
    }

    pub(crate) fn with(
        &mut self,
        node: NodeId,
        act: impl FnOnce(&mut Coordinator, &Context<'_>, &mut Vec<Action>),
    ) {
        let image = Arc::clone(&self.image);
        let cx = Context {
            now: self.now,
            controller_contact: self.contact,
            image: &image,
        };
        let mut out = Vec::new();
        act(self.coordinators.get_mut(&node).unwrap(), &cx, &mut out);
        for action in out {
            self.carry_out(node, action);
        }
    }

    pub(crate) fn carry_out(&mut self, node: NodeId, action: Action) {
        match action {
            Action::Answer { request, result } => {
                assert!(self.answers.insert(request, result).is_none(), "once");
            }
            Action::AnswerClassic { request, result } => {
                let former = self.classic_answers.insert(request, result);
                assert!(former.is_none(), "once");
            }
            Action::Propose { id, change } => {
                if let Some(held) = &mut self.held_proposals {
                    held.push((node, Action::Propose { id, change }));
                    return;
                }
                let changes = vec![change];
                let outcome = self.apply(Command::AlterGroups { changes });
                self.report_outcome(node, id, outcome);
            }
        }
    }

    /// Carries out the proposals that were held back, and stops holding back new ones.
    pub(crate) fn release_proposals(&mut self) {
        for (node, action) in self.held_proposals.take().unwrap() {
            self.carry_out(node, action);
        }
    }

    fn report_outcome(&mut self, node: NodeId, id: ProposalId, outcome: Outcome) {
        let Outcome::ItemResults { refused } = outcome else {
            panic!("{outcome:?}")
        };
        let result = match refused.first() {
            Some(item) => ProposalResult::Refused(item.code),
            None => ProposalResult::Applied,
        };
        self.with(node, |coordinator, cx, out| {
            coordinator.on_proposal_result(cx, id, result, out);
        });
    }

    pub(crate) fn coordinator(&self) -> NodeId {
        self.image.coordinator(&group()).coordinator.unwrap()
    }

    pub(crate) fn send(&mut self, beat: Heartbeat) -> RequestId {
        self.send_to(self.coordinator(), beat)
    }

    pub(crate) fn send_to(&mut self, node: NodeId, beat: Heartbeat) -> RequestId {
        self.requests += 1;
        let request = RequestId(self.requests);
        self.with(node, |coordinator, cx, out| {
            coordinator.heartbeat(cx, request, beat, out);
        });
        request
    }

    pub(crate) fn beat_of(&self, name: &str) -> Heartbeat {
        let client = self.clients.get(&member(name));
        Heartbeat {
            group: group(),
            member: member(name),
            epoch: client.map(|client| client.epoch).unwrap_or_default(),
            owned: client
                .map(|client| client.owned.clone())
                .unwrap_or_default(),
            in_use: client
                .map(|client| client.in_use.clone())
                .unwrap_or_default(),
            profile: Some(profile()),
            leave: Leave::None,
            wait: Duration::ZERO,
            tenant: Tenant::Privileged,
        }
    }

    /// Sends one heartbeat and lets the client follow the answer.
    pub(crate) fn beat(&mut self, name: &str) -> Result<Answer, GroupError> {
        let request = self.send(self.beat_of(name));
        let result = self.answers.remove(&request).expect("answered at once");
        match &result {
            Ok(answer) => {
                let client = self.clients.entry(member(name)).or_default();
                client.epoch = answer.epoch;
                let assigned = answer.assigned.iter().copied();
                if client.keeps_partitions {
                    client.owned.extend(assigned);
                } else {
                    let busy = client.owned.intersection(&client.in_use).copied();
                    client.owned = busy.chain(assigned).collect();
                }
            }
            Err(_) => {
                self.clients.remove(&member(name));
            }
        }
        self.check_owners();
        result
    }

    pub(crate) fn settle(&mut self, names: &[&str]) {
        for _ in 0..6 {
            self.pass(Duration::from_millis(100));
            for name in names {
                self.beat(name).unwrap();
            }
        }
    }

    pub(crate) fn pass(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.now += Duration::from_millis(50).min(end - self.now);
            self.contact = self.now;
            for node in self.coordinators.keys().copied().collect::<Vec<_>>() {
                self.with(node, |coordinator, cx, out| coordinator.tick(cx, out));
            }
        }
    }

    pub(crate) fn owned(&self, names: &[&str]) -> Vec<usize> {
        let owned = |name: &&str| self.clients[&member(name)].owned.len();
        names.iter().map(owned).collect()
    }

    pub(crate) fn members(&self) -> usize {
        self.image
            .group(&group())
            .map_or(0, |group| group.members.len())
    }
}
