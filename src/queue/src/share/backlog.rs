//! The records of a queue that the leader has read and that are not done yet, and which of them may be delivered.
//!
//! An open record that is not locked is in exactly one of five sets: ready, delayed, blocked, unreadable or dead.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use imbl::OrdMap;
use quorate_metadata::{KeyHash, MAX_OPEN_RECORDS, OpenRecord};
use quorate_types::{Bug, Offset, Timestamp, is_injected};

use crate::share::reads::{BacklogLimits, QueueRead, QueueRecord};

/// Identifies a [`KeyBacklog`] by its key and the offset at which it ends. A key has several only if key order was turned
/// off and on again while it was unfinished (Q7).
type KeyRun = (KeyHash, Offset);

/// The end of a run that still takes new records.
const ENDLESS: Offset = Offset::new(u64::MAX);

fn run_of(record: &OpenRecord) -> Option<KeyRun> {
    Some((record.key?, record.holds_until.unwrap_or(ENDLESS)))
}

/// A record that has not been delivered yet, and has no successors.
fn new_record(run: Option<KeyRun>, due: Option<Timestamp>) -> OpenRecord {
    OpenRecord {
        due,
        key: run.map(|(key, _)| key),
        holds_until: run.map(|(_, end)| end).filter(|end| *end != ENDLESS),
        ..OpenRecord::default()
    }
}

/// The unfinished records with one key that are delivered in order (Q7).
#[derive(Debug)]
struct KeyBacklog {
    /// The first one, which is open.
    head: Offset,
    /// The later ones, each with the time before which it must not be delivered.
    held: VecDeque<(Offset, Option<Timestamp>)>,
    /// Set while `held` is incomplete, because the rescan is still finding the records above this offset (Q8).
    rescan_above: Option<Offset>,
}

impl KeyBacklog {
    fn new(head: Offset) -> Self {
        Self {
            head,
            held: VecDeque::new(),
            rescan_above: None,
        }
    }

    /// Whether the head must stay open, because without it nothing would show that its successors are not done.
    fn lacks_successor(&self) -> bool {
        self.rescan_above.is_some() && self.held.is_empty() && !is_injected(Bug::FinishBeforeRescan)
    }

    fn has_successors(&self) -> bool {
        (self.rescan_above.is_some() || !self.held.is_empty()) && !is_injected(Bug::NoSuccessorFlag)
    }
}

#[derive(Debug, Default)]
pub(super) struct Backlog {
    /// The first offset that has not been read.
    next: Offset,
    open: OrdMap<Offset, OpenRecord>,
    keys: BTreeMap<KeyRun, KeyBacklog>,
    held_count: usize,
    /// The next offset that the rescan needs, until it has reached `next` (Q8).
    rescan_offset: Option<Offset>,
    ready: BTreeSet<Offset>,
    /// The ready records that must be delivered alone (Q14). They are not in `ready`.
    ready_suspects: BTreeSet<Offset>,
    suspect_count: u64,
    delayed: BTreeSet<(Timestamp, Offset)>,
    /// Waiting for the rescan, or for the image to show that the previous record of their key is done.
    blocked: BTreeSet<Offset>,
    /// Set aside until a read covers them (Q4).
    unreadable: BTreeSet<Offset>,
    /// Waiting to be written to the dead-letter topic (Q10).
    dead: BTreeSet<Offset>,
    /// The keys of records that have been finished since the last update was made, and of those in that update while
    /// the image does not show it.
    unstored_keys: BTreeSet<KeyHash>,
    storing_keys: BTreeSet<KeyHash>,
}

impl Backlog {
    pub(super) fn load(next: Offset, open: OrdMap<Offset, OpenRecord>) -> Self {
        let mut backlog = Self {
            next,
            open: open.clone(),
            ..Self::default()
        };
        for (offset, record) in open {
            backlog.suspect_count += u64::from(record.is_suspect);
            if is_injected(Bug::ForgetBackoff) {
                backlog.open[&offset].due = None;
            }
            // The log has lost the record at which the run ended.
            if record.holds_until > Some(next) {
                backlog.open[&offset].holds_until = None;
            }
            if let Some(run) = run_of(&backlog.open[&offset]) {
                let mut key_backlog = KeyBacklog::new(offset);
                if record.has_successors && !is_injected(Bug::NoRescan) {
                    key_backlog.rescan_above = Some(offset);
                    backlog.rescan_offset.get_or_insert(offset.next());
                }
                backlog.keys.insert(run, key_backlog);
            }
            backlog.schedule(offset);
        }
        backlog.end_rescan_if_complete();
        backlog
    }

