//! The state of a node: its disk and clocks, which outlive its processes, and the running process.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use quorate_liveness::{ConnectionId, Liveness, Pulses, Timekeeper};
use quorate_log::DirectoryState;
use quorate_metadata::{AlterPartition, DamagedReplica, Outcome};
use quorate_replication::{KeptEpochs, ProposalId, Replica, RequestId};
use quorate_types::{
    BootId, BrokerEpoch, DirectoryId, Incarnation, LoopCount, NodeId, RaftIndex, Term,
    TopicPartition,
};

use crate::cluster::loop_state::{FlushState, PublishedReplica, ReplicaLoop};
use crate::cluster::planning::Planning;
use crate::cluster::quorum::Election;
use crate::environment::clock::NodeClock;
use crate::environment::disk::{NodeDisk, SimDisk};
use crate::events::SimEvent;
use crate::groups::{GroupHost, GroupProposal};
use crate::queues::continuation::Continuation;
use crate::remote::task::TaskCallId;

pub(crate) struct Node {
    pub(crate) disk: SimDisk,
    pub(crate) directory: DirectoryId,
    pub(crate) process: Option<Process>,
    /// Number of processes started so far; the running one's `process_id`.
    pub(crate) process_count: u64,
    pub(crate) boots: u64,
    /// The index of the metadata log that the last process had applied.
    pub(crate) last_image: usize,
    /// Connections to the machine are not refused but time out.
    pub(crate) is_powered_off: bool,
    /// A sync failed since the process started.
    pub(crate) has_failed_sync: bool,
    /// A sync failed, and a log may have been marked as damaged because of it.
    pub(crate) may_have_damage_mark: bool,
    /// A bit has flipped, and no start has read the disk since.
    pub(crate) has_flipped_bit: bool,
    /// A log that the next start cannot read.
    pub(crate) unreadable_log: Option<TopicPartition>,
    /// A log that another fault may have damaged, and that the last start could not read.
    pub(crate) unread_damage: Option<TopicPartition>,
    /// No sync completes before this time.
    pub(crate) stalled_until: Duration,
    pub(crate) clock: NodeClock,
    /// The node never starts again.
    pub(crate) is_lost: bool,
    /// The disk was replaced by an empty one or by a backup, and the node has not registered since.
    pub(crate) has_replaced_disk: bool,
    /// The highest metadata index that the directory has recorded.
    pub(crate) seen: RaftIndex,
    pub(crate) backup: Option<Backup>,
}

pub(crate) struct Backup {
    pub(crate) disk: SimDisk,
    pub(crate) directory: DirectoryId,
    pub(crate) seen: RaftIndex,
    pub(crate) image: usize,
}

impl Node {
    pub(crate) fn new(id: NodeId, clock: NodeClock) -> Self {
        let mut node = Self {
            disk: SimDisk::default(),
            directory: DirectoryId::from_bytes([0; 16]),
            process: None,
            process_count: 0,
            boots: 1,
            last_image: 0,
            is_powered_off: false,
            has_failed_sync: false,
            may_have_damage_mark: false,
            has_flipped_bit: false,
            unreadable_log: None,
            unread_damage: None,
            stalled_until: Duration::ZERO,
            clock,
            is_lost: false,
            has_replaced_disk: false,
            seen: RaftIndex::ZERO,
            backup: None,
        };
        node.take_new_disk(id, 1);
        node
    }

    /// Replaces the disk by an empty one with a new directory id.
    pub(crate) fn take_new_disk(&mut self, id: NodeId, number: u64) {
        self.disk = SimDisk::default();
        DirectoryState::begin(&self.disk).expect("a disk that does not fail");
        self.seen = RaftIndex::ZERO;
        self.has_flipped_bit = false;
        self.take_new_id(id, number);
    }

    pub(crate) fn take_new_id(&mut self, id: NodeId, number: u64) {
        let mut directory = [id.get() as u8; 16];
        directory[8..].copy_from_slice(&number.to_be_bytes());
        self.directory = DirectoryId::from_bytes(directory);
    }

    /// The id of the machine's current boot.
    pub(crate) fn boot(&self, id: NodeId) -> BootId {
        let mut boot = [id.get() as u8; 16];
        boot[..8].copy_from_slice(&self.boots.to_be_bytes());
        BootId::from_bytes(boot)
    }
}

