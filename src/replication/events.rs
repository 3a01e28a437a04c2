//! The input and output of a replica's step.

#![allow(missing_docs)] // Fields without a comment are named after what they hold.

use std::any::Any;
use std::time::Duration;

use quorate_log::{
    CompactionTicket, Damage, Dir, FileWork, FlushDone, FlushTicket, LogError, LogReader, LogSlice,
    LogStart, ReadError, RepairTicket, Repaired,
};
use quorate_metadata::{Command, MetadataImage, Transactions};
use quorate_record::Batch;
use quorate_types::{
    Acks, ByteSize, ErrorCode, LeaderEpoch, NodeId, Offset, ProducerEpoch, ProducerId, Sequence,
    SubscriptionId, Timestamp, TransactionKey,
};

use crate::messages::{FollowerMessage, LeaderMessage};
use crate::view::PartitionView;

/// A follower's stream to its leader. A process never reuses the id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamId(pub u64);

/// The other end of a subscription.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Peer {
    /// A follower, by its stream to this node.
    Follower(StreamId),
    /// A leader.
    Leader(NodeId),
}

/// A produce request. A process never reuses the id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

/// A proposal of one replica. The replica never reuses the id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct ProposalId(pub u64);

/// A stream is silent after this many intervals without a confirmed beat.
pub(crate) const SILENT_INTERVALS: u32 = 3;

/// Timeouts and limits of the protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timing {
    /// `replica-lag-time-max`: a follower that has not caught up for this long leaves the ISR. A
    /// leader whose own flush takes this long resigns.
    pub replica_lag_time_max: Duration,
    /// The same for a replica that alone holds back the acknowledgements: it has records that others have flushed, or does
    /// not answer.
    pub slow_flush: Duration,
    /// After this long without contact to the controller, a leader refuses `acks=0` and `acks=1`.
    pub session_timeout: Duration,
    /// How often an idle leader sends heartbeats to its followers.
    pub heartbeat_interval: Duration,
    /// The first delay before a follower subscribes again. It doubles with each failure.
    pub retry_min: Duration,
    /// The longest such delay.
    pub retry_max: Duration,
    /// How long to wait before sending a proposal again whose outcome is unknown.
    pub proposal_retry: Duration,
    /// The maximum number of unacknowledged bytes to one follower of one partition.
    pub window_bytes: u64,
    /// The maximum size of one message to a follower, unless a single batch is larger.
    pub push_bytes: usize,
    /// For how long the high watermark and the recovery point on disk may be older than the present ones, unless many
    /// bytes were appended since. Kafka's `replica.high.watermark.checkpoint.interval.ms`.
    pub checkpoint_interval: Duration,
    /// `producer-id-expiration` (KIP-854): a replica forgets a producer that has appended nothing
    /// for this long, and at most a 24th longer (R11).
    pub producer_id_expiration: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            replica_lag_time_max: Duration::from_secs(10),
            slow_flush: Duration::from_secs(1),
            session_timeout: Duration::from_secs(3),
            heartbeat_interval: Duration::from_millis(500),
            retry_min: Duration::from_millis(10),
            retry_max: Duration::from_secs(1),
            proposal_retry: Duration::from_millis(100),
            window_bytes: 4 << 20,
            push_bytes: 256 << 10,
            checkpoint_interval: Duration::from_secs(5),
            producer_id_expiration: Duration::from_secs(24 * 3_600),
        }
    }
}

/// The state of the streams to and from other nodes.
pub trait Streams {
    /// Bytes that can be queued on this stream to a follower; 0 if it is full or closed.
    fn free_bytes(&self, stream: StreamId) -> usize;

    /// See [`Beats::confirmed_at`](crate::Beats::confirmed_at).
    fn confirmed_at(&self, peer: Peer) -> Option<Duration>;

    /// Whether pulses show that this node does not hear another one, although the controller does (R6).
    fn is_link_cut(&self, _node: NodeId) -> bool {
        false
    }

    /// When this node last went on after it had stood still, and read no stream meanwhile.
    fn resumed_at(&self) -> Option<Duration> {
        None
    }
}

