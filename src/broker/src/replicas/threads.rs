//! The threads of the replica loops. The first one recovers all logs, deals them out, and then starts the others.

use std::io;
use std::panic::resume_unwind;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use parking_lot::Mutex;
use quorate_config::TopicSettings;
use quorate_metadata::DamagedReplica;
use quorate_replication::{Recovery, log_options};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::oneshot;

use crate::error::BrokerError;
use crate::replicas::mailbox::Inbox;
use crate::replicas::replica_loop::ReplicaLoop;
use crate::replicas::shell::{ReplicaLoopParts, SharedFlusher};

/// Delivers the damaged replicas once the logs are recovered, for the registration (R9).
pub(crate) type RecoveryResult = oneshot::Receiver<Result<Vec<DamagedReplica>, BrokerError>>;

/// A replica loop that is ready to run.
struct PreparedLoop {
    runtime: Runtime,
    replica_loop: ReplicaLoop,
    inbox: Inbox,
}

impl PreparedLoop {
    fn run(self) {
        let runtime = self.runtime;
        // Run the loop as a task, because waking the future of `block_on` costs a system call even on this thread.
        let result = runtime.block_on(runtime.spawn(self.replica_loop.run(self.inbox)));
        // Do not wait for blocking tasks: a DNS lookup may still be running.
        runtime.shutdown_background();
        if let Err(error) = result {
            resume_unwind(error.into_panic());
        }
    }
}

/// The threads that have been started so far. Clones refer to the same threads.
#[derive(Clone, Default)]
pub(crate) struct LoopThreads(Arc<Mutex<Vec<JoinHandle<()>>>>);

impl LoopThreads {
    /// Starts recovering the logs, and returns at once. `inboxes` has one entry for each loop.
    pub(crate) fn start(
        parts: ReplicaLoopParts,
        inboxes: Vec<Inbox>,
    ) -> io::Result<(Self, RecoveryResult)> {
        let threads = Self::default();
        let others = threads.clone();
        let (sender, recovery) = oneshot::channel();

        threads.spawn(move || match others.recover_and_start(parts, inboxes) {
            Ok((first_loop, damaged)) => {
                let _gone = sender.send(Ok(damaged));
                first_loop.run();
            }
            Err(error) => {
                let _gone = sender.send(Err(error));
            }
        })?;
        Ok((threads, recovery))
    }

    fn spawn(&self, run: impl FnOnce() + Send + 'static) -> io::Result<()> {
        let builder = thread::Builder::new().name("quorate-plane".to_owned());
        let thread = builder.spawn(run)?;
        self.0.lock().push(thread);
        Ok(())
    }

    /// Opens every partition in the data directory, and starts all loops except the first, which it returns.
    fn recover_and_start(
        self,
        parts: ReplicaLoopParts,
        inboxes: Vec<Inbox>,
    ) -> Result<(PreparedLoop, Vec<DamagedReplica>), BrokerError> {
        let flusher = SharedFlusher::start(&parts)?;
        let directory = parts.directory.state();
        let progress = &parts.progress;
        let partitions = directory.partitions()?;
        progress.begin_recovery(partitions.len());
        let options = log_options(&TopicSettings::default());
        let Recovery { mut logs, damaged } =
            Recovery::run(directory, partitions, options, || progress.on_log_opened())?;

        let mut loops = Vec::new();
        for (lanes, inbox) in parts.mailboxes.count().loops().zip(inboxes) {
            let runtime = Builder::new_current_thread().enable_all().build()?;
            let own_logs = logs.extract_if(.., |(id, _)| lanes.contains(id));
            let replica_loop = ReplicaLoop::new(parts.clone(), lanes, flusher.clone(), own_logs)?;
            loops.push(PreparedLoop {
                runtime,
                replica_loop,
                inbox,
            });
        }

        let first_loop = loops.remove(0);
        for other_loop in loops {
            self.spawn(|| other_loop.run())?;
        }
        Ok((first_loop, damaged))
    }

    /// Whether any thread has ended.
    pub(crate) fn has_any_ended(&self) -> bool {
        self.0.lock().iter().any(JoinHandle::is_finished)
    }

    /// Blocks until all threads have ended, and returns whether none has panicked. Call it only when every loop has
    /// stopped or failed, because no further thread starts then.
    pub(crate) fn join(&self) -> bool {
        let threads = std::mem::take(&mut *self.0.lock());
        let panics = threads.into_iter().filter_map(|thread| thread.join().err());
        panics.count() == 0
    }
}
