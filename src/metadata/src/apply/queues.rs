//! Stores the progress of queues (Q2). Each update of a command is validated separately.

use std::sync::Arc;

use quorate_types::{Bug, ErrorCode, is_injected};

use crate::apply::PendingImage;
use crate::command::Outcome;
use crate::command::group::RefusedItem;
use crate::command::queue::{QueueBase, QueueUpdate};
use crate::image::group::CommittedOffset;
use crate::image::queue::QueueState;

impl PendingImage<'_> {
    pub(crate) fn update_queues(&mut self, updates: &[QueueUpdate]) -> Outcome {
        let mut refused = Vec::new();
        for (group, update) in (0..).zip(updates) {
            if let Err(code) = self.update_queue(update) {
                let item = 0;
                refused.push(RefusedItem { group, item, code });
            }
        }
        Outcome::Judged { refused }
    }

    pub(crate) fn update_queue(&mut self, update: &QueueUpdate) -> Result<(), ErrorCode> {
        let group = self.image.group(&update.group);
        if !group.ok_or(ErrorCode::GroupIdNotFound)?.is_queue {
            return Err(ErrorCode::InconsistentGroupProtocol);
        }

        let registration = self.image.partition(&update.partition);
        let registration = registration.ok_or(ErrorCode::UnknownTopicOrPartition)?;
        if registration.leader_epoch != update.id.leader_epoch
            && !is_injected(Bug::AnyQueueLeaderEpoch)
        {
            return Err(ErrorCode::FencedLeaderEpoch);
        }

        let mut offsets = self.image.edit_offsets(&update.group);
        let old = offsets.get(&update.partition);
        if QueueBase::of(old) != update.base && !is_injected(Bug::AnyQueueVersion) {
            return Err(ErrorCode::InvalidUpdateVersion);
        }

        let old_state = old.and_then(|old| old.queue.as_ref());
        let old_open = old_state.map(|state| state.open.clone());
        let open = update.open.apply(old_open.unwrap_or_default());
        let open = open.ok_or(ErrorCode::InvalidRequest)?;
        if open.get_max().is_some_and(|(last, _)| *last >= update.next) {
            return Err(ErrorCode::InvalidRequest);
        }

        let state = QueueState {
            version: self.at.index,
            update: update.id,
            next: update.next,
            open,
            counts: update.counts,
        };
        let committed = CommittedOffset {
            offset: state.start().into(),
            leader_epoch: None,
            metadata: String::new(),
            time: self.time,
            // A delayed commit must still lose against the one that this replaces (M25).
            by: old.and_then(|old| old.by),
            arrived: old.and_then(|old| old.arrived),
            queue: Some(Arc::new(state)),
            expired: old.and_then(|old| old.expired),
        };
        offsets.insert(update.partition, committed)?;
        self.image.store_offsets(&update.group, offsets);
        Ok(())
    }
}
