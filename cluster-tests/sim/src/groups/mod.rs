//! Simulated consumer groups.
//!
//! Every broker runs the production coordinator, and every client runs the production member with a clock of its own.
//! Messages are delayed, lost, duplicated and reordered. Members crash, pause, leave, rejoin, and are slow to release
//! revoked partitions. In some runs, the first group has the Kafka consumers of `kafka/`.
//!
//! Only some runs have groups. They draw from a separate random number generator, so this module does not affect other
//! runs.

mod answers;
mod calls;
mod classic;
mod classic_client;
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

/// The events of groups. They do not count as steps, so that other faults are as frequent as in runs without groups.
pub(super) enum GroupEvent {
    /// A member reads, sends its heartbeat and perhaps commits or leaves.
    MemberTurn {
        slot: usize,
        process_id: u64,
    },
    StartMember {
        slot: usize,
    },
    /// A client has processed its records of a revoked partition.
    RevocationDone {
        slot: usize,
        process_id: u64,
        partition: TopicPartition,
    },
    /// A Kafka consumer has changed to its new assignment.
    Reconciled {
        slot: usize,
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
    /// The quorum has returned its last index to a node, which can now serve an offset fetch.
    ReadConfirmed {
        node: NodeId,
        process_id: u64,
        call: CallId,
    },
    /// An operator tries to delete a group, up to `tries` times.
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
    /// The last member that was removed or got a fatal error while its client was running.
    pub(super) last_expelled: Option<MemberId>,
}

/// The part of the simulation that starts the next client in a slot whose client has stopped.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StartMode {
    /// A supervisor, after a random delay.
    Automatic,
    /// Only `kafka/restarts.rs`.
    Manual,
}

/// The state of a run's groups, apart from what their coordinators keep.
pub(super) struct Groups {
    pub(super) rng: StdRng,
    pub(super) plan: GroupsPlan,
    /// The IDs of the groups. Those with members come before the short-lived ones.
    pub(super) ids: Vec<GroupId>,
    pub(super) slots: Vec<MemberSlot>,
    pub(super) calls: BTreeMap<CallId, Call>,
    next_call: u64,
    next_request: u64,
    /// The blocked connections, each with its slot, its node, and the time until which it is blocked.
    blocked_connections: Vec<(usize, NodeId, Duration)>,
    pub(super) offsets: CommittedOffsets,
    pub(super) deletions: Deletions,
    pub(super) generations: Generations,
    /// The assignment plans of classic group leaders. Each plan has a list of partitions for each member.
    assignments: Vec<Vec<Vec<TopicPartition>>>,
    subscriptions: EncodedSubscriptions,
    last_connection: u64,
    /// The nodes' state of each connection of a Kafka consumer.
    completions: BTreeMap<u64, Completion>,
    pub(super) running: RunningMembers,
    /// The number of changes that were refused, and of proposals whose outcome is unknown.
    failed_proposals: u64,
    start_mode: StartMode,
}

impl Groups {
    /// Draws the groups of the seed's run. Returns `None` for most seeds.
    pub(super) fn draw(seed: u64) -> Option<Box<Self>> {
        if !GroupsPlan::has_groups(seed) {
            return None;
        }

        let mut rng = StdRng::seed_from_u64(seed ^ 0x6772_6f75_7073);
        let plan = GroupsPlan::draw(seed, &mut rng);
        let ids = (0..plan.groups.len() + plan.short_lived_groups).map(|number| {
            // Other runs have other names, which hash to other coordinators.
            GroupId::new(&format!("group-{number}-{}", seed / 4 % 17)).expect("the name is valid")
        });
        let ids: Vec<GroupId> = ids.collect();
        let has_kafka = plan.groups[KAFKA_GROUP].kafka.is_some();
        let offsets = CommittedOffsets::except(has_kafka.then(|| ids[KAFKA_GROUP].clone()));
        let slots = MemberSlot::all(&plan, &mut rng);
        Some(Box::new(Self {
            rng,
            plan,
            ids,
            slots,
            calls: BTreeMap::new(),
            next_call: 0,
            next_request: 0,
            blocked_connections: Vec::new(),
            offsets,
            deletions: Deletions::default(),
            generations: Generations::default(),
            assignments: Vec::new(),
            subscriptions: EncodedSubscriptions::default(),
            last_connection: 0,
            completions: BTreeMap::new(),
            running: RunningMembers::default(),
            failed_proposals: 0,
            start_mode: StartMode::Automatic,
        }))
    }

    /// The slots of a group whose clients run or will start again.
    pub(super) fn running_slots(&self, group: usize) -> impl Iterator<Item = &MemberSlot> {
        let slots = self.slots.iter();
        slots.filter(move |slot| slot.group == group && !slot.has_ended())
    }

    pub(super) fn next_request_id(&mut self) -> RequestId {
        self.next_request += 1;
        RequestId(self.next_request)
    }
}
