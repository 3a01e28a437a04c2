//! When a log saves what an opening needs, and what that is (S21).

use std::sync::Arc;
use std::time::Duration;

use quorate_types::Offset;

use crate::checkpoint::frame;
use crate::dir::Dir;
use crate::index::StoredIndex;
use crate::partition_log::PartitionLog;
use crate::save::{FileWork, RemovalTicket, SaveTicket};
use crate::segment::Segment;
use crate::settled_end::SettledEnd;

/// An active segment with new records is saved this often, or after [`LogOptions::save_bytes`](crate::LogOptions).
const SAVE_INTERVAL: Duration = Duration::from_secs(10);

/// A start reads fewer bytes than these in less time than it takes to save them every 10 s.
const FEW_BYTES: u64 = 8 << 10;

/// An active segment with few new records is saved this often.
const SAVE_INTERVAL_FEW: Duration = Duration::from_secs(600);

/// How long to wait before another try to remove deleted segments while earlier work is not done.
const REMOVAL_RETRY: Duration = Duration::from_secs(1);

impl<D: Dir> PartitionLog<D> {
    /// What has to be saved of the active segment now.
    pub(crate) fn save_ticket(&mut self) -> SaveTicket<D> {
        self.unsaved_bytes = 0;
        let mut ticket = self.index_ticket(&self.active, self.log_end);
        ticket.producers = Some(frame(&self.producers.encode()));
        ticket
    }

    /// Saves the index of a segment that ends at `end`.
    pub(crate) fn index_ticket(&self, segment: &Arc<Segment<D>>, end: Offset) -> SaveTicket<D> {
        let mut stored = StoredIndex::empty(segment.base);
        stored.index.copy_totals(&segment.index.read());
        stored.size = segment.size();
        stored.end = end;
        stored.epochs = self.epochs.between(segment.base, end);
        SaveTicket {
            dir: Arc::clone(&self.dir),
            folder: self.path.clone(),
            segment: Arc::clone(segment),
            stored,
            producers: None,
            gate: Arc::clone(&self.save_gate),
            generation: self.generation,
        }
    }

    /// Work on files that is due: saves of segments that were closed, and of the active one after some time or many
    /// bytes, and the removal of deleted segments. None while earlier work is not done: a slow disk does not let it pile
    /// up. `now` is any monotonic time.
    pub fn take_file_work(&mut self, now: Duration) -> Vec<FileWork<D>> {
        // Every ticket has a reference to the gate.
        if Arc::strong_count(&self.save_gate) > 1 + self.closed_saves.len() {
            self.saved_at = now;
            return Vec::new();
        }
        let mut saves = std::mem::take(&mut self.closed_saves);
        let is_due = self.next_file_work().is_some_and(|at| at <= now)
            || self.unsaved_bytes >= self.options.save_bytes;
        if is_due && self.failed.is_none() {
            saves.push(self.save_ticket());
        }
        let removal = self.removal_ticket().map(FileWork::Remove);
        let due: Vec<_> = saves
            .into_iter()
            .map(FileWork::Save)
            .chain(removal)
            .collect();
        if !due.is_empty() {
            self.saved_at = now;
        }
        due
    }

    /// The removal of deleted segments, if there are any. Their saves must run before it.
    pub(crate) fn removal_ticket(&mut self) -> Option<RemovalTicket<D>> {
        let has_deleted = std::mem::take(&mut self.has_deleted);
        has_deleted.then(|| RemovalTicket {
            dir: Arc::clone(&self.dir),
            folder: self.path.clone(),
            start: self.flushed_start(),
            gate: Arc::clone(&self.save_gate),
            generation: self.generation,
        })
    }

    /// When [`Self::take_file_work`] has something to return; `None` if there is no work.
    pub fn next_file_work(&self) -> Option<Duration> {
        if self.has_deleted {
            return Some(self.saved_at + REMOVAL_RETRY);
        }
        let has_news = self.unsaved_bytes > 0 && self.failed.is_none();
        let interval = if self.unsaved_bytes < FEW_BYTES {
            SAVE_INTERVAL_FEW
        } else {
            SAVE_INTERVAL
        };
        has_news.then(|| self.saved_at + interval)
    }

    /// Returns a function that makes all tickets of this log do nothing, and waits for the one that runs. Call it before the
    /// directory is deleted: a later log of this partition gets the same path.
    pub fn ticket_canceller(&self) -> impl FnOnce() + Send + use<D> {
        let gate = Arc::clone(&self.save_gate);
        move || *gate.lock() = u64::MAX
    }

    /// Raises the generation, so that saves and flushes that were begun before no longer count.
    pub(crate) fn next_generation(&mut self) {
        self.generation += 1;
        self.settled = SettledEnd::default();
        if let Some(flight) = &mut self.in_flight {
            flight.start = Offset::ZERO;
        }
        *self.save_gate.lock() = self.generation;
    }
}
