//! Skips batches in which a client would find no record.
//!
//! Some clients advance only by the records that they receive, and would fetch such batches forever. The old message
//! formats cannot represent transaction markers or empty batches, and kafkajs ignores batches that compaction has
//! emptied. A fetch that would return only such batches therefore continues at the next record.
//!
//! A request searches until its maximum wait time is over, or for [`SEARCH_TIME`] if that is longer. The connection
//! remembers where the search stopped, so a long run of such batches is skipped over several requests.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_broker::{FetchLimits, FetchSet, Fetched, FetchedSet};
use quorate_net::WorkQueue;
use quorate_record::{BatchHeader, to_message_set};
use quorate_types::{Isolation, LeaderEpoch, Offset, TopicPartition};
use tokio::time::Instant;

use crate::gateway::MAX_DECOMPRESSED;

/// The time for which a request may search even if its maximum wait time is shorter.
const SEARCH_TIME: Duration = Duration::from_secs(1);

/// The form in which a client receives records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecordFormat {
    /// The message formats 0 and 1, up to version 3 of Kafka's Fetch.
    MessageSets,
    /// Record batches, as they are stored.
    Batches,
}

impl RecordFormat {
    /// Whether the client finds a record in this batch. A transaction marker is such a record only in the batch format,
    /// because message sets cannot represent it.
    fn shows_record(self, header: &BatchHeader) -> bool {
        header.record_count > 0 && (self == Self::Batches || !header.is_control)
    }
}

/// Reads a connection's partitions. It remembers, for each partition of the last fetch, the offsets that it skipped.
#[derive(Default)]
pub(super) struct SkippingReader(BTreeMap<TopicPartition, Skip>);

struct Skip {
    /// The offset that the client requests.
    from: Offset,
    /// The offset from which the server reads instead.
    to: Offset,
    format: RecordFormat,
    /// The skip is valid only in this epoch, because another leader's log may have records in the skipped range.
    leader_epoch: LeaderEpoch,
}

impl SkippingReader {
    /// Like [`FetchSet::read`], but reads again after skipping batches in which the client would find no record.
    pub(super) async fn read(
        &mut self,
        set: &mut FetchSet,
        mut limits: FetchLimits,
        format: RecordFormat,
        work_queue: &WorkQueue,
    ) -> FetchedSet {
        let wait_deadline = Instant::now() + limits.max_wait;
        let search_deadline = wait_deadline.max(Instant::now() + SEARCH_TIME);
        self.resume(set, format);

        loop {
            let fetched_set = set.read(limits).await;
            let mut has_skipped = false;
            for (id, fetched) in &fetched_set.partitions {
                if let Ok(fetched) = fetched
                    && !fetched.bytes.is_empty()
                    && Instant::now() < search_deadline
                {
                    has_skipped |= self.skip(set, id, fetched, format, work_queue).await;
                }
            }

            if !has_skipped {
                return fetched_set;
            }
            for id in fetched_set.partitions.keys() {
                set.mark_due(*id);
            }
            limits.max_wait = wait_deadline.saturating_duration_since(Instant::now());
        }
    }

    /// Resumes the previous request's search in each partition where the client's position has not changed.
    fn resume(&mut self, set: &mut FetchSet, format: RecordFormat) {
        self.0.retain(|id, skip| {
            let is_same_fetch = set.position(id).is_some_and(|position| {
                position.offset == skip.from && position.last_fetched_epoch.is_none()
            });
            let leader_epoch = set.without_records(id).map(|state| state.leader_epoch);
            let applies =
                is_same_fetch && skip.format == format && leader_epoch == Ok(skip.leader_epoch);
            if applies {
                set.seek(id, skip.to);
            }
            applies
        });
    }

    /// Advances a partition toward its next record if `fetched` has none for the client. Returns whether it advanced.
    async fn skip(
        &mut self,
        set: &mut FetchSet,
        id: &TopicPartition,
        fetched: &Fetched,
        format: RecordFormat,
        work_queue: &WorkQueue,
    ) -> bool {
        // Do not skip if the client sent a last fetched epoch, because that epoch is valid only for the requested
        // offset. Such clients advance past batches without records by themselves.
        let position = set.position(id);
        let Some(position) = position.filter(|position| position.last_fetched_epoch.is_none())
        else {
            return false;
        };
        if has_record(fetched, position.offset, format, work_queue).await {
            return false;
        }

        let end = match position.isolation {
            Isolation::Committed => fetched.last_stable,
            Isolation::Uncommitted => fetched.high_watermark,
        };
        let has_visible_record = move |header: &BatchHeader| format.shows_record(header);
        // If the search fails, the next ordinary read finds the damage and reports it.
        let next = set
            .find_batch(id, fetched.next..end, has_visible_record)
            .await;
        let next = next.unwrap_or(fetched.next);
        // Do not skip empty batches at the end of a log, because most clients need them to advance to that end.
        let would_skip_to_end = next >= end && format == RecordFormat::Batches;
        if next <= position.offset || would_skip_to_end {
            return false;
        }

        let skip = self.0.entry(*id).or_insert(Skip {
            from: position.offset,
            to: next,
            format,
            leader_epoch: fetched.leader_epoch,
        });
        skip.to = next;
        set.seek(id, next);
        true
    }
}

/// Whether a client that fetches from offset `from` makes progress with these batches.
async fn has_record(
    fetched: &Fetched,
    from: Offset,
    format: RecordFormat,
    work_queue: &WorkQueue,
) -> bool {
    let mut is_uncertain = false;
    for header in BatchHeader::read_all(&fetched.bytes).filter(|header| format.shows_record(header))
    {
        if format == RecordFormat::Batches || header.is_dense() || header.base_offset >= from {
            return true;
        }
        // Compaction may have removed all records of this batch that the client has not read yet.
        is_uncertain = true;
    }
    if !is_uncertain {
        return false;
    }

    // Batches that cannot be converted are not skipped, so that the client receives the error.
    let batches = fetched.bytes.clone();
    let conversion = work_queue.run(move || to_message_set(batches, from, 0, MAX_DECOMPRESSED));
    !matches!(conversion.await, Ok(Ok(set)) if set.is_empty())
}