/// The state of the node during a step.
pub struct Context<'a> {
    /// Monotonic time.
    pub now: Duration,
    /// This node's wall clock. Most decisions go by [`Self::time`].
    pub wall: Timestamp,
    /// When this node sent the last heartbeat that the controller answered.
    pub controller_contact: Duration,
    /// The middle one of the brokers' wall clocks, according to the controller (R15). `None` until it knows most of them.
    pub cluster_time: Option<Timestamp>,
    /// The streams to and from other nodes.
    pub streams: &'a dyn Streams,
    /// The transactions in the node's newest image. It is at least as new as every [`PartitionView`].
    pub transactions: &'a Transactions,
    /// The last image that the controller has confirmed; `None` if there is none yet. Only settling uses it.
    pub confirmed_image: Option<ConfirmedImage<'a>>,
}

/// A metadata image that is known to have been current (R21).
#[derive(Clone, Copy)]
pub struct ConfirmedImage<'a> {
    /// The image. It may be older or newer than a replica's [`PartitionView`].
    pub image: &'a MetadataImage,
    /// The image contains every entry that was committed before this monotonic time.
    pub as_of: Duration,
}

/// For a step on a thread that does not know the streams: nothing can be sent, and no peer has confirmed anything.
pub struct NoStreams;

impl Streams for NoStreams {
    fn free_bytes(&self, _stream: StreamId) -> usize {
        0
    }

    fn confirmed_at(&self, _peer: Peer) -> Option<Duration> {
        None
    }
}

impl Context<'_> {
    /// The time by which records get and keep their timestamps, and are compacted: the cluster's, so that one wrong clock does no
    /// harm.
    pub(crate) fn time(&self) -> Timestamp {
        self.cluster_time.unwrap_or(self.wall)
    }

    /// R6: whether this node has just stood still. It cannot tell yet whether a follower or its disk was slow, too.
    pub(crate) fn has_just_resumed(&self, timing: &Timing) -> bool {
        let resumed_at = self.streams.resumed_at();
        resumed_at.is_some_and(|at| self.now < at + timing.slow_flush)
    }

    /// Whether the subscriptions with a peer have been confirmed lately. When that ends, each replica with such a
    /// subscription gets an [`Event::Tick`].
    pub(crate) fn is_confirmed(&self, peer: Peer, timing: &Timing) -> bool {
        let confirmed = self.streams.confirmed_at(peer);
        let silence = timing.heartbeat_interval * SILENT_INTERVALS;
        confirmed.is_some_and(|at| self.now.saturating_sub(at) <= silence)
    }
}

/// A batch to append.
#[derive(Debug)]
pub struct Produce {
    pub id: RequestId,
    /// The leader sets the batch's offset and epoch.
    pub batch: Batch,
    /// When to answer (R3).
    pub acks: Acks,
    /// When the request times out.
    pub deadline: Duration,
    /// The leader epoch that the client knows.
    pub current_epoch: Option<LeaderEpoch>,
    pub first_sequence: FirstSequence,
}

/// The sequence with which a producer may begin if the partition does not know it (R11).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FirstSequence {
    /// Only 0. Any other gets [`ProduceError::UnknownProducer`].
    Zero,
    /// Any, as in Kafka. Use it only for the producer's oldest unacknowledged batch: an older one could not be appended
    /// after it.
    Any,
}

/// Reads batches for a follower that needs older ones than the log keeps in memory (S9).
pub struct ReadTicket<D: Dir> {
    pub(crate) reader: LogReader<D>,
    /// The stream to the follower.
    pub stream: StreamId,
    pub(crate) subscription: SubscriptionId,
    pub(crate) from: Offset,
    pub(crate) up_to: Offset,
    /// The most bytes to read, unless the first batch is larger.
    pub max: usize,
    /// The follower is a copy that a move adds, and may hold back its acks (OPS-9).
    pub is_paced: bool,
}

/// Is dropped when a follower has acknowledged what was read for it, or no longer waits for it.
pub type ReadPermit = Box<dyn Any + Send>;

/// What a [`ReadTicket`] has read.
#[derive(Debug)]
pub struct ReadDone {
    pub(crate) stream: StreamId,
    pub(crate) subscription: SubscriptionId,
    pub(crate) result: Result<LogSlice, ReadError>,
    pub(crate) permit: ReadPermit,
}

