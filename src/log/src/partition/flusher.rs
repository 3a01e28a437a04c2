//! Group commit: the threads that make the [`FlushTicket`]s of all partitions durable together.
//!
//! One thread writes small flushes to the journal. A second one syncs the other flushes directly, so that no small flush
//! waits for a large one (J1). A third one runs the journal's checkpoints (J4).

use std::io;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use quorate_types::TopicPartition;
use tracing::{error, warn};

use crate::fs::Dir;
use crate::journal::dir::{CheckpointNeed, JournalDir};
use crate::metrics::FlushMetrics;
use crate::partition::flush::{FlushDone, FlushTicket};
use crate::sync::{SyncRequest, Syncer};

/// The longest time from a flush to the checkpoint that covers it.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(5);

/// How long a checkpoint waits for flushes to write the two frames that announce it, before it writes empty ones.
const SEAL_DELAY: Duration = Duration::from_millis(20);

/// A checkpoint syncs up to this many files one after the other. Nothing waits for it, and a burst of writes would
/// delay the frames.
const MAX_SERIAL_SYNCS: usize = 1_024;

/// Logs that are flushed together.
type Group<D> = Vec<(TopicPartition, FlushTicket<JournalDir<D>>)>;

/// Receives the results of a group, and how long it took.
type Completed = dyn Fn(Vec<(TopicPartition, FlushDone)>, Duration) + Send + Sync;

type ThreadBody<D> = Box<dyn FnOnce(&FlushThreads<D>) + Send>;

/// The flushes for one thread.
struct FlushQueue<D: Dir> {
    next: Group<D>,
    // Each log has at most one ticket in flight, so the number of logs bounds the channel.
    groups: mpsc::Sender<Group<D>>,
}

impl<D: Dir> FlushQueue<D> {
    fn new(groups: mpsc::Sender<Group<D>>) -> Self {
        let next = Vec::new();
        Self { next, groups }
    }

    fn submit(&mut self) {
        if !self.next.is_empty() && self.groups.send(std::mem::take(&mut self.next)).is_err() {
            error!("a flush thread has exited; restart the node");
        }
    }
}

/// A handle to the threads that flush all logs of a data directory. Each replica loop has a clone, with a next group of
/// its own. Dropping the last handle waits for all submitted flushes, and stops the threads.
pub struct Flusher<D: Dir> {
    // The queues must be dropped before `threads`, which exit only when they have no senders left.
    journal_queue: FlushQueue<D>,
    direct_queue: FlushQueue<D>,
    threads: Arc<RunningThreads<D>>,
}

impl<D: Dir> Flusher<D> {
    /// Starts the threads. They call `completed` with the results and the duration of each group, which may combine
    /// the groups of several handles. It is dropped when they have stopped.
    ///
    /// # Errors
    /// An I/O error if a thread cannot be started.
    pub fn start(
        dir: Arc<JournalDir<D>>,
        completed: impl Fn(Vec<(TopicPartition, FlushDone)>, Duration) + Send + Sync + 'static,
    ) -> io::Result<Self> {
        let (journal_sender, journal_groups) = mpsc::channel();
        let (direct_sender, direct_groups) = mpsc::channel();
        let shared = Arc::new(FlushThreads {
            dir,
            completed: Box::new(completed),
            metrics: FlushMetrics::new(),
            checkpoint_need: Mutex::new(Some(CheckpointNeed::None)),
            need_changed: Condvar::new(),
        });
        let spawn = |name: &str, run: ThreadBody<D>| {
            let shared = Arc::clone(&shared);
            let builder = std::thread::Builder::new().name(name.to_owned());
            builder.spawn(move || run(&shared))
        };

        let fallback = FlushQueue::new(direct_sender.clone());
        let flush_threads = vec![
            spawn(
                "quorate-flush",
                Box::new(move |shared| shared.flush_to_journal(&journal_groups, fallback)),
            )?,
            spawn(
                "quorate-sync",
                Box::new(move |shared| shared.sync_directly(&direct_groups)),
            )?,
        ];
        let checkpoint_thread = spawn("quorate-journal", Box::new(FlushThreads::run_checkpoints))?;
        Ok(Self {
            journal_queue: FlushQueue::new(journal_sender),
            direct_queue: FlushQueue::new(direct_sender),
            threads: Arc::new(RunningThreads {
                shared,
                flush_threads,
                checkpoint_thread: Some(checkpoint_thread),
            }),
        })
    }

    /// Adds a flush to the next group.
    pub fn add(&mut self, id: TopicPartition, ticket: FlushTicket<JournalDir<D>>) {
        let queue = if ticket.request.can_use_journal() {
            &mut self.journal_queue
        } else {
            &mut self.direct_queue
        };
        queue.next.push((id, ticket));
    }

    /// Submits the flushes that were added since the last call.
    pub fn submit(&mut self) {
        self.journal_queue.submit();
        self.direct_queue.submit();
    }
}

impl<D: Dir> Clone for Flusher<D> {
    fn clone(&self) -> Self {
        Self {
            journal_queue: FlushQueue::new(self.journal_queue.groups.clone()),
            direct_queue: FlushQueue::new(self.direct_queue.groups.clone()),
            threads: Arc::clone(&self.threads),
        }
    }
}

