//! A flush of one log. The log hands over its unsynced files as a [`FlushTicket`], another thread makes them durable, and
//! the log receives the result as a [`FlushDone`].

use std::io;
use std::sync::Arc;

use quorate_types::Offset;

use crate::fs::Dir;
use crate::journal::dir::JournalDir;
use crate::sync::SyncRequest;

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
    /// Syncs the files directly. Blocks on the disk.
    pub fn run(self) -> FlushDone {
        let result = self.request.run(&self.dir);
        self.finish(result)
    }

    pub(crate) fn finish(self, result: io::Result<()>) -> FlushDone {
        FlushDone {
            error: result.err(),
            ..self.done
        }
    }
}

impl<D: Dir> FlushTicket<JournalDir<D>> {
    /// Runs flushes of logs in `dir` together on this thread, through the journal where possible. Returns the results
    /// in the same order.
    pub fn run_group(dir: &JournalDir<D>, tickets: Vec<Self>) -> Vec<FlushDone> {
        let requests: Vec<_> = tickets.iter().map(|ticket| &ticket.request).collect();
        let results = dir.sync_files(&requests);
        let finish = |(ticket, result): (Self, _)| ticket.finish(result);
        tickets.into_iter().zip(results).map(finish).collect()
    }
}