impl<D: Dir> ReadTicket<D> {
    /// Reads the batches. Blocks on the disk. `permit` gets the number of bytes.
    pub fn run(self, permit: impl FnOnce(usize) -> ReadPermit) -> ReadDone {
        let result = self.reader.read(self.from, self.up_to, self.max);
        ReadDone {
            stream: self.stream,
            subscription: self.subscription,
            permit: permit(result.as_ref().map_or(0, |slice| slice.bytes.len())),
            result,
        }
    }
}

/// The outcome of a proposal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProposalResult {
    /// It was applied, and the image will show it.
    Applied,
    /// It was refused. It changed nothing and never will.
    Refused(ErrorCode),
    /// It may be applied at any time, or never.
    Unknown,
}

/// The input of a replica.
pub enum Event {
    /// The newest image changed something about this partition.
    View(PartitionView),
    /// A client sent a batch.
    Produce(Produce),
    /// A follower sent a message.
    FromFollower {
        stream: StreamId,
        from: NodeId,
        message: FollowerMessage,
    },
    /// A follower's stream has ended.
    FollowerStreamClosed { stream: StreamId },
    /// A stream that was full can accept bytes again.
    StreamWritable { stream: StreamId },
    /// The leader sent a message.
    FromLeader {
        from: NodeId,
        message: LeaderMessage,
    },
    /// The stream to a leader is open.
    LeaderStreamOpened { leader: NodeId },
    /// The stream to a leader has ended.
    LeaderStreamClosed { leader: NodeId },
    /// A flush has ended.
    Flushed(FlushDone),
    /// Batches for a follower were read.
    Read(ReadDone),
    /// A reader could not read a batch: the disk returned an error, or data that the log cannot
    /// have written.
    Unreadable(Damage),
    /// Deletes the records before a new log start, unless it is above the high watermark. The followers do
    /// the same. Only a leader of this epoch reacts to it.
    DeleteBefore { epoch: LeaderEpoch, start: LogStart },
    /// The node of this stream does not confirm the beats: send heartbeats for this partition (R5).
    HeartbeatDue { stream: StreamId },
    /// The quorum has decided on a proposal, or did not answer in time.
    ProposalEnded {
        id: ProposalId,
        result: ProposalResult,
    },
    /// A pass of compaction has ended, or was not possible. `false` if it has not reached its end.
    Compacted(Result<bool, LogError>),
    /// A repair has ended.
    Repaired(Result<Repaired, String>),
    /// The image shows a change of a producer that was named in [`Action::WatchProducer`].
    ProducerChanged(ProducerId),
    /// Time has passed.
    Tick,
}

/// What the caller must do for a replica, in this order.
pub enum Action<D: Dir> {
    /// Send a message on a follower's stream. Drop it if the stream is closed.
    ToFollower {
        stream: StreamId,
        message: LeaderMessage,
    },
    /// Send a message to a leader. If there is no stream, drop the message, open a stream and
    /// report it with [`Event::LeaderStreamOpened`].
    ToLeader {
        leader: NodeId,
        message: FollowerMessage,
    },
    /// Propose a command to the quorum and report its outcome with [`Event::ProposalEnded`].
    Propose { id: ProposalId, command: Command },
    /// Answer a produce request.
    Answer {
        id: RequestId,
        result: Result<Produced, ProduceError>,
    },
    /// Run a flush and report its end with [`Event::Flushed`].
    Flush(FlushTicket<D>),
    /// Run this on another thread and report its end with [`Event::Read`].
    Read(ReadTicket<D>),
    /// Run this in the background, in the order of these actions. Nobody waits for it.
    FileWork(FileWork<D>),
    /// Run this on another thread and report its end with [`Event::Compacted`]. It may take long.
    Compact(CompactionTicket<D>),
    /// Run this on another thread with batches from one of these nodes, and report its end with [`Event::Repaired`].
    Repair {
        ticket: RepairTicket<D>,
        /// The in-sync replicas.
        sources: Vec<NodeId>,
    },
    /// Report the next change of this transactional producer in the image with [`Event::ProducerChanged`]
    /// ([`Hosting::watch`](crate::Hosting::watch)).
    WatchProducer(ProducerId),
    /// Propose to abort this transaction (TX-9). Nobody waits for the outcome.
    AbortTransaction(TransactionKey),
    /// Publish the leader epochs and the data losses to readers again: the role has changed, the log
    /// was truncated, or the image shows another loss.
    PublishHistory,
}

