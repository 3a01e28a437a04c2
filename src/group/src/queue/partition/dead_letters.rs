//! Removes dead records from a queue together with the transaction that writes their letters (Q10).

use std::time::Duration;

use quorate_metadata::{OpenRecord, OpenRecordChanges, QueueState, QueueUpdate};
use quorate_types::Offset;

use crate::queue::partition::SharePartition;
use crate::queue::partition::pending::PendingLetters;

impl SharePartition {
    /// The records that wait to be written to the dead-letter topic, in ascending order (Q10).
    pub fn dead_records(&self) -> impl Iterator<Item = (Offset, OpenRecord)> {
        let pending = self.pending.as_ref();
        let letters = pending.and_then(|pending| pending.dead_letters.as_ref());
        let dead = self.backlog.dead().iter();
        dead.filter(move |offset| letters.is_none_or(|letters| !letters.offsets.contains(offset)))
            .map(|offset| (*offset, self.backlog.open()[offset]))
    }

    /// Returns the update that removes dead records, with which the transaction that has written their letters must
    /// commit (Q10). Unless that succeeds, call [`Self::abandon_dead_letters`].
    ///
    /// Returns `None` while another update is pending, or if one of the records is no longer dead.
    pub fn update_with_dead_letters(
        &mut self,
        now: Duration,
        number: u64,
        offsets: &[Offset],
    ) -> Option<QueueUpdate> {
        let is_dead = |offset| self.backlog.dead().contains(offset);
        if self.pending.is_some() || !offsets.iter().all(is_dead) {
            return None;
        }

        let open = self.backlog.open_without(offsets);
        let mut pending = self.make_update(now, number);
        let update = QueueUpdate {
            open: OpenRecordChanges::between(&self.stored_open, &open),
            ..pending.update.clone()
        };
        pending.dead_letters = Some(PendingLetters {
            offsets: offsets.iter().copied().collect(),
            open,
            is_abandoned: false,
        });
        self.pending = Some(pending);
        Some(update)
    }

    /// Stops waiting for the transaction that has the pending update, because it has failed or its outcome is unknown.
    /// [`Self::update`] then returns a variant that keeps the dead records, and the image shows which one has won.
    pub fn abandon_dead_letters(&mut self) {
        let pending = self.pending.as_mut();
        if let Some(letters) = pending.and_then(|pending| pending.dead_letters.as_mut()) {
            letters.is_abandoned = true;
        }
    }

    /// Finishes the dead records if the stored state shows that their transaction has committed.
    pub(super) fn finish_if_committed(&mut self, letters: PendingLetters, state: &QueueState) {
        if letters
            .offsets
            .iter()
            .any(|offset| state.open.contains_key(offset))
        {
            return;
        }

        self.stored_open = letters.open;
        for offset in letters.offsets {
            if self.backlog.dead().contains(&offset) {
                self.finish(offset);
            }
        }
    }
}
