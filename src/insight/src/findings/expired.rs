//! Findings about records that were deleted before a group had processed them (M26).

use std::cmp::Reverse;

use quorate_types::words::{counted, topics};

use super::{Evidence, RECENT_MS, Severity};
use crate::incidents::Subject;

/// The maximum number of groups that are reported. Those with the most recent loss come first.
const MAX_REPORTED: usize = 10;

impl Evidence<'_> {
    pub(super) fn check_expired_records(&mut self) {
        let image = self.image;
        let groups = image
            .expired_records()
            .filter_map(|(group, mut partitions)| {
                partitions.retain(|(_, expired)| {
                    self.now.millis().saturating_sub(expired.time.millis()) < RECENT_MS
                });
                let last = partitions.iter().map(|(_, expired)| expired.time).max()?;
                Some((last, group, partitions))
            });
        let mut groups: Vec<_> = groups.collect();
        groups.sort_by_key(|(last, ..)| Reverse(*last));

        for (last, group, partitions) in groups.into_iter().take(MAX_REPORTED) {
            let count = partitions.iter().map(|(_, expired)| expired.count).sum();
            let records = counted(count, "record", "records");
            let mut topic_ids: Vec<_> = partitions.iter().map(|(id, _)| id.topic_id).collect();
            topic_ids.dedup();
            let names = topic_ids.into_iter().filter_map(|id| image.topic(id));
            let names = topics(names.map(|topic| &topic.name));

            let (kind, action) = if image.group(group).is_some_and(|group| group.is_queue) {
                ("queue", "a worker had accepted")
            } else {
                ("group", "the group had committed")
            };
            let what = format!("Records expired unread in {kind} {group}");
            let why = format!(
                "Retention or a request has deleted {records} of {names} before {action} them."
            );
            let advice = format!(
                "Run `quorate group describe {group}` to see the partitions. Keep the consumers running, add more of \
                 them, or raise retention.ms and retention.bytes. If the {kind} is no longer used, delete it."
            );
            let subject = Subject::Group(group.clone());
            self.add(Severity::Warning, subject, what, why, &advice)
                .since = Some(last);
        }
    }
}
