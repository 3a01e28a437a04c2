//! The records that retention or a request has deleted before a group had processed them (M26).

use std::ops::Range;

use quorate_types::{GroupId, Offset, TopicPartition};

use crate::image::MetadataImage;
use crate::image::committed_position::CommittedPosition;
use crate::image::group::{CommittedOffset, ExpiredRecords};

impl CommittedOffset {
    /// The number of records that have expired unread.
    pub fn expired_count(&self) -> u64 {
        self.expired.map_or(0, |expired| expired.count)
    }

    /// The part of the `deleted` offsets that the group has not passed, and that has not been counted yet. `None` if that
    /// is empty.
    pub fn uncounted(&self, deleted: &Range<Offset>) -> Option<Range<Offset>> {
        let CommittedPosition::Offset(next) = self.offset else {
            return None;
        };
        let counted_until = self
            .expired
            .map_or(Offset::ZERO, |expired| expired.log_start);
        let start = deleted.start.max(next).max(counted_until);
        (start < deleted.end).then_some(start..deleted.end)
    }

    /// The number of records in the [uncounted](Self::uncounted) range that the group has not processed. Only markers and
    /// aborted records lie between `records_end` and the end of the range.
    pub fn unprocessed_in(&self, range: &Range<Offset>, records_end: Offset) -> u64 {
        let end = range.end.min(records_end);
        let Some(queue) = &self.queue else {
            return end.since(range.start);
        };

        let open = queue.open.range(range.clone());
        let open = open.filter(|(_, record)| record.dead.is_none()).count() as u64;
        // The offsets of held-back records are not stored, so they count when the last of them is certainly gone.
        let has_passed_held = range.start < queue.next && queue.next <= range.end;
        let held = if has_passed_held {
            queue.counts.held_back
        } else {
            0
        };
        open + held + end.since(queue.next.max(range.start))
    }
}

impl MetadataImage {
    /// The groups in which records have expired unread, with the affected partitions. Does not visit the offsets of other
    /// groups.
    pub fn expired_records(
        &self,
    ) -> impl Iterator<Item = (&GroupId, Vec<(TopicPartition, ExpiredRecords)>)> {
        let accounts = self.group_accounts.accounts.iter();
        let affected = accounts.filter(|(_, account)| account.overtaken_offsets > 0);
        affected.map(|(group, _)| {
            let offsets = self.offsets.get(group).into_iter().flatten();
            let partitions = offsets.filter_map(|(id, committed)| Some((*id, committed.expired?)));
            let partitions = partitions.filter(|(_, expired)| expired.count > 0);
            (group, partitions.collect())
        })
    }
}