impl<D: Dir> Drop for Flusher<D> {
    fn drop(&mut self) {
        self.submit();
    }
}

/// Joins the threads when it is dropped.
struct RunningThreads<D: Dir> {
    shared: Arc<FlushThreads<D>>,
    /// In the order in which they exit.
    flush_threads: Vec<JoinHandle<()>>,
    checkpoint_thread: Option<JoinHandle<()>>,
}

impl<D: Dir> Drop for RunningThreads<D> {
    fn drop(&mut self) {
        let join = |thread: JoinHandle<()>| {
            if thread.join().is_err() {
                error!("a flush thread panicked");
            }
        };
        self.flush_threads.drain(..).for_each(join);

        self.shared.set_checkpoint_need(None);
        self.checkpoint_thread.take().into_iter().for_each(join);
    }
}

/// What the threads share.
struct FlushThreads<D: Dir> {
    dir: Arc<JournalDir<D>>,
    completed: Box<Completed>,
    metrics: FlushMetrics,
    /// `None` once no more flushes can reach the journal.
    checkpoint_need: Mutex<Option<CheckpointNeed>>,
    need_changed: Condvar,
}

/// Waits for a group, and adds all others that are waiting. Returns `None` when the senders are gone.
fn next_group<D: Dir>(groups: &mpsc::Receiver<Group<D>>) -> Option<Group<D>> {
    let mut group = groups.recv().ok()?;
    group.extend(groups.try_iter().flatten());
    Some(group)
}

impl<D: Dir> FlushThreads<D> {
    fn complete(&self, flushes: Vec<(TopicPartition, FlushDone)>, start: Instant) {
        if !flushes.is_empty() {
            let errors = flushes.iter().filter(|(_, flush)| flush.error.is_some());
            let duration = start.elapsed();
            self.metrics.record(flushes.len(), errors.count(), duration);
            (self.completed)(flushes, duration);
        }
    }

    /// Passes the flushes that turn out not to fit into the journal on to `fallback`.
    fn flush_to_journal(&self, groups: &mpsc::Receiver<Group<D>>, mut fallback: FlushQueue<D>) {
        while let Some(group) = next_group(groups) {
            let start = Instant::now();
            let requests: Vec<_> = group.iter().map(|(_, ticket)| &ticket.request).collect();
            let results = self.dir.write_to_journal(&requests);

            let mut flushes = Vec::with_capacity(group.len());
            for ((id, ticket), result) in group.into_iter().zip(results) {
                match result {
                    Some(result) => flushes.push((id, ticket.finish(result))),
                    None => fallback.next.push((id, ticket)),
                }
            }
            self.metrics.record_journaled(flushes.len());
            self.complete(flushes, start);
            fallback.submit();
            self.set_checkpoint_need(Some(self.dir.checkpoint_need()));
        }
    }

    fn sync_directly(&self, groups: &mpsc::Receiver<Group<D>>) {
        let mut syncer = Syncer::new(Arc::clone(&self.dir));
        while let Some(group) = next_group(groups) {
            let start = Instant::now();
            let (requests, mut flushes): (Vec<_>, Vec<_>) = group
                .into_iter()
                .map(|(id, ticket)| (ticket.request, (id, ticket.done)))
                .unzip();
            for ((_, flush), result) in flushes.iter_mut().zip(syncer.sync(requests)) {
                flush.error = result.err();
            }
            self.complete(flushes, start);
        }
    }

    fn set_checkpoint_need(&self, need: Option<CheckpointNeed>) {
        if std::mem::replace(&mut *self.checkpoint_need.lock(), need) != need {
            self.need_changed.notify_one();
        }
    }

    /// Waits until a checkpoint is due. Returns `false` when the flusher stops. An idle node has no timer.
    fn wait_for_checkpoint(&self) -> bool {
        let mut need = self.checkpoint_need.lock();
        self.need_changed
            .wait_while(&mut need, |need| *need == Some(CheckpointNeed::None));
        self.need_changed.wait_while_for(
            &mut need,
            |need| need.is_some_and(|need| need < CheckpointNeed::Urgent),
            CHECKPOINT_INTERVAL,
        );

        *need = need.map(|_| CheckpointNeed::None);
        need.is_some()
    }

    fn run_checkpoints(&self) {
        let mut syncer = Syncer::new(Arc::clone(&self.dir));
        while self.wait_for_checkpoint() {
            let checkpoint = self.dir.begin_checkpoint();
            let result = self.dir.sync_checkpoint(checkpoint, |requests| {
                if requests.len() > MAX_SERIAL_SYNCS {
                    return syncer.sync(requests);
                }
                let sync = |request: &SyncRequest<_>| request.run(&*self.dir);
                requests.iter().map(sync).collect()
            });
            std::thread::sleep(SEAL_DELAY);
            if let Err(error) = result.and_then(|()| self.dir.seal_checkpoint()) {
                warn!(%error, "a checkpoint of the journal has failed");
            }
        }
    }
}
