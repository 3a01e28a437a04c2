//! Runs disk work on several threads, because a disk can handle several requests at once.

use std::sync::{Arc, mpsc};
use std::thread;

use parking_lot::Mutex;
use tracing::warn;

/// Calls `work` for each item, on up to `threads` threads including this one. Returns the results in the order of the
/// items.
pub(crate) fn parallel_map<T: Send, R: Send>(
    items: Vec<T>,
    threads: usize,
    work: impl Fn(T) -> R + Sync,
) -> Vec<R> {
    let helpers = items.len().min(threads).saturating_sub(1);
    let queue = Mutex::new(items.into_iter().enumerate());
    let results = Mutex::new(Vec::new());

    let run = || {
        loop {
            let next = queue.lock().next();
            let Some((index, item)) = next else { return };
            let result = work(item);
            results.lock().push((index, result));
        }
    };

    thread::scope(|scope| {
        for _ in 0..helpers {
            let builder = thread::Builder::new().name("quorate-disk".to_owned());
            if let Err(error) = builder.spawn_scoped(scope, run) {
                // The threads that did start will do all the work.
                warn!(%error, "cannot start another thread for the disk");
                break;
            }
        }
        run();
    });

    let mut results = results.into_inner();
    results.sort_unstable_by_key(|(index, _)| *index);
    results.into_iter().map(|(_, result)| result).collect()
}

type Job = Box<dyn FnOnce() + Send>;

/// Threads for frequent work, for which starting a thread would cost more than the work itself. They start when they
/// are first needed, and exit after the pool is dropped.
pub(crate) struct WorkerPool {
    jobs: mpsc::Sender<Job>,
    queue: Arc<Mutex<mpsc::Receiver<Job>>>,
    threads: usize,
}

impl WorkerPool {
    pub(crate) fn new() -> Self {
        let (jobs, queue) = mpsc::channel();
        Self {
            jobs,
            queue: Arc::new(Mutex::new(queue)),
            threads: 0,
        }
    }

    /// Starts threads until there are `count`. Returns how many of them exist, which is fewer if the operating system
    /// refuses to start one.
    pub(crate) fn reserve(&mut self, count: usize) -> usize {
        while self.threads < count {
            let queue = Arc::clone(&self.queue);
            let run = move || {
                loop {
                    let next = queue.lock().recv();
                    let Ok(job) = next else { return };
                    job();
                }
            };

            let builder = thread::Builder::new().name("quorate-disk".to_owned());
            if let Err(error) = builder.spawn(run) {
                warn!(%error, "cannot start another thread for the disk");
                break;
            }
            self.threads += 1;
        }
        self.threads.min(count)
    }

    /// Runs `job` on the next free thread. At least one must have been reserved.
    pub(crate) fn spawn(&self, job: impl FnOnce() + Send + 'static) {
        let result = self.jobs.send(Box::new(job));
        result.expect("the pool owns the receiver");
    }
}
