//! Applies the changes that the leaders of mirrors propose (LK-8, LK-9, LK-14).

use quorate_types::{ErrorCode, LeaderEpoch, Offset, RaftIndex, TopicPartition};

use crate::apply::PendingImage;
use crate::command::Outcome;
use crate::command::group::RefusedItem;
use crate::event::cause::Reason;
use crate::event::{EventKind, EventSubject};
use crate::links::apply::failure_text;
use crate::links::command::{LeaderChange, MirrorVersion};
use crate::links::state::MirrorState;

impl PendingImage<'_> {
    pub(super) fn change_as_leader(
        &mut self,
        changes: &[(TopicPartition, LeaderEpoch, RaftIndex, LeaderChange)],
    ) -> Outcome {
        let mut refused = Vec::new();
        for (group, (id, leader_epoch, state_index, change)) in (0..).zip(changes) {
            if let Err(code) = self.change_partition(*id, *leader_epoch, *state_index, change) {
                let item = 0;
                refused.push(RefusedItem { group, item, code });
            }
        }
        Outcome::ItemResults { refused }
    }

    fn change_partition(
        &mut self,
        id: TopicPartition,
        leader_epoch: LeaderEpoch,
        state_index: RaftIndex,
        change: &LeaderChange,
    ) -> Result<(), ErrorCode> {
        let version = MirrorVersion {
            topic_id: id.topic_id,
            state_index,
        };
        let (topic, mirror) = self.mirror_at(version).map_err(|refusal| refusal.code)?;
        let registration = self.image.partition(&id);
        if registration.is_none_or(|registration| registration.leader_epoch != leader_epoch) {
            return Err(ErrorCode::FencedLeaderEpoch);
        }

        let partition = self.image.links.partitions.get_mut(&id);
        let partition = partition.ok_or(ErrorCode::UnknownTopicOrPartition)?;
        let is_copying = mirror.state == MirrorState::Copying;
        let event = match change {
            LeaderChange::HandOver(handover) if !is_copying => {
                // Clients may already have written after an earlier report.
                partition.handover.get_or_insert(*handover);
                None
            }
            LeaderChange::HandOver(_) => return Err(ErrorCode::InvalidRequest),
            _ if !is_copying || partition.failure.is_some() => {
                return Err(ErrorCode::InvalidRequest);
            }
            LeaderChange::RaiseSourceEpoch { version, .. } | LeaderChange::Skip { version, .. }
                if *version != partition.epoch_version =>
            {
                return Err(ErrorCode::StaleProposal);
            }
            LeaderChange::RaiseSourceEpoch { epoch, .. } => {
                partition.epoch_version += 1;
                partition.source_epoch = partition.source_epoch.max(Some(*epoch));
                None
            }
            LeaderChange::Skip { offsets, .. } => {
                partition.epoch_version += 1;
                partition.source_epoch = None;
                let is_loss = offsets.start > Offset::ZERO;
                if is_loss && partition.missed.as_ref() != Some(offsets) {
                    partition.missed = Some(offsets.clone());
                    Some(EventKind::RecordsNotCopied(offsets.start, offsets.end))
                } else {
                    None
                }
            }
            LeaderChange::Fail(reason) => {
                let reason = failure_text(reason);
                partition.failure = Some(reason.clone());
                Some(EventKind::MirrorFailed(reason))
            }
        };

        if let Some(kind) = event {
            let subject = EventSubject::Partition(id, topic.name);
            self.emit(subject, kind, Reason::Link(mirror.link));
        }
        Ok(())
    }
}