    pub(super) fn next(&self) -> Offset {
        self.next
    }

    pub(super) fn open(&self) -> &OrdMap<Offset, OpenRecord> {
        &self.open
    }

    pub(super) fn rescan_offset(&self) -> Option<Offset> {
        self.rescan_offset
    }

    pub(super) fn ready(&self) -> &BTreeSet<Offset> {
        &self.ready
    }

    pub(super) fn ready_suspects(&self) -> &BTreeSet<Offset> {
        &self.ready_suspects
    }

    /// The number of open records that are suspects, whether or not they are ready.
    pub(super) fn suspect_count(&self) -> u64 {
        self.suspect_count
    }

    pub(super) fn dead(&self) -> &BTreeSet<Offset> {
        &self.dead
    }

    pub(super) fn is_blocked(&self, offset: Offset) -> bool {
        self.blocked.contains(&offset)
    }

    pub(super) fn held_count(&self) -> usize {
        self.held_count
    }

    pub(super) fn delayed_count(&self) -> usize {
        self.delayed.len()
    }

    pub(super) fn next_due(&self) -> Option<Timestamp> {
        self.delayed.first().map(|(due, _)| *due)
    }

    /// Puts an open record that is not locked into its set.
    pub(super) fn schedule(&mut self, offset: Offset) {
        let record = self.open[&offset];
        let is_blocked = |run @ (key, _): KeyRun| {
            self.unstored_keys.contains(&key)
                || self.storing_keys.contains(&key)
                || self.keys[&run].lacks_successor()
        };
        if run_of(&record).is_some_and(is_blocked) {
            self.blocked.insert(offset);
        } else if record.dead.is_some() {
            self.dead.insert(offset);
        } else if let Some(due) = record.due {
            self.delayed.insert((due, offset));
        } else {
            self.make_ready(offset);
        }
    }

    fn make_ready(&mut self, offset: Offset) {
        if self.open[&offset].is_suspect {
            self.ready_suspects.insert(offset);
        } else {
            self.ready.insert(offset);
        }
    }

    /// Takes an open record out of its set.
    pub(super) fn unschedule(&mut self, offset: Offset) {
        self.ready.remove(&offset);
        self.ready_suspects.remove(&offset);
        self.blocked.remove(&offset);
        self.unreadable.remove(&offset);
        self.dead.remove(&offset);
        if let Some(due) = self.open[&offset].due {
            self.delayed.remove(&(due, offset));
        }
    }

    pub(super) fn unreadable(&self) -> &BTreeSet<Offset> {
        &self.unreadable
    }

    /// Sets the ready records in a range aside.
    pub(super) fn set_aside(&mut self, range: Range<Offset>) {
        let suspects = self.ready_suspects.range(range.clone());
        let offsets: Vec<_> = self.ready.range(range).chain(suspects).copied().collect();
        for offset in offsets {
            self.unschedule(offset);
            self.unreadable.insert(offset);
        }
    }

    /// Makes the records in a range ready that were set aside.
    pub(super) fn take_back(&mut self, range: Range<Offset>) {
        while let Some(&offset) = self.unreadable.range(range.start..).next()
            && offset < range.end
        {
            self.unreadable.remove(&offset);
            self.make_ready(offset);
        }
    }

    /// Updates the open record of a key after its successors or its stored state have changed.
    fn refresh(&mut self, run: KeyRun) {
        let Some(key_backlog) = self.keys.get(&run) else {
            return;
        };
        let head = key_backlog.head;
        // Writing to the map would copy the part that it shares with the stored state.
        if self.open[&head].has_successors != key_backlog.has_successors() {
            self.open[&head].has_successors = key_backlog.has_successors();
        }
        if self.blocked.remove(&head) {
            self.schedule(head);
        }
    }

    /// Makes the delayed records ready whose time has come.
    pub(super) fn release_due(&mut self, now: Timestamp) {
        while let Some(&(due, offset)) = self.delayed.first()
            && due <= now
        {
            self.delayed.pop_first();
            self.make_ready(offset);
        }
    }

