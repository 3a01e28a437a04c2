//! Disk work of the replica loop, on other threads: reads for followers, new and deleted logs, and steps of replicas that sync
//! files. The replica loop itself never waits for a disk (S1).

use std::future::ready;
use std::io;
use std::panic::resume_unwind;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use metrics::counter;
use quorate_log::{CompactionTicket, LogError, OffsetMap, RepairTicket};
use quorate_replication::{Context, Event, NoStreams, ReadTicket};
use quorate_types::{NodeId, TopicPartition};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

use crate::Disk;
use crate::clock::{Clock, ControllerContact};
use crate::compaction_turns::{CompactionOwner, CompactionTurns};
use crate::follower_queue::ReadShare;
use crate::mailbox::{DiskWorkDone, Mail, Mailbox};
use crate::repairs::Repairer;
use crate::slot::{ReturnedReplica, Slot};

/// Threads for work that changes logs.
const WRITERS: usize = 8;

/// Threads that read for followers.
const READERS: usize = 4;

/// Passes of compaction that run at a time, each for a different owner.
const COMPACTORS: usize = 4;

/// Keys that a pass of compaction can compare, in about 20 bytes each.
const COMPACTED_KEYS: usize = 1_800_000;

/// After each block, compaction rests this many times as long as it has worked. So it takes at most a fifth of the disk and
/// of a processor, and less of a busy disk. At a fixed rate, it made the slowest produces take 1.6 times as long.
const REST: u32 = 4;

/// A pass also rests after its last block if that took longer than this.
const SLOW_BLOCK: Duration = Duration::from_secs(1);

/// How often a rest is interrupted to find out whether the node stops.
const NAP: Duration = Duration::from_millis(250);

/// How much a thread of compaction stands back, as in `nice`: it gets about a quarter of a busy processor.
const NICE: i32 = 5;

/// How long one of `passes` concurrent passes rests after `work`, so that together they take no more than one pass would.
fn rest_time(work: Duration, passes: usize) -> Duration {
    work * ((REST + 1) * passes as u32).saturating_sub(1)
}

/// Sleeps for `time`, or until the node stops.
fn rest(mut time: Duration, has_stopped: &AtomicBool) {
    while !time.is_zero() && !has_stopped.load(Ordering::Acquire) {
        let nap = time.min(NAP);
        thread::sleep(nap);
        time -= nap;
    }
}

/// Runs long work on a thread that leaves processors to requests.
///
/// # Errors
/// An error of the system if it cannot start a thread.
fn with_low_priority<T: Send>(work: impl FnOnce() -> T + Send) -> io::Result<T> {
    let run = || {
        // On Linux, this concerns only the thread.
        let _unchanged = rustix::process::nice(NICE);
        work()
    };
    thread::scope(|threads| {
        let thread = thread::Builder::new().name("quorate-compact".to_owned());
        let done = thread.spawn_scoped(threads, run)?.join();
        Ok(done.unwrap_or_else(|panic| resume_unwind(panic)))
    })
}

/// Runs disk work, as much at once as there are threads for it.
pub(crate) struct DiskWork {
    runtime: Handle,
    mailbox: Mailbox,
    writers: Arc<Semaphore>,
    readers: Arc<Semaphore>,
    compactors: Arc<Semaphore>,
    compaction_turns: CompactionTurns,
    /// One segment is repaired at a time.
    repairs: Arc<Semaphore>,
    repairer: Repairer,
    has_stopped: Arc<AtomicBool>,
    /// Work that changes logs and has not ended.
    pub(crate) writes: usize,
    /// Steps of replicas among it.
    pub(crate) steps: usize,
}

impl DiskWork {
    pub(crate) fn new(mailbox: Mailbox, repairer: Repairer) -> Self {
        Self {
            runtime: repairer.runtime.clone(),
            mailbox,
            writers: Arc::new(Semaphore::new(WRITERS)),
            readers: Arc::new(Semaphore::new(READERS)),
            compactors: Arc::new(Semaphore::new(COMPACTORS)),
            compaction_turns: CompactionTurns::default(),
            repairs: Arc::new(Semaphore::new(1)),
            repairer,
            has_stopped: Arc::default(),
            writes: 0,
            steps: 0,
        }
    }

