//! Retries the dead letters of a queue (Q20).

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::Duration;

use quorate_auth::Operation;
use quorate_broker::{FetchLimits, FetchPosition, Fetched, Holder, OffsetPosition};
use quorate_macros::boxed;
use quorate_metadata::{Command, Topic};
use quorate_net::SharedPermit;
use quorate_queue::LetterScan;
use quorate_types::{ErrorCode, GroupId, Isolation, Offset, RequestError, TopicPartition};
use tokio::time::Instant;

use crate::caller::Groups;
use crate::calls::{OffsetLookup, TopicKey};
use crate::forward::retry::with_retries;

/// A request begins no further step after this time.
const TIME_LIMIT: Duration = Duration::from_secs(5);
const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);
const FETCH_BYTES: usize = 512 << 10;

/// The result of [`Groups::retry_dead_letters`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RetriedLetters {
    /// The letters whose records are delivered again.
    pub retried: u64,
    /// The queue's letters whose records have been deleted, or are in a topic that it no longer reads.
    pub skipped: u64,
    /// Whether the request has stopped early, because its time was up or the queue has too many unfinished records.
    pub has_more: bool,
}

struct LetterRetry<'a> {
    groups: Groups<'a>,
    group: &'a GroupId,
    topic: Topic,
    deadline: Instant,
    result: RetriedLetters,
}

impl<'a> Groups<'a> {
    /// Has a queue deliver the records of its dead letters again, except those that have been retried before. The caller
    /// needs Read on the group, on the dead-letter topic and on the topics of the records.
    ///
    /// # Errors
    /// Those of [`Self::authorize`]; `TOPIC_AUTHORIZATION_FAILED`; `GROUP_ID_NOT_FOUND`; `INVALID_CONFIG` if the queue has
    /// no dead-letter topic; those of reading that topic and of the quorum. Some letters may have been retried even so.
    #[boxed('a)]
    pub async fn retry_dead_letters(self, group: &GroupId) -> Result<RetriedLetters, RequestError> {
        self.authorize(Operation::Read, group.as_str()).await?;
        self.caller.catch_up(QUORUM_TIMEOUT).await?;

        let image = self.caller.metadata();
        if !image.group(group).is_some_and(|group| group.is_queue) {
            let message = format!("there is no queue {group}");
            return Err(RequestError::new(ErrorCode::GroupIdNotFound, message));
        }
        let Some(name) = image.group_settings(group).dead_letter_topic.clone() else {
            let message = format!("the queue {group} has no dead-letter topic");
            return Err(RequestError::new(ErrorCode::InvalidConfig, message));
        };
        let topics = self.caller.topics().for_operation(Operation::Read);
        let topic = topics.find(TopicKey::Name(name.as_str())).await?;

        let mut retry = LetterRetry {
            groups: self,
            group,
            topic: topic.clone(),
            deadline: Instant::now() + TIME_LIMIT,
            result: RetriedLetters::default(),
        };
        for id in topic.partition_ids() {
            retry.run(id, image.retried_until(group, id)).await?;
        }
        Ok(retry.result)
    }
}

impl LetterRetry<'_> {
    /// Retries the letters of one partition, starting at `from`.
    async fn run(&mut self, id: TopicPartition, mut from: Offset) -> Result<(), RequestError> {
        let gateway = self.groups.gateway;
        // A record that fails again at once must not keep the request going.
        let mut first_end = None;
        while first_end.is_none_or(|end| from < end) {
            if Instant::now() >= self.deadline {
                self.result.has_more = true;
                break;
            }

            let fetch = with_retries(Some(self.deadline), || self.fetch(id, from));
            let (start, fetched, _memory) = fetch.await?;
            let end = fetched
                .next
                .min(*first_end.get_or_insert(fetched.high_watermark));
            if start == from && end <= from {
                self.result.has_more |= Some(from) < first_end;
                break;
            }

            let image = gateway.image();
            let group = self.group.clone();
            let range = start..end.max(start);
            let scan = move || LetterScan::new(&image, group, id, range, fetched.bytes);
            let scan = gateway.queues().chunks.decodes.run(scan).await;
            let scan = scan.map_err(unreadable)?.map_err(unreadable)?;

            let log_starts = self.log_starts(scan.sources().collect()).await?;
            let plan = scan.plan(&gateway.image(), from, &log_starts);
            if plan.command.until != from {
                from = plan.command.until;
                let commands = vec![Command::RetryDeadLetters(plan.command)];
                gateway.propose(commands, QUORUM_TIMEOUT).await?;
            }
            self.result.retried += plan.retried;
            self.result.skipped += plan.skipped;
            if plan.is_full {
                self.result.has_more = true;
                break;
            }
        }
        Ok(())
    }

    /// Fetches committed letters at `offset`, or at the nearest offset that the log still has. Also returns that offset.
    async fn fetch(
        &self,
        id: TopicPartition,
        mut offset: Offset,
    ) -> Result<(Offset, Fetched, Option<SharedPermit>), RequestError> {
        let caller = self.groups.caller;
        let topics = caller.topics().for_operation(Operation::Read);
        let partition = topics.find_cached_partition(self.topic.clone(), id.partition)?;
        let limits = FetchLimits {
            min_bytes: 0,
            max_bytes: FETCH_BYTES,
            max_wait: Duration::ZERO,
        };

        loop {
            let position = FetchPosition {
                offset,
                max_bytes: FETCH_BYTES,
                isolation: Isolation::Committed,
                skip_data_loss_check: true,
                ..FetchPosition::default()
            };
            let fetch = caller
                .logs()
                .fetch(&partition, position, limits, Holder::Response);
            let error = match fetch.await {
                Ok((fetched, memory)) => return Ok((offset, fetched, memory)),
                Err(error) => error,
            };
            offset = match error.log.as_deref() {
                Some(log) if offset < log.start => log.start,
                Some(log) if offset > log.end => log.end,
                _ => return Err(error),
            };
        }
    }

    /// Checks that the caller may read these partitions, and looks up where their logs start.
    async fn log_starts(
        &self,
        partitions: Vec<TopicPartition>,
    ) -> Result<BTreeMap<TopicPartition, Offset>, RequestError> {
        let caller = self.groups.caller;
        let topics = caller.topics().for_operation(Operation::Read);
        // A start that is too low only opens a record that the leader then finds to be gone.
        let lookup = OffsetLookup {
            needs_leader_confirmation: false,
            ..OffsetLookup::of(OffsetPosition::Earliest)
        };

        let mut starts = BTreeMap::new();
        for id in partitions {
            if let Entry::Vacant(entry) = starts.entry(id) {
                let look_up = move || async move {
                    let key = TopicKey::Id(id.topic_id);
                    let partition = topics.find_partition(key, id.partition).await?;
                    caller.logs().list_offset(&partition, lookup).await
                };
                let listed = with_retries(Some(self.deadline), look_up).await?;
                entry.insert(listed.offset.unwrap_or(Offset::ZERO));
            }
        }
        Ok(starts)
    }
}

fn unreadable(error: impl std::fmt::Display) -> RequestError {
    let message = format!("the dead letters cannot be read: {error}");
    RequestError::new(ErrorCode::UnknownServerError, message)
}