    /// Makes a record ready if it is still delayed until `due`.
    pub(super) fn release(&mut self, offset: Offset, due: Timestamp) {
        if self.delayed.remove(&(due, offset)) {
            self.make_ready(offset);
        }
    }

    pub(super) fn is_full(&self, limits: BacklogLimits) -> bool {
        let open_count = match self.open.get_min() {
            Some((first, _)) if is_injected(Bug::LimitOffsetRange) => {
                self.next.since(*first) as usize
            }
            _ => self.open.len(),
        };
        // Any offset that the rescan has not reached may be held back.
        let unscanned = self
            .rescan_offset
            .map_or(0, |offset| self.next.since(offset));
        open_count >= limits.max_open.min(MAX_OPEN_RECORDS)
            || self.held_count + unscanned as usize >= limits.max_held
    }

    /// Takes new records from `read` until `wanted` records are ready or a limit is reached.
    pub(super) fn read_new_records(
        &mut self,
        read: &QueueRead<'_>,
        wanted: usize,
        limits: BacklogLimits,
        has_key_order: bool,
    ) {
        if !read.range.contains(&self.next) {
            return;
        }
        for record in read.records_from(self.next) {
            if self.ready.len() >= wanted || self.is_full(limits) {
                self.next = record.offset;
                return;
            }
            self.add(record, has_key_order);
            self.next = record.offset.next();
        }
        self.next = read.range.end;
    }

    fn add(&mut self, record: &QueueRecord, has_key_order: bool) {
        let run = record.key.map(|key| (key, ENDLESS));
        let Some(run) = run else {
            return self.open_record(record.offset, None, record.deliver_at);
        };
        if !has_key_order {
            self.end_run(run, record.offset);
            return self.open_record(record.offset, None, record.deliver_at);
        }

        match self.keys.get(&run) {
            Some(key_backlog) if key_backlog.rescan_above.is_none() => self.hold_back(run, record),
            // The rescan will get here.
            Some(_) => {}
            None => {
                self.keys.insert(run, KeyBacklog::new(record.offset));
                self.open_record(record.offset, Some(run), record.deliver_at);
            }
        }
    }

    /// Ends a run, if it exists, so that the next leader does not take the records from `end` on for held back.
    fn end_run(&mut self, run @ (key, _): KeyRun, end: Offset) {
        if let Some(key_backlog) = self.keys.remove(&run) {
            self.open[&key_backlog.head].holds_until = Some(end);
            self.keys.insert((key, end), key_backlog);
        }
    }

    fn open_record(&mut self, offset: Offset, run: Option<KeyRun>, due: Option<Timestamp>) {
        let record = OpenRecord {
            has_successors: run.is_some_and(|run| self.keys[&run].has_successors()),
            ..new_record(run, due)
        };
        self.open.insert(offset, record);
        self.schedule(offset);
    }

    /// Opens a record that was done, without key order (Q20). Does nothing if it is not done, as after a reset.
    pub(super) fn reopen(&mut self, offset: Offset, retry: u32) {
        let holds_it = |backlog: &KeyBacklog| {
            let index = backlog
                .held
                .binary_search_by_key(&offset, |(held, _)| *held);
            index.is_ok()
        };
        let is_held = self.held_count > 0 && self.keys.values().any(holds_it);
        if offset < self.next && !is_held && !self.open.contains_key(&offset) {
            let record = OpenRecord {
                retry,
                ..OpenRecord::default()
            };
            self.open.insert(offset, record);
            self.schedule(offset);
        }
    }

    fn hold_back(&mut self, run: KeyRun, record: &QueueRecord) {
        if let Some(key_backlog) = self.keys.get_mut(&run) {
            key_backlog
                .held
                .push_back((record.offset, record.deliver_at));
            self.held_count += 1;
            self.refresh(run);
        }
    }

    /// The runs of a key that end above `offset`, in ascending order.
    fn runs_above(&self, key: KeyHash, offset: Offset) -> impl Iterator<Item = KeyRun> {
        let runs = self.keys.range((key, offset.next())..=(key, ENDLESS));
        runs.map(|(run, _)| *run)
    }

