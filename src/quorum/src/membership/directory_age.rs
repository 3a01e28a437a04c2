//! Tracks the *seen index* of this node's data directory, which is the highest metadata log index that it has recorded.
//! Also tracks whether the directory is an *older copy* of itself, such as a restored backup. That is the case if other
//! members remember a higher seen index for it (M2).

use std::sync::atomic::{AtomicU64, Ordering};

use quorate_types::RaftIndex;
use tokio::sync::watch;
use tonic::Status;

/// The seen index of a directory that the operator has declared to be the newest copy.
const DECLARED_NEWEST: u64 = u64::MAX;

pub(crate) struct DirectoryAge {
    /// The highest metadata log index that the directory has durably recorded as seen.
    pub(crate) seen: AtomicU64,
    /// Why the directory is an older copy of itself, once that is known.
    pub(crate) older: watch::Sender<Option<String>>,
}

impl DirectoryAge {
    /// Starts from [`QuorumConfig::seen`](crate::QuorumConfig::seen).
    pub(crate) fn new(seen: Option<RaftIndex>) -> Self {
        Self {
            seen: AtomicU64::new(seen.map_or(DECLARED_NEWEST, RaftIndex::get)),
            older: watch::Sender::new(None),
        }
    }

    /// Updates the seen index. A directory that the operator has declared to be the newest stays so until the next start,
    /// because members that return later may still remember a higher index for it.
    pub(crate) fn note_seen(&self, seen: RaftIndex) {
        let update = |current| (current != DECLARED_NEWEST).then_some(seen.get());
        let _declared_newest = self
            .seen
            .try_update(Ordering::Release, Ordering::Acquire, update);
    }

    /// Treats the directory as an older copy from now on. Only the first reason is kept.
    pub(crate) fn mark_older(&self, why: String) {
        self.older.send_if_modified(|older| {
            let is_first = older.is_none();
            if is_first {
                tracing::error!(
                    %why,
                    "this node cannot vote and will rejoin as a new member with a new directory id"
                );
                *older = Some(why);
            }
            is_first
        });
    }

    /// Whether this directory is known to be an older copy.
    pub(crate) fn is_older_copy(&self) -> bool {
        self.older.borrow().is_some()
    }

    /// Fails if this directory is an older copy.
    pub(crate) fn check_not_older_copy(&self) -> Result<(), Status> {
        match &*self.older.borrow() {
            Some(why) => Err(Status::failed_precondition(why.clone())),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_declared_newest_stays_so_and_the_first_reason_against_it_counts() {
        let age = DirectoryAge::new(None);
        assert_eq!(age.seen.load(Ordering::Relaxed), u64::MAX);
        age.note_seen(RaftIndex::new(5));
        assert_eq!(age.seen.load(Ordering::Relaxed), u64::MAX);
        assert!(age.check_not_older_copy().is_ok());
        age.mark_older("first".to_owned());
        age.mark_older("second".to_owned());
        assert_eq!(age.check_not_older_copy().unwrap_err().message(), "first");
    }
}
