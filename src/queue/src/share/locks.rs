//! The locks that workers hold on records (Q5). They exist only in the leader's memory.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_types::Offset;

/// Identifies a worker's session at a leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct WorkerSession(pub u64);

#[derive(Debug, Default)]
pub(super) struct Locks {
    /// The holder of each lock, and when it expires.
    by_offset: BTreeMap<Offset, (WorkerSession, Duration)>,
    by_expiry: BTreeSet<(Duration, Offset)>,
    /// A session without locks has no entry.
    by_session: BTreeMap<WorkerSession, BTreeSet<Offset>>,
    /// The locks whose holders have had no other record since they got this one (Q14).
    alone: BTreeSet<Offset>,
}

impl Locks {
    pub(super) fn len(&self) -> usize {
        self.by_offset.len()
    }

    pub(super) fn holder(&self, offset: Offset) -> Option<WorkerSession> {
        self.by_offset.get(&offset).map(|(session, _)| *session)
    }

    pub(super) fn count_of(&self, session: WorkerSession) -> usize {
        self.by_session.get(&session).map_or(0, BTreeSet::len)
    }

    pub(super) fn first_of(&self, session: WorkerSession) -> Option<Offset> {
        self.by_session.get(&session)?.first().copied()
    }

    /// The lock that expires first.
    pub(super) fn next_expiry(&self) -> Option<(Duration, Offset)> {
        self.by_expiry.first().copied()
    }

    pub(super) fn is_alone(&self, offset: Offset) -> bool {
        self.alone.contains(&offset)
    }

    pub(super) fn mark_alone(&mut self, offset: Offset) {
        self.alone.insert(offset);
    }

    pub(super) fn mark_shared(&mut self, offset: Offset) {
        self.alone.remove(&offset);
    }

    /// Locks a record that has no lock.
    pub(super) fn insert(&mut self, offset: Offset, session: WorkerSession, expires_at: Duration) {
        self.by_offset.insert(offset, (session, expires_at));
        self.by_expiry.insert((expires_at, offset));
        self.by_session.entry(session).or_default().insert(offset);
    }

    pub(super) fn renew(&mut self, offset: Offset, expires_at: Duration) {
        if let Some((_, expiry)) = self.by_offset.get_mut(&offset) {
            self.by_expiry.remove(&(*expiry, offset));
            self.by_expiry.insert((expires_at, offset));
            *expiry = expires_at;
        }
    }

    pub(super) fn remove(&mut self, offset: Offset) {
        let Some((session, expires_at)) = self.by_offset.remove(&offset) else {
            return;
        };
        self.by_expiry.remove(&(expires_at, offset));
        self.alone.remove(&offset);
        if let Some(offsets) = self.by_session.get_mut(&session) {
            offsets.remove(&offset);
            if offsets.is_empty() {
                self.by_session.remove(&session);
            }
        }
    }
}