/// The answer to a successful produce request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Produced {
    /// The offset of the batch's first record; `None` with `acks=0`.
    pub base_offset: Option<Offset>,
    /// The leader epoch at which it was appended.
    pub leader_epoch: LeaderEpoch,
    /// The cluster's time, if the topic uses `LogAppendTime`.
    pub append_time: Option<Timestamp>,
    /// How many in-sync replicas have the batch.
    pub replicas: u32,
    /// How many of them have flushed it to disk.
    pub fsynced: u32,
}

/// Why a batch was not acknowledged. It may have been appended only with [`Self::TimedOut`] and
/// [`Self::LeadershipLost`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProduceError {
    /// Another node leads the partition. Nothing was appended.
    #[error("this node does not lead the partition")]
    NotLeader,
    /// The leader may have lost the leadership, or stops, before the batch was acknowledged. The
    /// outcome is unknown.
    #[error(
        "this node may no longer lead the partition; the batch may or may not have been written"
    )]
    LeadershipLost,
    /// The request has an old leader epoch.
    #[error("the request's leader epoch is older than the current one, {current}")]
    FencedEpoch { current: LeaderEpoch },
    /// The request has a leader epoch that this node does not know yet.
    #[error("the request's leader epoch is newer than {current}, the latest that this node knows")]
    UnknownEpoch { current: LeaderEpoch },
    /// There are too few in-sync replicas. Nothing was appended.
    #[error("{isr} of {required} required replicas are in sync (min.insync.replicas)")]
    NotEnoughReplicas {
        isr: usize,
        /// The effective minimum.
        required: usize,
    },
    /// The batch was not acknowledged in time. It may have been appended, and may still appear, once.
    #[error("the batch was not acknowledged in time; it may or may not have been written")]
    TimedOut,
    /// The budget for unacknowledged bytes did not free up in time. Nothing was appended.
    #[error("too many bytes are waiting for acknowledgment on this node; try again later")]
    Throttled,
    /// The batch is larger than `max.message.bytes`.
    #[error("the batch has {size} bytes, but the topic's max.message.bytes is {limit}")]
    TooLarge { size: usize, limit: u32 },
    /// Clients may not produce this batch.
    #[error("{0}")]
    InvalidRecord(String),
    /// A record's timestamp is too far ahead of the cluster's time.
    #[error(
        "a record's timestamp, {time_ms}, is {ahead_ms} ms ahead of the cluster's time, but the topic allows \
         {limit_ms} ms (message.timestamp.after.max.ms). Timestamps are milliseconds since 1970; check the \
         producer's unit and clock"
    )]
    InvalidTimestamp {
        time_ms: i64,
        /// How far the timestamp is ahead.
        ahead_ms: u64,
        limit_ms: u64,
    },
    /// A record's timestamp is too far behind the leader's clock.
    #[error(
        "a record's timestamp, {time_ms}, is more than {limit_ms} ms in the past \
         (message.timestamp.before.max.ms). Timestamps are milliseconds since 1970"
    )]
    TimestampTooOld { time_ms: i64, limit_ms: u64 },
    /// The sequence leaves a gap, or the batch has both old and new sequences.
    #[error("sequence {got} is out of order: expected {expected}")]
    OutOfOrderSequence { expected: Sequence, got: Sequence },
    /// The sequence is older than the batches that the leader remembers.
    #[error("sequence {got} is older than the last five batches")]
    DuplicateSequence { got: Sequence },
    /// The leader does not know the producer, and this is not its first batch. The producer was
    /// silent for too long, or its records are no longer in the log. It must start again with its
    /// next epoch.
    #[error("the leader does not know this producer, and sequence {got} is not its first")]
    UnknownProducer { got: Sequence },
    /// A newer instance of the producer exists.
    #[error("a newer instance of this producer has epoch {current}")]
    StaleProducerEpoch { current: ProducerEpoch },
    /// The batch's transaction is not the open one of its producer (TX-4).
    #[error(
        "the transaction of {0} has ended, for example because it timed out or another instance took over; \
         abort it and begin a new one"
    )]
    TransactionEnded(TransactionKey),
    /// A batch of a transaction was sent with `acks=0` or `acks=1`.
    #[error("a transaction needs acks=all")]
    TransactionNeedsAcks,
    /// The partition has as many open transactions as allowed (TX-8).
    #[error("the partition has {0} open transactions; try again when some have ended")]
    TooManyTransactions(usize),
    /// The log has another transaction of the batch's producer, which waits for its abort (TX-9).
    #[error("the transaction of {0} is still open in the partition; try again")]
    EarlierTransactionOpen(TransactionKey),
    /// This leader has lost contact with the controller and may have been replaced (R6).
    #[error("the leader has lost contact with the controller and accepts only acks=all")]
    ControllerSilent,
    /// This leader cannot tell whether it is about to be fenced for silence (M29). Nothing was appended.
    #[error(
        "too few other nodes are receiving the leader's heartbeats, so it accepts only acks=all; check the \
         network between the nodes"
    )]
    NoLease,
    /// This leader has lost contact with the controller and with an in-sync replica, so it may have been
    /// replaced, and no write can succeed (R18). Nothing was appended.
    #[error(
        "the leader has lost contact with the controller and with in-sync replica {member}, so another node \
         may be the leader by now"
    )]
    CutOff {
        /// The in-sync replica.
        member: NodeId,
    },
    /// A disk has no space for records. Nothing was appended.
    #[error(
        "the disk of node {node} is full: the remaining {} are reserved for metadata and deletions; delete \
         topics or give the node a larger disk",
        ByteSize(*.free)
    )]
    DiskFull {
        /// The node with the full disk.
        node: NodeId,
        /// Its free bytes.
        free: u64,
    },
    /// The disk failed.
    #[error("the log failed: {0}")]
    Storage(String),
}

