//! Simulated consumer groups: the shipped coordinator in every broker's process, and programs with the shipped
//! member and their own clocks. Messages are late, lost, repeated and reordered. Members crash, sleep, leave,
//! come back, and give up revoked partitions slowly. In some runs, the first group has the Kafka consumers of `kafka/`.
//!
//! Only some runs have groups, and members draw from a random generator of their own. So this module
//! changes no run without groups.

mod answers;
mod calls;
mod classic;
mod classic_program;
mod coordinator;
mod delivery;
mod describe;
mod faults;
mod kafka;
pub(crate) mod member;
mod offsets;
mod plan;
mod shell;
mod turns;

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_group::{Completion, RequestId};
use quorate_types::{GroupEpoch, GroupId, MemberId, NodeId, TopicPartition};
use rand::SeedableRng;
use rand::rngs::StdRng;

pub(super) use calls::{Call, CallId, Reply};
pub(super) use describe::{describe_changes, describe_commits, describe_request, partition_names};
pub(super) use kafka::{
    Connection, Consumer, EncodedSubscriptions, HeartbeatResponse, KafkaPlan, ProtocolKind,
};
pub(super) use member::MemberSlot;
pub(super) use plan::GroupsPlan;
pub(super) use shell::{GroupHost, GroupProposal};

use super::invariants::{CommittedOffsets, Deletions, Generations};

/// The number of the only group that may have Kafka consumers.
pub(super) const KAFKA_GROUP: usize = 0;

/// Events of groups. They do not count as steps, so that other faults strike as often as without groups.
pub(super) enum GroupEvent {
    /// A member reads, sends its heartbeat and perhaps commits or leaves.
    MemberTurn {
        seat: usize,
        process_id: u64,
    },
    StartMember {
        seat: usize,
    },
    /// A program has processed its records of a revoked partition.
    RevocationDone {
        seat: usize,
        process_id: u64,
        partition: TopicPartition,
    },
    /// A Kafka consumer has changed to its new assignment.
    Reconciled {
        seat: usize,
        process_id: u64,
    },
    CallArrives {
        call: CallId,
    },
    ReplyArrives {
        call: CallId,
        reply: Box<Reply>,
    },
    /// A coordinator checks its deadlines.
    Tick {
        node: NodeId,
        process_id: u64,
    },
    /// A node proposes the next of its coordinator's changes and commits.
    Propose {
        node: NodeId,
        process_id: u64,
    },
    /// The quorum has told a node its last index, so that the node can serve a fetch of offsets.
    ReadConfirmed {
        node: NodeId,
        process_id: u64,
        call: CallId,
    },
    /// An operator asks for the deletion of a group, `tries` times in all.
    DeleteGroup {
        group: usize,
        tries: u32,
    },
    Fault,
}

/// What the checker of I48 remembers about the group with Kafka consumers.
#[derive(Default)]
pub(super) struct RunningMembers {
    /// The group's last classic generation.
    pub(super) last_generation: GroupEpoch,
    /// The last member that was removed or got a fatal error while its program was running.
    pub(super) last_expelled: Option<MemberId>,
}

/// The state of a run's groups, apart from what their coordinators keep.
pub(super) struct Groups {
    pub(super) rng: StdRng,
    pub(super) plan: GroupsPlan,
    /// Those with members come first.
    pub(super) ids: Vec<GroupId>,
    pub(super) seats: Vec<MemberSlot>,
    pub(super) calls: BTreeMap<CallId, Call>,
    next_call: u64,
    next_request: u64,
    /// Blocked connections: seat, node, and until when.
    cuts: Vec<(usize, NodeId, Duration)>,
    pub(super) offsets: CommittedOffsets,
    pub(super) deletions: Deletions,
    pub(super) generations: Generations,
    /// What leaders of classic groups have assigned, with a part for each member.
    assignments: Vec<Vec<Vec<TopicPartition>>>,
    subscriptions: EncodedSubscriptions,
    last_connection: u64,
    /// The nodes' state of each connection of a Kafka consumer.
    completions: BTreeMap<u64, Completion>,
    pub(super) running: RunningMembers,
    /// The number of changes that were refused, and of proposals whose outcome is unknown.
    failed_proposals: u64,
    /// Whether `kafka/restarts.rs` decides when programs start.
    is_restarting: bool,
}

impl Groups {
    /// The groups of the seed's run; none for most seeds.
    pub(super) fn draw(seed: u64) -> Option<Box<Self>> {
        if !GroupsPlan::has_groups(seed) {
            return None;
        }
        let mut rng = StdRng::seed_from_u64(seed ^ 0x6772_6f75_7073);
        let plan = GroupsPlan::draw(seed, &mut rng);
        let each = (0..plan.groups.len() + plan.short_lived).map(|number| {
            // Other runs have other names, which hash to other coordinators.
            GroupId::new(&format!("group-{number}-{}", seed / 4 % 17)).expect("a good name")
        });
        let ids: Vec<GroupId> = each.collect();
        let has_kafka = plan.groups[KAFKA_GROUP].kafka.is_some();
        let offsets = CommittedOffsets::except(has_kafka.then(|| ids[KAFKA_GROUP].clone()));
        let seats = MemberSlot::all(&plan, &mut rng);
        Some(Box::new(Self {
            rng,
            plan,
            ids,
            seats,
            calls: BTreeMap::new(),
            next_call: 0,
            next_request: 0,
            cuts: Vec::new(),
            offsets,
            deletions: Deletions::default(),
            generations: Generations::default(),
            assignments: Vec::new(),
            subscriptions: EncodedSubscriptions::default(),
            last_connection: 0,
            completions: BTreeMap::new(),
            running: RunningMembers::default(),
            failed_proposals: 0,
            is_restarting: false,
        }))
    }

    /// The seats of a group whose programs run or will start again.
    pub(super) fn running_seats(&self, group: usize) -> impl Iterator<Item = &MemberSlot> {
        let seats = self.seats.iter();
        seats.filter(move |seat| seat.group == group && !seat.has_ended())
    }

    pub(super) fn name_request(&mut self) -> RequestId {
        self.next_request += 1;
        RequestId(self.next_request)
    }
}