pub(crate) struct Process {
    pub(crate) process_id: u64,
    pub(crate) incarnation: Incarnation,
    pub(crate) directory: DirectoryId,
    pub(crate) disk: Arc<NodeDisk>,
    /// Whether a checkpoint of the journal is scheduled or running.
    pub(crate) is_checkpointing: bool,
    pub(crate) has_journal_failed: bool,
    /// Whether a log could not be read at startup. Its replica stays offline until the next start.
    pub(crate) has_unreadable_log: bool,
    pub(crate) directory_state: DirectoryState<NodeDisk>,
    pub(crate) loop_count: LoopCount,
    /// By the index of their lanes.
    pub(crate) replica_loops: Vec<ReplicaLoop>,
    /// The flushes of all loops whose results have not been delivered, by their numbers.
    pub(crate) flushes: BTreeMap<u64, (TopicPartition, FlushState)>,
    pub(crate) last_flush: u64,
    pub(crate) replicas: BTreeMap<TopicPartition, PublishedReplica>,
    pub(crate) kept_epochs: KeptEpochs,
    /// Replicas that recovery found damaged, until the registration that reports them is applied.
    pub(crate) damaged: Vec<DamagedReplica>,
    /// Index of the metadata log that the process has applied.
    pub(crate) image: usize,
    pub(crate) epoch: Option<BrokerEpoch>,
    pub(crate) next_sequence: u64,
    pub(crate) proposals: BTreeMap<u64, ProposalPurpose>,
    /// Changes of ISRs that wait for the proposal that they share.
    pub(crate) isr_changes: Vec<(TopicPartition, ProposalId, AlterPartition)>,
    /// When the last heartbeat that the controller answered was sent, by the node's clock.
    pub(crate) controller_contact: Duration,
    pub(crate) timekeeper: Timekeeper,
    /// When answered heartbeats were sent, and the index that the image must reach for them to count (M16).
    pub(crate) early_answers: VecDeque<(Duration, usize)>,
    pub(crate) pulses: Pulses,
    pub(crate) wants_shutdown: bool,
    /// Stopped by a signal: events wait in `stash`.
    pub(crate) is_paused: bool,
    pub(crate) stash: VecDeque<SimEvent>,
    /// The latest election of the quorum that the process has heard of.
    pub(crate) known_election: Election,
    pub(crate) session: Option<ControllerSession>,
    /// Present while the process believes that it is the active controller.
    pub(crate) controller: Option<ActiveController>,
    /// None in runs without consumer groups.
    pub(crate) groups: Option<Box<GroupHost>>,
}

impl Process {
    /// See [`World::replica`](crate::world::World::replica).
    pub(crate) fn replica(&self, id: TopicPartition) -> Option<&Replica<NodeDisk>> {
        let replica_loop = &self.replica_loops[self.loop_count.loop_of(&id).index()];
        replica_loop.host.as_ref()?.replica(&id)
    }
}

/// The recipient of a proposal's outcome.
pub(crate) enum ProposalPurpose {
    /// A change of a transaction, with the request that waits for it.
    Transaction(Option<RequestId>),
    Registration,
    /// The planner waits for no outcome.
    Plan,
    Replica(TopicPartition, ProposalId),
    /// Changes of ISRs that share a proposal.
    Isrs(Vec<(TopicPartition, ProposalId)>),
    /// By the controller of this term, about this node.
    Controller(Term, Option<NodeId>),
    Groups(GroupProposal),
    /// A change of a remote log, with the call that waits for it.
    RemoteLog(TaskCallId),
    /// A proposal for a queue, a link or a schema, with the work that waits for its outcome or its timeout.
    Continue(Continuation<Option<Outcome>>),
}

/// A broker's connection to the controller, which carries its heartbeats.
#[derive(Clone, Copy)]
pub(crate) struct ControllerSession {
    pub(crate) controller: NodeId,
    pub(crate) controller_process_id: u64,
    pub(crate) connection: ConnectionId,
}

pub(crate) struct ActiveController {
    pub(crate) term: Term,
    pub(crate) liveness: Liveness,
    pub(crate) planning: Planning,
}
