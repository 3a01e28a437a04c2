//! The state of a node: its disk and clocks, which outlive its processes, and the running process.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use quorate_liveness::{ConnectionId, Liveness, Pulses};
use quorate_log::DirectoryState;
use quorate_metadata::{AlterPartition, DamagedReplica};
use quorate_replication::{
    Beats, Event, Hosting, KeptEpochs, NodeCounters, ProposalId, RequestId, Settlement,
};
use quorate_types::{
    BootId, BrokerEpoch, DirectoryId, Incarnation, NodeId, RaftIndex, Term, TopicPartition,
};

use super::clock::NodeClock;
use super::disk::SimDisk;
use super::events::SimEvent;
use super::groups::{GroupHost, GroupProposal};
use super::hosted_replica::HostedReplica;
use super::planning::Planning;
use super::quorum::Election;

pub(super) struct Node {
    pub(super) disk: SimDisk,
    pub(super) directory: DirectoryId,
    pub(super) process: Option<Process>,
    /// Number of processes started so far; the running one's `life`.
    pub(super) lives: u64,
    pub(super) boots: u64,
    /// The index of the metadata log that the last process had applied.
    pub(super) last_image: usize,
    /// Connections to the machine are not refused but time out.
    pub(super) powered_off: bool,
    /// A sync failed since the process started.
    pub(super) disk_failed: bool,
    /// A sync failed, and a log may have been marked as damaged because of it.
    pub(super) may_be_marked: bool,
    /// A bit has flipped, and no start has read the disk since.
    pub(super) flipped: bool,
    /// No sync completes before this time.
    pub(super) stalled_until: Duration,
    pub(super) clock: NodeClock,
    /// The node never starts again.
    pub(super) lost: bool,
    /// The disk was replaced by an empty one or by a backup, and the node has not registered since.
    pub(super) replaced: bool,
    /// The highest metadata index that the directory has recorded.
    pub(super) seen: RaftIndex,
    pub(super) backup: Option<Backup>,
}

pub(super) struct Backup {
    pub(super) disk: SimDisk,
    pub(super) directory: DirectoryId,
    pub(super) seen: RaftIndex,
    pub(super) image: usize,
}

impl Node {
    pub(super) fn new(id: NodeId, clock: NodeClock) -> Self {
        let mut node = Self {
            disk: SimDisk::default(),
            directory: DirectoryId::from_bytes([0; 16]),
            process: None,
            lives: 0,
            boots: 1,
            last_image: 0,
            powered_off: false,
            disk_failed: false,
            may_be_marked: false,
            flipped: false,
            stalled_until: Duration::ZERO,
            clock,
            lost: false,
            replaced: false,
            seen: RaftIndex::ZERO,
            backup: None,
        };
        node.take_new_disk(id, 1);
        node
    }

    /// Replaces the disk by an empty one with a new directory id.
    pub(super) fn take_new_disk(&mut self, id: NodeId, number: u64) {
        self.disk = SimDisk::default();
        DirectoryState::begin(&self.disk).expect("a disk that does not fail");
        self.seen = RaftIndex::ZERO;
        self.flipped = false;
        self.take_new_id(id, number);
    }

    pub(super) fn take_new_id(&mut self, id: NodeId, number: u64) {
        let mut directory = [id.get() as u8; 16];
        directory[8..].copy_from_slice(&number.to_be_bytes());
        self.directory = DirectoryId::from_bytes(directory);
    }

    /// The id of the machine's current boot.
    pub(super) fn boot(&self, id: NodeId) -> BootId {
        let mut boot = [id.get() as u8; 16];
        boot[..8].copy_from_slice(&self.boots.to_be_bytes());
        BootId::from_bytes(boot)
    }
}

pub(super) struct Process {
    pub(super) life: u64,
    pub(super) incarnation: Incarnation,
    pub(super) directory: DirectoryId,
    pub(super) directory_state: DirectoryState<SimDisk>,
    pub(super) replicas: BTreeMap<TopicPartition, HostedReplica>,
    pub(super) beats: Beats,
    pub(super) hosting: Hosting,
    pub(super) kept_epochs: KeptEpochs,
    pub(super) settlement: Option<Settlement>,
    /// Replicas that recovery found damaged, until the registration that reports them is applied.
    pub(super) damaged: Vec<DamagedReplica>,
    /// Index of the metadata log that the process has applied.
    pub(super) image: usize,
    pub(super) epoch: Option<BrokerEpoch>,
    pub(super) next_sequence: u64,
    pub(super) proposals: BTreeMap<u64, ProposalPurpose>,
    /// Changes of ISRs that wait for the proposal that they share.
    pub(super) isr_changes: Vec<(TopicPartition, ProposalId, AlterPartition)>,
    /// When the last heartbeat that the controller answered was sent, by the node's clock.
    pub(super) controller_contact: Duration,
    /// When answered heartbeats were sent, and the index that the image must reach for them to count (M16).
    pub(super) early_answers: VecDeque<(Duration, usize)>,
    pub(super) pulses: Pulses,
    pub(super) wants_shutdown: bool,
    /// Stopped by a signal: events wait in `stash`.
    pub(super) paused: bool,
    pub(super) stash: VecDeque<SimEvent>,
    pub(super) blocked: Option<BlockedReplicaLoop>,
    pub(super) counters: Arc<NodeCounters>,
    /// The latest election of the quorum that the process has heard of.
    pub(super) known_election: Election,
    pub(super) session: Option<ControllerSession>,
    /// Present while the process believes that it is the active controller.
    pub(super) controller: Option<ActiveController>,
    /// None in runs without consumer groups.
    pub(super) groups: Option<Box<GroupHost>>,
    pub(super) next_tick: Duration,
    pub(super) tick_number: u64,
}

/// The recipient of a proposal's outcome.
pub(super) enum ProposalPurpose {
    /// A change of a transaction, with the request that waits for it.
    Transaction(Option<RequestId>),
    Registration,
    /// The planner waits for no outcome.
    Plan,
    Replica(TopicPartition, ProposalId),
    /// Changes of ISRs that share a proposal.
    Isrs(Vec<(TopicPartition, ProposalId)>),
    /// Reports a replica that is not hosted.
    OfflineReplica(TopicPartition, ProposalId),
    /// By the controller of this term, about this node.
    Controller(Term, Option<NodeId>),
    Groups(GroupProposal),
}

/// A broker's connection to the controller, which carries its heartbeats.
#[derive(Clone, Copy)]
pub(super) struct ControllerSession {
    pub(super) controller: NodeId,
    pub(super) controller_life: u64,
    pub(super) connection: ConnectionId,
}

pub(super) struct ActiveController {
    pub(super) term: Term,
    pub(super) liveness: Liveness,
    pub(super) planning: Planning,
}

/// A replica loop whose thread stands still, and the work that waits for it.
pub(super) struct BlockedReplicaLoop {
    /// By the node's clock.
    pub(super) since: Duration,
    /// Events by replica; none stands for a call to settle.
    pub(super) mail: VecDeque<(TopicPartition, Option<Event>)>,
}

impl BlockedReplicaLoop {
    pub(super) fn push(&mut self, id: TopicPartition, event: Option<Event>) {
        self.mail.push_back((id, event));
    }
}