    /// Finds the records that an earlier leader had held back (Q8).
    pub(super) fn rescan(&mut self, read: &QueueRead<'_>) {
        let Some(start) = self
            .rescan_offset
            .filter(|start| read.range.contains(start))
        else {
            return;
        };

        let end = read.range.end.min(self.next);
        let records = read.records_from(start).iter();
        for record in records.take_while(|record| record.offset < end) {
            if let Some(run) = record
                .key
                .and_then(|key| self.runs_above(key, record.offset).next())
                && let Some(above) = self.keys[&run].rescan_above
                && record.offset > above
                // A retry has opened it.
                && self.open.get(&record.offset).is_none_or(|open| open.retry == 0)
            {
                self.hold_back(run, record);
            }
        }
        self.rescan_offset = Some(end);
        self.end_rescan_if_complete();
    }

    fn end_rescan_if_complete(&mut self) {
        if self
            .rescan_offset
            .take_if(|offset| *offset >= self.next)
            .is_none()
        {
            return;
        }

        let keys = self.keys.iter_mut();
        let completed = keys.filter_map(|(run, backlog)| backlog.rescan_above.take().map(|_| *run));
        for run in completed.collect::<Vec<_>>() {
            self.refresh(run);
        }
    }

    /// The first open record at or above `from` that `read` shows to be gone, and that may be finished (Q4).
    pub(super) fn next_missing(&self, read: &QueueRead<'_>, from: Offset) -> Option<Offset> {
        let is_covered = |offset: Offset| offset < read.range.end || is_injected(Bug::UnreadIsGone);
        let covered = self
            .open
            .range(from..)
            .take_while(|(offset, _)| is_covered(**offset));
        let mut missing = covered.filter(|(offset, _)| !read.has_record(**offset));
        // A dead record gets its dead letter even if its content is gone.
        let can_finish = |record: &OpenRecord| {
            let lacks_successor = |run| self.keys[&run].lacks_successor();
            record.dead.is_none() && !run_of(record).is_some_and(lacks_successor)
        };
        missing
            .find(|(_, record)| can_finish(record))
            .map(|(offset, _)| *offset)
    }

    /// Takes a record's counts and its new state after a delivery, and schedules it.
    pub(super) fn end_delivery(&mut self, offset: Offset, record: OpenRecord) {
        let earlier = std::mem::replace(&mut self.open[&offset], record);
        self.suspect_count += u64::from(record.is_suspect && !earlier.is_suspect);
        self.schedule(offset);
    }

    /// Removes a record that is done, and opens the next one with its key.
    pub(super) fn finish(&mut self, offset: Offset) {
        self.unschedule(offset);
        self.suspect_count -= u64::from(self.open[&offset].is_suspect);
        let Some(run @ (key, _)) = self.open.remove(&offset).as_ref().and_then(run_of) else {
            return;
        };
        let key_backlog = self.keys.get_mut(&run).expect("an open key has a backlog");
        let successor = key_backlog.held.pop_front();
        if key_backlog.held.len() < key_backlog.held.capacity() / 4 {
            key_backlog.held.shrink_to_fit();
        }

        // Until the image shows this record as done, a new leader would deliver it again. The next record of the key
        // must wait for that, even if it has not been read yet.
        let skips_wait = is_injected(Bug::SuccessorBeforeStored)
            || (successor.is_none() && is_injected(Bug::ForgetFinishedKey));
        if !skips_wait {
            self.unstored_keys.insert(key);
        }

        match successor {
            Some((offset, due)) => {
                key_backlog.head = offset;
                self.held_count -= 1;
                self.open_record(offset, Some(run), due);
            }
            None => drop(self.keys.remove(&run)),
        }
    }

    /// The records that would be open if these were finished.
    pub(super) fn open_after_finishing(&self, offsets: &[Offset]) -> OrdMap<Offset, OpenRecord> {
        let mut open = self.open.clone();
        for offset in offsets {
            if let Some(run) = open.remove(offset).as_ref().and_then(run_of)
                && let key_backlog = &self.keys[&run]
                && let Some(&(successor, due)) = key_backlog.held.front()
            {
                let record = OpenRecord {
                    has_successors: key_backlog.held.len() > 1
                        || key_backlog.rescan_above.is_some(),
                    ..new_record(Some(run), due)
                };
                open.insert(successor, record);
            }
        }
        open
    }

    pub(super) fn on_update_made(&mut self) {
        self.storing_keys.append(&mut self.unstored_keys);
    }

    pub(super) fn on_update_stored(&mut self) {
        for key in std::mem::take(&mut self.storing_keys) {
            for run in self.runs_above(key, Offset::ZERO).collect::<Vec<_>>() {
                self.refresh(run);
            }
        }
    }
}
