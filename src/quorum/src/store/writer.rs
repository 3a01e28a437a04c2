//! The thread that writes the Raft log. It performs all writes in order, and makes the queued ones durable with a
//! single sync (group commit). Between groups, it removes purged entries in small steps, because a purge can cover
//! hundreds of megabytes and must not delay an election.

use std::io;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use openraft::storage::IOFlushed;
use parking_lot::Mutex;
use tokio::sync::mpsc::error::TryRecvError;
use tokio::sync::{mpsc, oneshot};

use crate::codec::entry_size;
use crate::ids::{Entry, RaftLogId, TypeConfig, Vote};
use crate::store::disk::{CHUNK_BYTES, Disk, PURGE_BATCH};
use crate::store::log_state::LogState;

/// The maximum number of writes that share one sync.
const MAX_GROUP: usize = 256;
/// The pause between the removal of two batches of purged entries. It is skipped if entries are appended so fast that
/// removal would fall behind. Without a pause, purging 64 MB on three nodes raised the commit latency to 100 ms.
const PURGE_PAUSE: Duration = Duration::from_millis(20);
/// The polling interval for new writes while a purge is paused.
const PURGE_POLL: Duration = Duration::from_millis(1);

pub(crate) enum Write {
    Append(Vec<Entry>, IOFlushed<TypeConfig>),
    Vote(Vote, ResultSender),
    /// Saves the commit index. It need not be durable, because it only saves work after a restart.
    Committed(Option<RaftLogId>),
    /// Removes all entries from this index on.
    Truncate(u64, ResultSender),
    /// Removes all entries up to this one, which a snapshot covers.
    Purge(RaftLogId, ResultSender),
}

type ResultSender = oneshot::Sender<io::Result<()>>;

/// Where the result of a write goes.
enum Waiter {
    Append(IOFlushed<TypeConfig>),
    Caller(ResultSender),
}

impl Waiter {
    fn complete(self, result: io::Result<()>) {
        match self {
            Self::Append(callback) => callback.io_completed(result),
            Self::Caller(sender) => {
                // The caller may have stopped waiting, in which case nothing relies on the write.
                let _ = sender.send(result);
            }
        }
    }
}

/// `io::Error` has no `Clone`, but every caller of a failed group needs one.
fn clone_error(error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), error.to_string())
}

/// Runs until every sender is dropped. After an error, it writes nothing more (R13), because the state of the disk is
/// unknown and the node has to restart.
pub(crate) fn run(disk: Arc<Disk>, state: Arc<Mutex<LogState>>, mut queue: mpsc::Receiver<Write>) {
    let mut writer = Writer {
        disk,
        state,
        purged: None,
        appended_keys: 0,
        removed_at: Instant::now(),
        failed: None,
    };
    let mut group = Vec::with_capacity(MAX_GROUP);

    loop {
        let first = if writer.purged.is_none() {
            match queue.blocking_recv() {
                None => break,
                result => result,
            }
        } else {
            match queue.try_recv() {
                // The remaining purged entries are removed at the next start.
                Err(TryRecvError::Disconnected) => break,
                result => result.ok(),
            }
        };
        if first.is_none() && !writer.is_removal_due() {
            thread::sleep(PURGE_POLL);
            continue;
        }

        #[cfg(test)]
        let power = writer.disk.power.clone();
        #[cfg(test)]
        let _held_for_the_group = power.as_ref().map(|supply| supply.working());
        if let Some(write) = first {
            writer.state.lock().writing_since = Some(Instant::now());
            group.push(write);
            while group.len() < MAX_GROUP
                && let Ok(next) = queue.try_recv()
            {
                group.push(next);
            }
            writer.write(&mut group);
            writer.state.lock().writing_since = (!queue.is_empty()).then(Instant::now);
        }

        writer.remove_purged();
    }

    if writer.failed.is_none()
        && let Err(error) = writer.disk.sync()
    {
        tracing::error!(%error, "the Raft log could not be synced when it was closed");
    }
}

struct Writer {
    disk: Arc<Disk>,
    state: Arc<Mutex<LogState>>,
    /// The index up to which entries are marked as purged, while some of them remain to be removed.
    purged: Option<u64>,
    /// The number of appended sled keys that removal has not yet made up for. Each removed batch makes up for half
    /// of [`PURGE_BATCH`].
    appended_keys: usize,
    removed_at: Instant,
    failed: Option<io::Error>,
}

impl Writer {
    /// Performs a group of writes, syncs them, and notifies their waiters.
    fn write(&mut self, group: &mut Vec<Write>) {
        let mut waiters = Vec::with_capacity(group.len());
        let mut purged = None;
        for write in group.drain(..) {
            if self.failed.is_none()
                && let Err(error) = execute(&self.disk, &self.state, &write)
            {
                self.failed = Some(error);
            }
            match write {
                Write::Append(entries, callback) => {
                    let keys = |entry| entry_size(entry) / CHUNK_BYTES + 1;
                    self.appended_keys += entries.iter().map(keys).sum::<usize>();
                    waiters.push(Waiter::Append(callback));
                }
                Write::Vote(_, sender) | Write::Truncate(_, sender) => {
                    waiters.push(Waiter::Caller(sender));
                }
                Write::Purge(up_to, sender) => {
                    purged = Some(up_to.index);
                    waiters.push(Waiter::Caller(sender));
                }
                Write::Committed(_) => {}
            }
        }

        if self.failed.is_none()
            && !waiters.is_empty()
            && let Err(error) = self.disk.sync()
        {
            self.failed = Some(error);
        }

        self.purged = if self.failed.is_none() {
            purged.or(self.purged)
        } else {
            None
        };
        for waiter in waiters {
            let result = match &self.failed {
                Some(error) => Err(clone_error(error)),
                None => Ok(()),
            };
            waiter.complete(result);
        }
    }

    fn is_removal_due(&self) -> bool {
        self.appended_keys * 2 >= PURGE_BATCH || self.removed_at.elapsed() >= PURGE_PAUSE
    }

    /// Removes purged entries, at least twice as fast as new ones are appended.
    fn remove_purged(&mut self) {
        while let Some(index) = self.purged
            && self.is_removal_due()
        {
            let result = self.disk.remove_purged(index);
            self.appended_keys = self.appended_keys.saturating_sub(PURGE_BATCH / 2);
            self.removed_at = Instant::now();
            if !matches!(result, Ok(true)) {
                self.purged = None;
            }
            if let Err(error) = result {
                self.failed = Some(error);
            }
        }

        if self.purged.is_none() {
            self.appended_keys = 0;
        }
    }
}

fn execute(disk: &Disk, state: &Mutex<LogState>, write: &Write) -> io::Result<()> {
    match write {
        Write::Append(entries, _) => {
            disk.append(entries)?;
            if let Some(last) = entries.last() {
                state.lock().evict_written(last.log_id.index);
            }
            Ok(())
        }
        Write::Vote(vote, _) => disk.set_vote(vote),
        Write::Committed(committed) => disk.set_committed(committed),
        Write::Truncate(from, _) => disk.truncate(*from),
        Write::Purge(purged, _) => disk.set_purged(purged),
    }
}
