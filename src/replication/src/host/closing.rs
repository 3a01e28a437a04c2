//! Stops a host and closes its logs.

use std::sync::Arc;

use quorate_log::{Dir, LogError, PartitionLog};
use tracing::error;

use crate::events::Event;
use crate::host::ReplicaHost;
use crate::host::deferred_events::DeferredEvents;
use crate::host::shell::{Input, Output, Shell};

impl<D: Dir, P> ReplicaHost<D, P> {
    /// Begins to stop. From now on, the host ignores all inputs except the results of disk jobs and flushes.
    ///
    /// The shell must then pass on inputs while the host [has disk jobs](Self::has_disk_jobs), end the turn, pass on the
    /// results of all flushes, and call [`Self::close`]. It must fail the produce requests that got no response.
    pub fn begin_stop(&mut self) {
        self.is_stopping = true;
        // In the last turn, a deferred view could lend a replica to a thread for which nobody waits (R9).
        self.deferred = DeferredEvents::new(self.options.deferral);
    }

    pub(super) fn handle_while_stopping(&mut self, shell: &mut impl Shell<D, P>, input: Input<D>) {
        match input {
            Input::DiskJobDone(done) => self.on_disk_job_done(shell, done),
            Input::Event(_, event) => self.keep_flush(event),
            _ => {}
        }
    }

    /// Keeps the result of a flush, and drops any other event. The kernel reports an fsync error only once, so the final
    /// sync would not see it again (R13).
    pub(super) fn keep_flush(&mut self, event: Event) {
        if let Event::Flushed(flush) = event {
            // A partition that was removed and added again may also have a result for its earlier log.
            self.last_flushes.insert(flush.log, flush);
        }
    }

    /// Closes every log, and returns whether all of them closed without an error. Blocks on the disk, and calls
    /// `on_progress` periodically.
    pub fn close(
        mut self,
        shell: &mut impl Shell<D, P>,
        dir: &Arc<D>,
        on_progress: impl Fn() + Sync,
    ) -> bool {
        let mut is_clean = true;
        let mut on_failure = |name: &str, error: &LogError| {
            error!(partition = name, %error, "could not close a log cleanly; it will be recovered at the next start");
            is_clean = false;
        };

        let mut logs = Vec::with_capacity(self.slots.len());
        for slot in self.slots.into_values() {
            shell.perform(Output::Retire(slot.published));
            let mut log = slot.replica.into_log();
            let last_flush = self.last_flushes.remove(&log.instance());
            match last_flush.map_or(Ok(()), |flush| log.complete_flush(flush)) {
                Ok(()) => logs.push(log),
                Err(error) => on_failure(log.name(), &error),
            }
        }

        let names: Vec<_> = logs.iter().map(|log| log.name().to_owned()).collect();
        let results = PartitionLog::close_all(dir, logs, on_progress);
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