    /// Runs work when `ready` has ended and a thread is free.
    fn run<T: Send + 'static>(
        &self,
        limit: &Arc<Semaphore>,
        ready: impl Future<Output = T> + Send + 'static,
        work: impl FnOnce(T) -> Mail + Send + 'static,
    ) {
        let (threads, mailbox) = (Arc::clone(limit), self.mailbox.clone());
        self.runtime.spawn(async move {
            let value = ready.await;
            let _thread = threads.acquire_owned().await;
            match tokio::task::spawn_blocking(|| work(value)).await {
                Ok(mail) => mailbox.notify(mail),
                Err(error) => {
                    // A cancelled task means that the runtime ends, and the replica loop with it.
                    if let Ok(panic) = error.try_into_panic() {
                        mailbox.notify(Mail::DiskWorkDone(DiskWorkDone::Panicked(panic)));
                    }
                }
            }
        });
    }

    /// Runs work that changes logs.
    pub(crate) fn write(&mut self, work: impl FnOnce() + Send + 'static) {
        self.writes += 1;
        self.run(&self.writers, ready(()), move |()| {
            work();
            Mail::DiskWorkDone(DiskWorkDone::Other)
        });
    }

    /// Reads batches for a follower when it has a share for that.
    pub(crate) fn read(
        &self,
        partition: TopicPartition,
        ticket: ReadTicket<Disk>,
        share: impl Future<Output = ReadShare> + Send + 'static,
    ) {
        self.run(&self.readers, share, move |granted| {
            Mail::Read(partition, ticket.run(|bytes| granted.shrink_to(bytes)))
        });
    }

    /// Runs a pass of compaction when no other pass of its owner runs and a thread is free.
    pub(crate) fn compact(
        &self,
        partition: TopicPartition,
        owner: CompactionOwner,
        ticket: CompactionTicket<Disk>,
    ) {
        let has_stopped = Arc::clone(&self.has_stopped);
        let compactors = Arc::clone(&self.compactors);
        let turn = self.compaction_turns.clone().wait(owner);

        self.run(&self.compactors, turn, move |_turn| {
            let rest_after = |work: Duration| {
                let passes = COMPACTORS - compactors.available_permits();
                rest(rest_time(work, passes), &has_stopped);
            };
            let mut begun = Instant::now();
            let goes_on = || {
                rest_after(begun.elapsed());
                begun = Instant::now();
                !has_stopped.load(Ordering::Acquire)
            };

            let pass = || ticket.run(OffsetMap::new(COMPACTED_KEYS), goes_on);
            let done = with_low_priority(pass)
                .unwrap_or_else(|error| Err(LogError::Failed(error.to_string())));

            let last_block = begun.elapsed();
            if last_block > SLOW_BLOCK {
                rest_after(last_block);
            }

            if let Ok(Some(compacted)) = &done {
                counter!("quorate_compacted_bytes_total").increment(compacted.removed_bytes);
            }
            Mail::Compacted(partition, done.map(|compacted| compacted.is_some()))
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
        self.run(&self.repairs, ready(()), move |()| {
            let result = repairer.run(partition, ticket, &sources, &has_stopped);
            Mail::Repaired(partition, result)
        });
    }

    /// Ends the passes of compaction and the repair that run, and begins no others.
    pub(crate) fn stop_compaction(&self) {
        self.has_stopped.store(true, Ordering::Release);
    }

    /// Lets a replica handle an event.
    pub(crate) fn step(
        &mut self,
        partition: TopicPartition,
        mut slot: Slot,
        event: Event,
        (clock, contact): (Clock, ControllerContact),
    ) {
        self.writes += 1;
        self.steps += 1;
        self.run(&self.writers, ready(()), move |()| {
            let now = clock.now();
            let cx = Context {
                now,
                wall: Clock::wall(),
                controller_contact: contact.last(),
                cluster_time: contact.cluster_time(now),
                streams: &NoStreams,
                // Only produces and settling look at them.
                transactions: &Default::default(),
                confirmed_image: None,
            };
            let mut actions = Vec::new();
            slot.replica.handle(&cx, event, &mut actions);
            let returned = Box::new(ReturnedReplica { slot, actions });
            Mail::DiskWorkDone(DiskWorkDone::Step(partition, returned))
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_passes_together_work_a_fifth_of_the_time() {
        let work = Duration::from_secs(1);
        for passes in 1..=COMPACTORS {
            let cycle = work + rest_time(work, passes);
            assert_eq!(work * passes as u32, cycle / 5);
        }
    }
}
