//! The leader's queue of messages to one follower, bounded in bytes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use quorate_replication::{LeaderMessage, ReadKind, ToFollower};
use quorate_types::NodeId;
use tokio::sync::mpsc;

use crate::streams::read_budget::{ReadBudget, ReadShare};

/// The maximum number of bytes in one queue, which is the memory that one slow follower can cost.
const QUEUE_BYTES: usize = 16 << 20;

/// The maximum number of unacknowledged bytes read from disk for one follower node (S9). Catch-up traffic shares the stream
/// with new records, and must not delay those that producers are waiting for.
const READ_BYTES: usize = 2 << 20;

/// The same limit for replicas that are being moved to the follower.
const PACED_READ_BYTES: usize = 1 << 20;

/// The same limit for reads that only keep the follower's lag from growing. On average they cause no more traffic than
/// an in-sync follower does, so they do not pause.
const KEEP_UP_READ_BYTES: usize = 4 << 20;

/// The least that such a read reserves, which is the usual size of a full batch. Otherwise many reads could start after a
/// small one, return large batches, and overflow the queue.
const MIN_KEEP_UP_RESERVATION: usize = 1 << 20;

/// The bytes that a message is charged in addition to its payload.
const MESSAGE_OVERHEAD: usize = 64;

/// The fill level of the queue, shared by both ends.
#[derive(Debug, Default)]
pub(crate) struct QueueLevel {
    bytes: AtomicUsize,
    /// Whether the replica loop found the queue full and is waiting to be notified of free space.
    replica_loop_waits: AtomicBool,
}

/// The replica loop's end of the queue.
#[derive(Debug)]
pub(crate) struct FollowerQueue {
    pub(crate) follower: NodeId,
    pub(crate) sender: mpsc::UnboundedSender<ToFollower>,
    pub(crate) level: Arc<QueueLevel>,
    reads: ReadBudgets,
    /// For replicas that are being moved to the follower. They throttle (*pace*) themselves by delaying their
    /// acknowledgments. With shared budgets, that would also slow down replicas that are catching up after an outage (OPS-9).
    paced_reads: ReadBudgets,
}

/// A budget for each [`ReadKind`].
#[derive(Debug)]
struct ReadBudgets {
    catch_up: Arc<ReadBudget>,
    keep_up: Arc<ReadBudget>,
}

impl ReadBudgets {
    fn new(catch_up_bytes: usize) -> Self {
        Self {
            catch_up: ReadBudget::new(catch_up_bytes),
            keep_up: ReadBudget::without_pauses(KEEP_UP_READ_BYTES),
        }
    }
}

fn cost(message: &ToFollower) -> usize {
    let payload = match message {
        ToFollower::Replica(LeaderMessage::Batches(batches)) => batches.bytes.len(),
        _ => 0,
    };
    payload + MESSAGE_OVERHEAD
}

impl QueueLevel {
    /// Subtracts a message that has left the queue. Returns `true` if the replica loop must be notified, because it is
    /// waiting for space and half of the queue is now free.
    pub(crate) fn on_sent(&self, message: &ToFollower) -> bool {
        let bytes = cost(message);
        let before = self.bytes.fetch_sub(bytes, Ordering::AcqRel);
        let is_half_free = before - bytes < QUEUE_BYTES / 2;
        is_half_free && self.replica_loop_waits.swap(false, Ordering::AcqRel)
    }
}

impl FollowerQueue {
    pub(crate) fn new(
        follower: NodeId,
        sender: mpsc::UnboundedSender<ToFollower>,
        level: Arc<QueueLevel>,
    ) -> Self {
        Self {
            follower,
            sender,
            level,
            reads: ReadBudgets::new(READ_BYTES),
            paced_reads: ReadBudgets::new(PACED_READ_BYTES),
        }
    }

    /// The bytes that may still be queued. If there are none, the replica loop is notified when half of the queue is free.
    pub(crate) fn free_bytes(&self) -> usize {
        let free = QUEUE_BYTES.saturating_sub(self.level.bytes.load(Ordering::Acquire));
        if free == 0 {
            self.level.replica_loop_waits.store(true, Ordering::Release);
        }
        free
    }

    /// Waits until `bytes` may be read from disk for the follower.
    pub(crate) fn share_for_read(
        &self,
        bytes: usize,
        kind: ReadKind,
        is_paced: bool,
    ) -> impl Future<Output = ReadShare> + use<> {
        let budgets = if is_paced {
            &self.paced_reads
        } else {
            &self.reads
        };
        let (budget, bytes) = match kind {
            ReadKind::KeepUp => (&budgets.keep_up, bytes.max(MIN_KEEP_UP_RESERVATION)),
            ReadKind::CatchUp => (&budgets.catch_up, bytes),
        };
        Arc::clone(budget).reserve(bytes)
    }

    /// Queues a message. `false` if the stream has ended or the queue holds twice its limit.
    pub(crate) fn send(&self, message: ToFollower) -> bool {
        let queued_bytes = self.level.bytes.fetch_add(cost(&message), Ordering::AcqRel);
        queued_bytes < 2 * QUEUE_BYTES && self.sender.send(message).is_ok()
    }
}