impl ProduceError {
    /// The error code that clients receive.
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::NotLeader | Self::LeadershipLost | Self::CutOff { .. } => {
                ErrorCode::NotLeaderOrFollower
            }
            Self::FencedEpoch { .. } => ErrorCode::FencedLeaderEpoch,
            Self::UnknownEpoch { .. } => ErrorCode::UnknownLeaderEpoch,
            Self::NotEnoughReplicas { .. }
            | Self::TooManyTransactions(_)
            | Self::EarlierTransactionOpen(_) => ErrorCode::NotEnoughReplicas,
            Self::TimedOut => ErrorCode::RequestTimedOut,
            Self::Throttled => ErrorCode::ThrottlingQuotaExceeded,
            Self::TooLarge { .. } => ErrorCode::MessageTooLarge,
            Self::InvalidRecord(_) => ErrorCode::InvalidRecord,
            Self::InvalidTimestamp { .. } | Self::TimestampTooOld { .. } => {
                ErrorCode::InvalidTimestamp
            }
            Self::OutOfOrderSequence { .. } => ErrorCode::OutOfOrderSequenceNumber,
            Self::DuplicateSequence { .. } => ErrorCode::DuplicateSequenceNumber,
            Self::UnknownProducer { .. } => ErrorCode::UnknownProducerId,
            Self::StaleProducerEpoch { .. } | Self::TransactionEnded(_) => {
                ErrorCode::InvalidProducerEpoch
            }
            Self::TransactionNeedsAcks => ErrorCode::InvalidRequiredAcks,
            Self::ControllerSilent | Self::NoLease => ErrorCode::BrokerNotAvailable,
            Self::DiskFull { .. } | Self::Storage(_) => ErrorCode::KafkaStorageError,
        }
    }
}

/// The role of a replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Status {
    /// It has no role: the partition has no leader, the broker is fenced, or no image has shown the
    /// partition yet.
    Idle,
    /// It leads the partition.
    Leader {
        epoch: LeaderEpoch,
        /// The first offset of this epoch.
        epoch_start: Offset,
        /// The committed ISR.
        isr: Vec<NodeId>,
        /// The committed ISR and all replicas proposed for it.
        maximal_isr: Vec<NodeId>,
    },
    /// It follows a leader.
    Follower { leader: NodeId, epoch: LeaderEpoch },
    /// It has stopped until its broker restarts.
    Damaged,
}
