//! Closes all logs when the broker stops.

use std::collections::BTreeMap;

use quorate_log::{FlushDone, LogError, PartitionLog};
use quorate_replication::ProduceError;
use tracing::error;

use crate::Disk;
use crate::replicas::mailbox::{Inbox, Mail};
use crate::replicas::replica_loop::ReplicaLoop;

impl ReplicaLoop {
    /// Closes every log and returns whether all closed without an error. The remaining mail is dropped, except for the
    /// results of flushes: the kernel reports an fsync error only once, so the final sync would not see it again (R13).
    pub(crate) fn stop(&mut self, remaining: Vec<Mail>, inbox: &mut Inbox) -> bool {
        self.publish();
        self.send_answers();
        for (_, produce) in std::mem::take(&mut self.unanswered) {
            let _gone = produce.reply_tx.send(Err(ProduceError::LeadershipLost));
        }

        self.flusher.finish();
        self.saver.finish();
        let notices = std::iter::from_fn(|| inbox.notices.try_recv().ok());
        let mut flushes: BTreeMap<u64, FlushDone> = remaining
            .into_iter()
            .chain(notices)
            .filter_map(|mail| match mail {
                Mail::Flushed(flushes) => Some(flushes),
                _ => None,
            })
            .flatten()
            // A partition that was removed and added again may also have a result for its earlier log.
            .map(|(_, flush)| (flush.log, flush))
            .collect();

        let mut logs = Vec::with_capacity(self.slots.len());
        for (id, slot) in std::mem::take(&mut self.slots) {
            self.hosted.remove(&id);
            slot.hosted.retire();
            let log = slot.replica.into_log();
            let last_flush = flushes.remove(&log.instance());
            logs.push((log, last_flush));
        }
        self.close_all(logs)
    }

    fn close_all(&self, logs: Vec<(PartitionLog<Disk>, Option<FlushDone>)>) -> bool {
        let mut is_clean = true;
        let mut on_failure = |name: &str, error: &LogError| {
            error!(partition = name, %error, "could not close a log cleanly; it will be recovered at the next start");
            is_clean = false;
        };

        let mut flushed_logs = Vec::with_capacity(logs.len());
        for (mut log, last_flush) in logs {
            match last_flush.map_or(Ok(()), |flush| log.complete_flush(flush)) {
                Ok(()) => flushed_logs.push(log),
                Err(error) => on_failure(log.name(), &error),
            }
        }

        let names: Vec<_> = flushed_logs
            .iter()
            .map(|log| log.name().to_owned())
            .collect();
        let dir = self.directory.dir();
        let progress = &self.progress;
        let results = PartitionLog::close_all(&dir, flushed_logs, || progress.record());
        assert_eq!(
            results.len(),
            names.len(),
            "a shutdown is clean only if every log was closed"
        );
        for (name, result) in names.iter().zip(results) {
            if let Err(error) = result {
                on_failure(name, &error);
            }
        }
        is_clean
    }
}
