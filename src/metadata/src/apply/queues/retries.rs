//! Opens the records of dead letters again (Q20).

use std::sync::Arc;

use quorate_types::{ErrorCode, GroupId, Offset, TopicPartition};

use crate::apply::PendingImage;
use crate::command::Outcome;
use crate::command::queue::RetryDeadLetters;
use crate::image::MetadataImage;
use crate::image::group::{CommittedOffset, Group};
use crate::image::queue::{MAX_OPEN_AFTER_RETRY, OpenRecord};

impl MetadataImage {
    /// The offset in a partition of a dead-letter topic below which a queue's letters have been retried.
    pub fn retried_until(&self, id: &GroupId, letters: TopicPartition) -> Offset {
        let offset = self
            .group(id)
            .and_then(|group| group.retried_letters.get(&letters));
        offset.copied().unwrap_or(Offset::ZERO)
    }
}

impl PendingImage<'_> {
    pub(crate) fn retry_dead_letters(&mut self, retry: &RetryDeadLetters) -> Outcome {
        let snapshot = self.image.clone();
        let Err(code) = self.store_retry(retry) else {
            return Outcome::Done;
        };

        *self.image = snapshot;
        let reason = match code {
            ErrorCode::GroupIdNotFound => "there is no such queue",
            ErrorCode::InvalidUpdateVersion => "another request is retrying them",
            ErrorCode::InvalidRecordState => {
                "no worker has run in one of its partitions since it was reset; start one first"
            }
            _ => "it has too many unfinished records; try again when its workers have caught up",
        };
        let group = &retry.group;
        let message = format!("the dead letters of {group} cannot be retried, because {reason}");
        Outcome::refused(code, message)
    }

    fn store_retry(&mut self, retry: &RetryDeadLetters) -> Result<(), ErrorCode> {
        let mut group = match self.image.group(&retry.group) {
            Some(group) if group.is_queue => Group::clone(group),
            _ => return Err(ErrorCode::GroupIdNotFound),
        };
        if self.image.retried_until(&retry.group, retry.letters) != retry.from {
            return Err(ErrorCode::InvalidUpdateVersion);
        }

        group.retried_letters.insert(retry.letters, retry.until);
        let positions = group.retried_letters.into_iter();
        group.retried_letters = positions
            .filter(|(id, _)| self.image.partition(id).is_some())
            .collect();
        self.image.store_group(&retry.group, group, None)?;

        let mut offsets = self.image.edit_offsets(&retry.group);
        for (partition, records) in &retry.records {
            if let Some(mut committed) = offsets.get(partition).cloned() {
                reopen(&mut committed, records)?;
                offsets.insert(*partition, committed)?;
            }
        }
        self.image.store_offsets(&retry.group, offsets);
        Ok(())
    }
}

/// Leaves the state's version as it is, so that the leader keeps its locks, and its next update still applies.
fn reopen(committed: &mut CommittedOffset, records: &[Offset]) -> Result<(), ErrorCode> {
    let state = committed.queue.as_mut();
    let state = Arc::make_mut(state.ok_or(ErrorCode::InvalidRecordState)?);
    let retries = state.retries.checked_add(1);
    state.retries = retries.ok_or(ErrorCode::GroupMaxSizeReached)?;

    let record = OpenRecord {
        retry: state.retries,
        ..OpenRecord::default()
    };
    for &offset in records {
        if offset < state.next && !state.open.contains_key(&offset) {
            state.open.insert(offset, record);
        }
    }
    if state.open.len() > MAX_OPEN_AFTER_RETRY {
        return Err(ErrorCode::GroupMaxSizeReached);
    }

    committed.offset = state.start().into();
    Ok(())
}
