//! Runs the replica loops' disk work on other threads, so that no loop ever waits for a disk (S1). This includes reads
//! for followers, compaction, repairs, and the host's [`DiskJob`]s.

use std::future::ready;
use std::io;
use std::panic::resume_unwind;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use metrics::counter;
use quorate_log::{CompactionTicket, DataDirectory, LogError, OffsetMap, RepairTicket};
use quorate_replication::{DiskJob, DiskJobDone, Event, ReadTicket};
use quorate_types::{Lanes, NodeId, TopicPartition};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

use crate::Disk;
use crate::clock::{Clock, ControllerContact};
use crate::disk::compaction_turns::{CompactionOwner, CompactionTurns};
use crate::disk::repairs::Repairer;
use crate::replicas::mailbox::{Mail, Mailbox, Mailboxes};
use crate::streams::read_budget::ReadShare;

/// Threads for work that changes logs.
const WRITERS: usize = 8;

/// Threads that read for followers.
const READERS: usize = 4;

/// The maximum number of concurrent compaction passes, each for a different [`CompactionOwner`].
const COMPACTORS: usize = 4;

/// The number of keys that one compaction pass can track, at about 20 bytes each.
const COMPACTED_KEYS: usize = 1_800_000;

/// After each block of data, compaction pauses for this multiple of the time that the block took. It therefore uses at
/// most a fifth of the disk and of a CPU, and slows down if the disk is busy. (With a fixed rate limit instead, the
/// slowest produce requests took 1.6 times as long.)
const PAUSE_FACTOR: u32 = 4;

/// A pass also pauses after its last block if that block took longer than this.
const SLOW_BLOCK: Duration = Duration::from_secs(1);

/// How often a pause is interrupted to check whether the node is stopping.
const STOP_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// How long a pass pauses after working for `work`, if `passes` passes are running. Together, they then use no more of
/// the disk and the CPU than a single pass would.
fn pause_time(work: Duration, passes: usize) -> Duration {
    work * ((PAUSE_FACTOR + 1) * passes as u32).saturating_sub(1)
}

/// Sleeps for `time`, or until the node stops.
fn pause(mut time: Duration, has_stopped: &AtomicBool) {
    while !time.is_zero() && !has_stopped.load(Ordering::Acquire) {
        let interval = time.min(STOP_CHECK_INTERVAL);
        thread::sleep(interval);
        time -= interval;
    }
}

/// Runs long work on a low-priority thread, so that requests get the CPU first.
///
/// # Errors
/// The operating system's error if the thread cannot be started.
fn with_low_priority<T: Send>(work: impl FnOnce() -> T + Send) -> io::Result<T> {
    let run = || {
        quorate_os::lower_thread_priority();
        work()
    };
    thread::scope(|threads| {
        let thread = thread::Builder::new().name("quorate-compact".to_owned());
        let result = thread.spawn_scoped(threads, run)?.join();
        Ok(result.unwrap_or_else(|panic| resume_unwind(panic)))
    })
}

/// Runs disk work on blocking threads, with a concurrency limit for each kind of work that all loops share.
pub(crate) struct DiskWork {
    runtime: Handle,
    mailboxes: Mailboxes,
    writers: Arc<Semaphore>,
    /// Opening or deleting thousands of logs takes seconds. The jobs of all loops take turns, and leave the `writers` to
    /// replicas that are in use.
    opens: Arc<Semaphore>,
    deletions: Arc<Semaphore>,
    readers: Arc<Semaphore>,
    compactors: Arc<Semaphore>,
    compaction_turns: CompactionTurns,
    /// One segment is repaired at a time.
    repairs: Arc<Semaphore>,
    repairer: Repairer,
    has_stopped: Arc<AtomicBool>,
}

impl DiskWork {
    pub(crate) fn new(mailboxes: Mailboxes, repairer: Repairer) -> Self {
        Self {
            runtime: repairer.runtime.clone(),
            mailboxes,
            writers: Arc::new(Semaphore::new(WRITERS)),
            opens: Arc::new(Semaphore::new(1)),
            deletions: Arc::new(Semaphore::new(1)),
            readers: Arc::new(Semaphore::new(READERS)),
            compactors: Arc::new(Semaphore::new(COMPACTORS)),
            compaction_turns: CompactionTurns::default(),
            repairs: Arc::new(Semaphore::new(1)),
            repairer,
            has_stopped: Arc::default(),
        }
    }

