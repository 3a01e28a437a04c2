//! Closes all logs when the broker stops.

use std::collections::BTreeMap;

use quorate_log::{FlushDone, LogError, PartitionLog};
use quorate_replication::ProduceError;
use quorate_types::TopicPartition;
use tracing::error;

use crate::Disk;
use crate::mailbox::{Inbox, Mail};
use crate::replica_loop::ReplicaLoop;

impl ReplicaLoop {
    /// Closes every log and returns whether all closed without an error. Of the remaining mail only finished
    /// flushes count: the kernel reports a sync error once, so the final sync would not see it again (R13).
    pub(crate) fn stop(&mut self, remaining: Vec<Mail>, inbox: &mut Inbox) -> bool {
        self.publish();
        self.send_answers();
        for (_, produce) in std::mem::take(&mut self.unanswered) {
            let _gone = produce.answer.send(Err(ProduceError::LeadershipLost));
        }
        self.flusher.finish();
        self.saver.finish();
        let notices = std::iter::from_fn(|| inbox.notices.try_recv().ok());
        let mut flushed: BTreeMap<TopicPartition, FlushDone> = remaining
            .into_iter()
            .chain(notices)
            .filter_map(|mail| match mail {
                Mail::Flushed(done) => Some(done),
                _ => None,
            })
            .flatten()
            .collect();
        let mut logs = Vec::with_capacity(self.slots.len());
        for (id, slot) in std::mem::take(&mut self.slots) {
            self.hosted.remove(&id);
            slot.hosted.retire();
            logs.push((slot.replica.into_log(), flushed.remove(&id)));
        }
        self.close_all(logs)
    }

    fn close_all(&self, logs: Vec<(PartitionLog<Disk>, Option<FlushDone>)>) -> bool {
        let mut is_clean = true;
        let mut failed = |name: &str, error: &LogError| {
            error!(partition = name, %error, "could not close a log cleanly; it will be recovered at the next start");
            is_clean = false;
        };
        let mut flushed = Vec::with_capacity(logs.len());
        for (mut log, last) in logs {
            match last.map_or(Ok(()), |done| log.complete_flush(done)) {
                Ok(()) => flushed.push(log),
                Err(error) => failed(log.name(), &error),
            }
        }
        let names: Vec<_> = flushed.iter().map(|log| log.name().to_owned()).collect();
        let (dir, progress) = (self.directory.dir(), &self.progress);
        let closed = PartitionLog::close_all(&dir, flushed, || progress.record());
        for (name, closed) in names.iter().zip(closed) {
            if let Err(error) = closed {
                failed(name, &error);
            }
        }
        is_clean
    }
}
