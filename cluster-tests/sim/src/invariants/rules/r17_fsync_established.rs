//! R17: a registration says `fsync_established` only while the topic's durability is `fsync`.
//!
//! Not verified: that acknowledged records are on the disks (see I8).

use quorate_types::Durability;

use crate::invariants::checker::{AppliedEntry, EntryChecker, Violation};

pub(crate) struct FsyncEstablished;

impl EntryChecker for FsyncEstablished {
    fn name(&self) -> &'static str {
        "R17 fsync is established only for topics with fsync durability"
    }

    fn check(&mut self, entry: &AppliedEntry<'_>) -> Result<(), Violation> {
        for (id, registration) in entry.after.partitions() {
            let topic = entry.after.topic(id.topic_id);
            let uses_page_cache =
                topic.is_some_and(|topic| topic.settings.durability == Durability::PageCache);
            if uses_page_cache && registration.fsync_established {
                return Err((Some(*id), format!("{registration:?}")));
            }
        }
        Ok(())
    }
}