    /// Runs `work` once `ready` has completed and a thread is free, then sends its result to `mailbox`.
    fn run<T: Send + 'static>(
        &self,
        mailbox: &Mailbox,
        limit: &Arc<Semaphore>,
        ready: impl Future<Output = T> + Send + 'static,
        work: impl FnOnce(T) -> Mail + Send + 'static,
    ) {
        let threads = Arc::clone(limit);
        let mailbox = mailbox.clone();
        self.runtime.spawn(async move {
            let value = ready.await;
            let _thread = threads.acquire_owned().await;
            match tokio::task::spawn_blocking(|| work(value)).await {
                Ok(mail) => mailbox.notify(mail),
                Err(error) => {
                    // A cancelled task means that the runtime is shutting down, and the replica loop with it.
                    if let Ok(panic) = error.try_into_panic() {
                        mailbox.notify(Mail::Panicked(panic));
                    }
                }
            }
        });
    }

    /// Runs a job that changes the logs of the loop that has these lanes.
    pub(crate) fn write(
        &self,
        lanes: Lanes,
        job: DiskJob<Disk>,
        directory: Arc<DataDirectory>,
        clock: Clock,
        contact: ControllerContact,
    ) {
        let mailbox = self.mailboxes.of_loop(lanes);
        let limit = match job {
            DiskJob::Open(..) => &self.opens,
            DiskJob::Delete(..) => &self.deletions,
            DiskJob::Step(..) | DiskJob::ClearDamageMarks(_) => &self.writers,
        };
        self.run(mailbox, limit, ready(()), move |()| {
            let done = job.run(directory.state(), contact.clocks(clock.now()));
            if matches!(done, DiskJobDone::Deleted(_)) {
                directory.on_deleted();
            }
            Mail::DiskJobDone(done)
        });
    }

    /// Reads batches for a follower, once its share of the read budget is available.
    pub(crate) fn read(
        &self,
        partition: TopicPartition,
        ticket: ReadTicket<Disk>,
        share: impl Future<Output = ReadShare> + Send + 'static,
    ) {
        let mailbox = self.mailboxes.of(&partition);
        self.run(mailbox, &self.readers, share, move |share| {
            let done = ticket.run(|bytes| {
                counter!("quorate_replication_read_bytes_total").increment(bytes as u64);
                share.charge(bytes)
            });
            Mail::event(partition, Event::Read(done))
        });
    }

    /// Runs a compaction pass, once no other pass of its owner is running and a thread is free.
    pub(crate) fn compact(
        &self,
        partition: TopicPartition,
        owner: CompactionOwner,
        ticket: CompactionTicket<Disk>,
    ) {
        let has_stopped = Arc::clone(&self.has_stopped);
        let compactors = Arc::clone(&self.compactors);
        let turn = self.compaction_turns.clone().wait(owner);

        let mailbox = self.mailboxes.of(&partition);
        self.run(mailbox, &self.compactors, turn, move |_turn| {
            let pause_after = |work: Duration| {
                let passes = COMPACTORS - compactors.available_permits();
                pause(pause_time(work, passes), &has_stopped);
            };
            let mut block_start = Instant::now();
            let should_continue = || {
                pause_after(block_start.elapsed());
                block_start = Instant::now();
                !has_stopped.load(Ordering::Acquire)
            };

            let log = ticket.log();
            let pass = || ticket.run(OffsetMap::new(COMPACTED_KEYS), should_continue);
            let result = with_low_priority(pass)
                .unwrap_or_else(|error| Err(LogError::Failed(error.to_string())));

            let last_block = block_start.elapsed();
            if last_block > SLOW_BLOCK {
                pause_after(last_block);
            }

            if let Ok(Some(compacted)) = &result {
                counter!("quorate_compacted_bytes_total").increment(compacted.removed_bytes);
            }
            let result = result.map(|compacted| compacted.is_some());
            Mail::event(partition, Event::Compacted { log, result })
        });
    }

    /// Repairs a damaged segment, one at a time.
    pub(crate) fn repair(
        &self,
        partition: TopicPartition,
        ticket: RepairTicket<Disk>,
        sources: Vec<NodeId>,
    ) {
        let repairer = self.repairer.clone();
        let has_stopped = Arc::clone(&self.has_stopped);
        let mailbox = self.mailboxes.of(&partition);
        self.run(mailbox, &self.repairs, ready(()), move |()| {
            let log = ticket.log();
            let result = repairer.run(partition, ticket, &sources, &has_stopped);
            Mail::event(partition, Event::Repaired { log, result })
        });
    }

    /// Stops the running compaction passes and repair, and prevents new ones.
    pub(crate) fn stop_compaction(&self) {
        self.has_stopped.store(true, Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_passes_together_work_a_fifth_of_the_time() {
        let work = Duration::from_secs(1);
        for passes in 1..=COMPACTORS {
            let cycle = work + pause_time(work, passes);
            assert_eq!(work * passes as u32, cycle / 5);
        }
    }
}
