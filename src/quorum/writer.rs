//! The thread that writes the Raft log. It does all writes in order, and makes those that wait
//! durable with one sync (group commit). It removes purged entries in small steps between them: a
//! purge may have hundreds of megabytes, and an election must not wait for that.

use std::io;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use openraft::storage::IOFlushed;
use parking_lot::Mutex;
use tokio::sync::mpsc::error::TryRecvError;
use tokio::sync::{mpsc, oneshot};

use crate::codec::entry_size;
use crate::disk::{CHUNK_BYTES, Disk, PURGE_BATCH};
use crate::ids::{Entry, RaftLogId, TypeConfig, Vote};
use crate::log_state::LogState;

/// Writes that share a sync.
const MAX_GROUP: usize = 256;
/// Time between two steps of a purge, unless appends call for more. At full speed, a purge of 64 MB on three nodes made
/// commits take 100 ms.
const PURGE_PAUSE: Duration = Duration::from_millis(20);
/// How often the thread looks for writes while a purge pauses.
const PURGE_POLL: Duration = Duration::from_millis(1);

pub(crate) enum Write {
    Append(Vec<Entry>, IOFlushed<TypeConfig>),
    Vote(Vote, ResultSender),
    /// Nobody waits for it to be durable: it only saves work after a restart.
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
            // The caller may have given up. Then nobody relies on the write.
            Self::Caller(done) => drop(done.send(result)),
        }
    }
}

/// `io::Error` has no `Clone`, but every caller of a failed group needs one.
fn clone_error(error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), error.to_string())
}

/// Runs until every sender is dropped. After an error it writes nothing more (R13): nobody knows
/// what the disk holds then, so the node has to restart.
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
                received => received,
            }
        } else {
            match queue.try_recv() {
                // The next opening removes the rest.
                Err(TryRecvError::Disconnected) => break,
                received => received.ok(),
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
    /// Entries up to this index are marked as removed, and some are still there.
    purged: Option<u64>,
    /// Keys that were appended since the last step of that removal.
    appended_keys: usize,
    removed_at: Instant,
    failed: Option<io::Error>,
}

impl Writer {
    /// Does the writes of a group, syncs them, and tells those who wait.
    fn write(&mut self, group: &mut Vec<Write>) {
        let mut waiting = Vec::with_capacity(group.len());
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
                    waiting.push(Waiter::Append(callback));
                }
                Write::Vote(_, done) | Write::Truncate(_, done) => {
                    waiting.push(Waiter::Caller(done));
                }
                Write::Purge(up_to, done) => {
                    purged = Some(up_to.index);
                    waiting.push(Waiter::Caller(done));
                }
                Write::Committed(_) => {}
            }
        }
        if self.failed.is_none()
            && !waiting.is_empty()
            && let Err(error) = self.disk.sync()
        {
            self.failed = Some(error);
        }
        let purging = purged.or(self.purged);
        self.purged = purging.filter(|_| self.failed.is_none());
        for waiter in waiting {
            let result = self.failed.as_ref().map(clone_error);
            waiter.complete(result.map_or(Ok(()), Err));
        }
    }

    fn is_removal_due(&self) -> bool {
        self.appended_keys * 2 >= PURGE_BATCH || self.removed_at.elapsed() >= PURGE_PAUSE
    }

    /// Removes purged entries, at least twice as fast as new ones are appended.
    fn remove_purged(&mut self) {
        while let Some(index) = self.purged.filter(|_| self.is_removal_due()) {
            let removed = self.disk.remove_purged(index);
            self.appended_keys = self.appended_keys.saturating_sub(PURGE_BATCH / 2);
            self.removed_at = Instant::now();
            if !matches!(removed, Ok(true)) {
                self.purged = None;
            }
            if let Err(error) = removed {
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
