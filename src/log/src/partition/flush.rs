//! Group commit. Each log hands over its unsynced files as a [`FlushTicket`]. One thread syncs the tickets of all
//! partitions together and reports the results.

use std::io;
use std::sync::Arc;
use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::Instant;

use quorate_types::{Offset, TopicPartition};
use tracing::error;

use crate::fs::Dir;
use crate::metrics::FlushMetrics;
use crate::sync::{SyncRequest, Syncer};

/// What must be synced for one log.
pub struct FlushTicket<D: Dir> {
    pub(crate) dir: Arc<D>,
    pub(crate) request: SyncRequest<D>,
    /// What to report if the request succeeds.
    pub(crate) done: FlushDone,
}

/// The result of a flush.
#[derive(Debug)]
pub struct FlushDone {
    /// Every record below this offset is on disk, unless there was an error.
    pub end: Offset,
    /// The log's truncation counter when the flush began. The log ignores `end` if it has been truncated since.
    pub generation: u64,
    /// Identifies the log that was flushed. See [`PartitionLog::instance`](crate::PartitionLog::instance).
    pub log: u64,
    /// The disk's error. The data of this flush must then be treated as lost (R13).
    pub error: Option<io::Error>,
}

impl<D: Dir> FlushTicket<D> {
    /// Syncs the files. Blocks on the disk.
    pub fn run(self) -> FlushDone {
        FlushDone {
            error: self.request.run(&self.dir).err(),
            ..self.done
        }
    }
}

/// The thread that syncs all logs of a data directory. Dropping it waits for all submitted flushes.
pub struct Flusher<D: Dir> {
    next: Group<D>,
    // Each log has at most one ticket in flight, so the number of logs bounds the channel.
    groups: Option<mpsc::Sender<Group<D>>>,
    thread: Option<JoinHandle<()>>,
}

/// Logs that are synced together.
type Group<D> = Vec<(TopicPartition, FlushTicket<D>)>;

impl<D: Dir> Flusher<D> {
    /// Starts the thread. It calls `completed` with the results of each group.
    ///
    /// # Errors
    /// An I/O error if the thread cannot be started.
    pub fn start(
        dir: Arc<D>,
        completed: impl Fn(Vec<(TopicPartition, FlushDone)>) + Send + 'static,
    ) -> io::Result<Self> {
        let (groups, queue) = mpsc::channel::<Group<D>>();
        let thread = std::thread::Builder::new()
            .name("quorate-flush".to_owned())
            .spawn(move || {
                let flushes = FlushMetrics::new();
                let mut syncer = Syncer::new(dir);
                while let Ok(mut group) = queue.recv() {
                    group.extend(queue.try_iter().flatten());

                    let start_time = Instant::now();
                    let results = sync_group(&mut syncer, group);
                    let errors = results.iter().filter(|(_, flush)| flush.error.is_some());
                    flushes.record(results.len(), errors.count(), start_time.elapsed());
                    completed(results);
                }
            })?;
        Ok(Self {
            next: Vec::new(),
            groups: Some(groups),
            thread: Some(thread),
        })
    }

    /// Adds a flush to the next group.
    pub fn add(&mut self, id: TopicPartition, ticket: FlushTicket<D>) {
        self.next.push((id, ticket));
    }

    /// Submits the group of flushes that were added since the last call.
    pub fn submit(&mut self) {
        if !self.next.is_empty()
            && let Some(groups) = &self.groups
            && groups.send(std::mem::take(&mut self.next)).is_err()
        {
            error!("the flush thread has exited; restart the node");
        }
    }

    /// Completes all flushes, then stops the thread. Flushes that are submitted later are ignored.
    pub fn finish(&mut self) {
        self.submit();
        self.groups = None;
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            error!("the flush thread panicked");
        }
    }
}

impl<D: Dir> Drop for Flusher<D> {
    fn drop(&mut self) {
        self.finish();
    }
}

fn sync_group<D: Dir>(syncer: &mut Syncer<D>, group: Group<D>) -> Vec<(TopicPartition, FlushDone)> {
    let (requests, mut flushes): (Vec<_>, Vec<_>) = group
        .into_iter()
        .map(|(id, ticket)| (ticket.request, (id, ticket.done)))
        .unzip();
    for ((_, flush), result) in flushes.iter_mut().zip(syncer.sync(requests)) {
        flush.error = result.err();
    }
    flushes
}
