//! The events of a run and the queue that orders them in simulated time.

use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::time::Duration;

use quorate_liveness::{ConnectionId, Heartbeat, HeartbeatAnswer, Probe, ProbeResult, Pulse};
use quorate_log::{CompactionTicket, FileWork, JournalCheckpoint, RepairTicket};
use quorate_metadata::{Envelope, Outcome};
use quorate_replication::{LeaderLink, ReadTicket, RequestId, StreamId, ToFollower, ToLeader};
use quorate_types::{Incarnation, Lanes, NodeId, Term, TopicId, TopicPartition};

use super::groups::GroupEvent;
use super::links::task::LinkEvent;
use super::queues::continuation::Continuation;
use super::queues::state::QueueEvent;
use super::remote::task::RemoteEvent;
use super::transactions::TransactionEvent;
use crate::checks::observation::UnconfirmedAnswer;
use crate::cluster::quorum::Election;
use crate::environment::disk::{NodeDisk, SimDisk};

/// Something that happens at a point in simulated time. An event with a `process_id` is dropped if that process has
/// ended.
pub(super) enum SimEvent {
    Start {
        node: NodeId,
    },
    Register {
        node: NodeId,
        process_id: u64,
    },
    ReplicaLoop {
        loop_id: LoopId,
        process_id: u64,
        event: LoopEvent,
    },
    Resume {
        node: NodeId,
        process_id: u64,
        pause: Duration,
    },
    Journal {
        node: NodeId,
        process_id: u64,
        step: JournalStep,
    },
    /// A node checks its logs for damage.
    Scrub {
        node: NodeId,
    },
    OpenStream {
        follower: NodeId,
        process_id: u64,
        link: LeaderLink,
    },
    FollowerMessageArrives {
        stream: StreamId,
        message: ToLeader,
    },
    HeldMessageArrives {
        stream: StreamId,
    },
    LeaderMessageArrives {
        stream: StreamId,
        message: ToFollower,
    },
    BreakStream {
        stream: StreamId,
    },
    StreamEndReachesLeader {
        stream: StreamId,
    },
    StreamWritable {
        stream: StreamId,
    },
    CutPower {
        node: NodeId,
    },
    CutPowerEverywhere,
    FreeDiskSpace {
        node: NodeId,
    },
    ProposalArrives(Box<Envelope>),
    ProposalAnswered {
        node: NodeId,
        incarnation: Incarnation,
        sequence: u64,
        outcome: Box<Outcome>,
    },
    ProposeIsrChanges {
        node: NodeId,
        process_id: u64,
    },
    ProposalTimeout {
        node: NodeId,
        process_id: u64,
        sequence: u64,
    },
    ImageArrives {
        node: NodeId,
        process_id: u64,
        index: usize,
    },
    Elect {
        term: Term,
    },
    ElectionLearned {
        node: NodeId,
        process_id: u64,
        election: Election,
    },
    SendHeartbeat {
        node: NodeId,
        process_id: u64,
    },
    HeartbeatArrives {
        controller: NodeId,
        process_id: u64,
        connection: ConnectionId,
        /// When the heartbeat was sent, by the sender's clock.
        sent: Duration,
        sender_process_id: u64,
        beat: Heartbeat,
    },
    LeadershipConfirmed {
        controller: NodeId,
        term: Term,
        to: NodeId,
        process_id: u64,
        sent: Duration,
        answer: HeartbeatAnswer,
    },
    SendPulses {
        node: NodeId,
        process_id: u64,
    },
    PulseArrives {
        node: NodeId,
        process_id: u64,
        from: NodeId,
        incarnation: Incarnation,
        pulse: Box<Pulse>,
    },
    HeartbeatAnswered {
        node: NodeId,
        process_id: u64,
        sent: Duration,
        answer: HeartbeatAnswer,
        /// Index up to which the metadata log was committed when the quorum confirmed the controller.
        applied: usize,
    },
    ConnectionEnds {
        controller: NodeId,
        process_id: u64,
        connection: ConnectionId,
        reset: bool,
    },
    ProbeArrives {
        controller: NodeId,
        process_id: u64,
        term: Term,
        probe: Box<Probe>,
    },
    ProbeAnswered {
        controller: NodeId,
        process_id: u64,
        term: Term,
        probe: Box<Probe>,
        result: ProbeResult,
    },
    ControllerTick {
        node: NodeId,
        process_id: u64,
        term: Term,
    },
    OperatorTurn,
    ChangeSettings,
    UpgradeTurn,
    /// Changes a setting so that new records of a topic may not be compacted.
    StopCompaction {
        topic_id: TopicId,
    },
    /// Kills a node before its compaction pass runs.
    InterruptCompaction {
        node: NodeId,
    },
    MoveOperatorTurn,
    ProducerTurn {
        client: usize,
    },
    ConsumerTurn,
    RequestArrives {
        id: RequestId,
    },
    RequestTimeout {
        id: RequestId,
    },
    ProduceAnswered {
        id: RequestId,
        ok: bool,
    },
    SendBatch {
        client: usize,
        batch_id: u64,
    },
    /// The quorum has returned its last index to a node (`reached`), or the request has timed out.
    GiveFinalAnswer {
        node: NodeId,
        process_id: u64,
        reached: bool,
        unconfirmed: Box<UnconfirmedAnswer>,
    },
    Group(GroupEvent),
    Transaction(TransactionEvent),
    Remote(Box<RemoteEvent>),
    Queue(QueueEvent),
    Link(LinkEvent),
    SchemaTurn,
    /// A node takes the next step of a request to the schema registry.
    SchemaRequest {
        node: NodeId,
        process_id: u64,
        work: Continuation<()>,
    },
}

