//! Runs disk work on several threads, because a disk can handle several requests at once.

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
