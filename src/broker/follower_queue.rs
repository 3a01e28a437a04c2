//! The leader's queue of messages to one follower, bounded in bytes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use quorate_replication::{LeaderMessage, ReadPermit, ToFollower};
use quorate_types::NodeId;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{Instant, sleep};

/// Bytes that may wait in one queue: the memory that one slow follower can cost.
const QUEUE_BYTES: usize = 16 << 20;

/// Bytes that may be read from disk for one follower's node and not be acknowledged yet (S9). What a node that comes back
/// has missed must not delay the records that producers wait for: both take the same way.
const READ_BYTES: usize = 2 << 20;

/// The same for the copies that moves add. They hold back their acks, which must not delay a replica that returns (OPS-9).
const PACED_READ_BYTES: usize = 1 << 20;

/// The longest pause after a read.
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// Bytes that a message counts in addition to its payload.
const MESSAGE_OVERHEAD: usize = 64;

/// A share of [`READ_BYTES`]. Dropping it gives it back after as long again as it was held: catching up takes half of the
/// time at most, and leaves the rest to others if they share the processors or the disk.
pub(crate) struct ReadShare {
    bytes: Option<OwnedSemaphorePermit>,
    since: Instant,
    runtime: Handle,
}

impl ReadShare {
    /// Gives back what a read did not need.
    pub(crate) fn shrink_to(mut self, bytes: usize) -> ReadPermit {
        if let Some(held) = &mut self.bytes {
            let surplus = held.num_permits().saturating_sub(bytes.max(1));
            drop(held.split(surplus));
        }
        Box::new(self)
    }
}

impl Drop for ReadShare {
    fn drop(&mut self) {
        let (bytes, held) = (self.bytes.take(), self.since.elapsed());
        self.runtime.spawn(async move {
            sleep(held.min(PAUSE_MAX)).await;
            drop(bytes);
        });
    }
}

/// How full the queue is. Both ends share it.
#[derive(Debug, Default)]
pub(crate) struct QueueLevel {
    bytes: AtomicUsize,
    /// The replica loop found the queue full and waits until it has space again.
    replica_loop_waits: AtomicBool,
}

/// The replica loop's end of the queue.
#[derive(Debug)]
pub(crate) struct FollowerQueue {
    pub(crate) follower: NodeId,
    pub(crate) sender: mpsc::UnboundedSender<ToFollower>,
    pub(crate) level: Arc<QueueLevel>,
    reads: Arc<Semaphore>,
    paced_reads: Arc<Semaphore>,
}

fn cost(message: &ToFollower) -> usize {
    let payload = match message {
        ToFollower::Replica(LeaderMessage::Batches(batches)) => batches.bytes.len(),
        _ => 0,
    };
    payload + MESSAGE_OVERHEAD
}

impl QueueLevel {
    /// Subtracts a message that has left the queue. Returns true if the replica loop waits for space and half
    /// of the queue is free.
    pub(crate) fn on_sent(&self, message: &ToFollower) -> bool {
        let bytes = cost(message);
        let before = self.bytes.fetch_sub(bytes, Ordering::AcqRel);
        before - bytes < QUEUE_BYTES / 2 && self.replica_loop_waits.swap(false, Ordering::AcqRel)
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
            reads: Arc::new(Semaphore::new(READ_BYTES)),
            paced_reads: Arc::new(Semaphore::new(PACED_READ_BYTES)),
        }
    }

    /// Bytes that may still be queued. If there are none, the replica loop waits until half of the
    /// queue is free again.
    pub(crate) fn free_bytes(&self) -> usize {
        let free = QUEUE_BYTES.saturating_sub(self.level.bytes.load(Ordering::Acquire));
        if free == 0 {
            self.level.replica_loop_waits.store(true, Ordering::Release);
        }
        free
    }

    /// Ends when this many bytes may be read from disk for the follower.
    pub(crate) fn share_for_read(
        &self,
        bytes: usize,
        is_paced: bool,
    ) -> impl Future<Output = ReadShare> + use<> {
        let budget = if is_paced {
            &self.paced_reads
        } else {
            &self.reads
        };
        let permit = Arc::clone(budget).acquire_many_owned(bytes.min(PACED_READ_BYTES) as u32);
        async move {
            ReadShare {
                bytes: permit.await.ok(),
                since: Instant::now(),
                runtime: Handle::current(),
            }
        }
    }

    /// Queues a message. `false` if the stream has ended or the queue holds twice its limit.
    pub(crate) fn send(&self, message: ToFollower) -> bool {
        let queued = self.level.bytes.fetch_add(cost(&message), Ordering::AcqRel);
        queued < 2 * QUEUE_BYTES && self.sender.send(message).is_ok()
    }
}