/// One replica loop of a node's process.
#[derive(Clone, Copy)]
pub(super) struct LoopId {
    pub(super) node: NodeId,
    pub(super) lanes: Lanes,
}

/// An event of a replica loop, or of the threads that work for it.
pub(super) enum LoopEvent {
    /// The timer fires, unless it is no longer set to this time.
    Wake(Duration),
    EndTurn,
    Unblock,
    /// The image with this index reaches the loop, some time after it has reached the node.
    ImageArrives(usize),
    RunFlush(u64),
    ReportFlush(u64),
    RunDiskJob(u64),
    ReportDiskJob(u64),
    RunRead(TopicPartition, ReadTicket<NodeDisk>),
    RunCompaction(TopicPartition, CompactionTicket<NodeDisk>),
    RunRepair(TopicPartition, RepairTicket<NodeDisk>, Vec<NodeId>),
    RunFileWork(FileWork<NodeDisk>),
}

pub(super) enum JournalStep {
    BeginCheckpoint,
    SyncCheckpoint(JournalCheckpoint<SimDisk>),
    SealCheckpoint,
    /// The node has noticed that its journal has failed.
    StopNode,
}

struct QueuedEvent {
    at: Duration,
    number: u64,
    /// Boxed, because the heap moves its entries often and an event is large.
    event: Box<SimEvent>,
}

impl PartialEq for QueuedEvent {
    fn eq(&self, other: &Self) -> bool {
        self.number == other.number
    }
}

impl Eq for QueuedEvent {}

impl PartialOrd for QueuedEvent {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for QueuedEvent {
    /// Reversed: `BinaryHeap` pops the greatest, and the earliest event must come first.
    fn cmp(&self, other: &Self) -> Ordering {
        (other.at, other.number).cmp(&(self.at, self.number))
    }
}

/// The pending events. Those that are due at the same time run in the order in which they were scheduled.
#[derive(Default)]
pub(super) struct EventQueue {
    heap: BinaryHeap<QueuedEvent>,
    queued: u64,
}

impl EventQueue {
    pub(super) fn push(&mut self, at: Duration, event: SimEvent) {
        self.queued += 1;
        let number = self.queued;
        let event = Box::new(event);
        self.heap.push(QueuedEvent { at, number, event });
    }

    /// Keeps only the events that satisfy `predicate`.
    pub(super) fn retain(&mut self, predicate: impl Fn(&SimEvent) -> bool) {
        self.heap.retain(|queued| predicate(&queued.event));
    }

    /// Removes and returns the next event, unless it is due after `end`.
    pub(super) fn pop(&mut self, end: Duration) -> Option<(Duration, SimEvent)> {
        if self.heap.peek()?.at > end {
            return None;
        }
        self.heap.pop().map(|queued| (queued.at, *queued.event))
    }
}
