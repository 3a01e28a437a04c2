//! Applies the changes that a link's coordinator proposes (LK-11 to LK-13, LK-15).

use std::collections::BTreeMap;

use quorate_auth::Tenant;
use quorate_config::REMOTE_STORAGE;
use quorate_types::{
    Bug, ErrorCode, LinkName, RaftIndex, Timestamp, TopicId, TopicName, TopicPartition, is_injected,
};

use crate::apply::PendingImage;
use crate::apply::groups::bump_epoch;
use crate::command::group::{GroupClaim, RefusedItem};
use crate::command::{AddPartitions, AlterTopic, CreateTopic, Outcome, Refusal};
use crate::event::cause::Reason;
use crate::image::group::{CommittedOffset, Group};
use crate::image::topic::Topic;
use crate::links::apply::{invalid, not_possible, refusal};
use crate::links::command::{CopiedGroup, MirrorVersion, RoundChange};
use crate::links::state::{Link, Mirror, MirrorState, RoundId};

fn into_result(outcome: Outcome) -> Result<(), Refusal> {
    match outcome {
        Outcome::Refused(refusal) => Err(refusal),
        _ => Ok(()),
    }
}

fn seed_of(id: TopicId) -> u64 {
    u128::from_be_bytes(*id.as_bytes()) as u64
}

impl PendingImage<'_> {
    pub(super) fn change_in_round(
        &mut self,
        name: &LinkName,
        created_index: RaftIndex,
        round: RoundId,
        change: &RoundChange,
    ) -> Result<Outcome, Refusal> {
        let coordinator_epoch = self.image.link_coordinator(name).epoch;
        let link = match self.image.links.by_name.get_mut(name) {
            Some(link)
                if link.created_index == created_index
                    && round.coordinator_epoch == coordinator_epoch
                    && round >= link.last_round =>
            {
                link.last_round = round;
                link.clone()
            }
            _ => {
                let message = format!("a newer round of link {name} has begun");
                return Err(refusal(ErrorCode::NotCoordinator, message));
            }
        };

        self.request_reason = Reason::Link(name.clone());
        match change {
            RoundChange::CreateMirror {
                name,
                topic_id,
                source_topic_id,
                partitions,
                config,
                time,
            } => {
                self.create_mirror_topic(&link, name, *topic_id, *partitions, config)?;
                let mirror = Mirror {
                    link: link.name,
                    source_topic_id: *source_topic_id,
                    state: MirrorState::Copying,
                    state_index: self.at.index,
                    has_fallen_behind: false,
                };
                self.image.links.mirrors.insert(*topic_id, mirror);
                self.add_mirror_partitions(*topic_id, *time);
            }
            RoundChange::UpdateMirror {
                mirror,
                partitions,
                config,
                time,
            } => {
                self.update_mirror(*mirror, *partitions, config)?;
                self.add_mirror_partitions(mirror.topic_id, *time);
            }
            RoundChange::FailMirror { mirror, reason } => {
                self.copying_mirror(*mirror)?;
                self.fail_mirror(mirror.topic_id, reason, self.request_reason.clone());
            }
            RoundChange::CopyOffsets { groups, max_groups } => {
                return Ok(self.copy_groups(name, groups, *max_groups));
            }
            RoundChange::Complete {
                started_at,
                ended_at,
                left_out,
                caught_up,
            } => {
                self.note_missed_tombstones(name, *ended_at);
                self.move_recovery_point(&link, *started_at, left_out, caught_up)?;
            }
            RoundChange::Promote { mirrors } => {
                for mirror in mirrors {
                    self.promote(*mirror)?;
                }
            }
        }
        Ok(Outcome::Done)
    }

    fn copying_mirror(&self, version: MirrorVersion) -> Result<(Topic, Mirror), Refusal> {
        let (topic, mirror) = self.mirror_at(version)?;
        if mirror.state != MirrorState::Copying {
            return Err(not_possible(&topic, &mirror, "changed by its link"));
        }
        Ok((topic, mirror))
    }

    fn create_mirror_topic(
        &mut self,
        link: &Link,
        name: &TopicName,
        topic_id: TopicId,
        partitions: u32,
        copied_config: &BTreeMap<String, String>,
    ) -> Result<(), Refusal> {
        if link.retired_topics.contains(name) {
            return Err(invalid(format!(
                "topic {name} was deleted after its promotion"
            )));
        }

        let mut config = link.settings.topic_config.clone();
        config.extend(copied_config.clone());
        // Compacted topics cannot use the object store (TS-25).
        let policy = config.get("cleanup.policy");
        if policy.is_some_and(|policy| policy.contains("compact")) {
            config.retain(|key, _| key != REMOTE_STORAGE && !key.starts_with("local.retention."));
        }

        into_result(self.create_topic(&CreateTopic {
            name: name.clone(),
            topic_id,
            partitions,
            replication_factor: link.settings.replication_factor,
            seed: seed_of(topic_id),
            config,
            assignment: Vec::new(),
            tenant: Tenant::default(),
        }))
    }

    fn update_mirror(
        &mut self,
        version: MirrorVersion,
        partitions: u32,
        config: &BTreeMap<String, String>,
    ) -> Result<(), Refusal> {
        let (topic, _) = self.copying_mirror(version)?;
        into_result(self.alter_topic(&AlterTopic {
            topic_id: topic.id,
            set: config.clone(),
            unset: Vec::new(),
            tenant: Tenant::default(),
        }))?;

        if partitions <= topic.partitions {
            return Ok(());
        }
        into_result(self.add_partitions(&AddPartitions {
            topic_id: topic.id,
            partitions,
            seed: seed_of(topic.id),
            assignment: Vec::new(),
            tenant: Tenant::default(),
        }))
    }

    fn promote(&mut self, version: MirrorVersion) -> Result<(), Refusal> {
        let (topic, mirror) = self.copying_mirror(version)?;
        for (id, partition) in self.image.links.partitions_of(topic.id) {
            if let Some(failure) = &partition.failure {
                let name = self.image.partition_name(&id);
                return Err(invalid(format!("{name} has failed: {failure}")));
            }
        }
        self.set_mirror_state(&topic, mirror, MirrorState::Promoted);
        Ok(())
    }

    fn copy_groups(&mut self, link: &LinkName, groups: &[CopiedGroup], max_groups: u64) -> Outcome {
        let claim = GroupClaim {
            tenant: Tenant::default(),
            max_groups,
        };

        let mut refused = Vec::new();
        for (group, copied) in (0..).zip(groups) {
            if let Err(code) = self.copy_group(link, copied, &claim) {
                let item = 0;
                refused.push(RefusedItem { group, item, code });
            }
        }
        Outcome::ItemResults { refused }
    }

    fn copy_group(
        &mut self,
        link: &LinkName,
        copied: &CopiedGroup,
        claim: &GroupClaim,
    ) -> Result<(), ErrorCode> {
        let id = &copied.group;
        if !self.image.may_copy_group(link, id) && !is_injected(Bug::OverwriteMovedGroup) {
            return Err(ErrorCode::NonEmptyGroup);
        }

        let mut group = match self.image.group(id) {
            Some(group) => Group::clone(group),
            None if self.image.group_accounts.has_free_slot(claim) => self.new_group(),
            None => return Err(ErrorCode::PolicyViolation),
        };
        // The new epoch rejects a deletion that the group's coordinator has proposed because the group had expired.
        bump_epoch(&mut group)?;
        group.empty_since = Some(self.image.cluster_uptime);
        group.last_used_index = self.at.index;
        group.is_queue = copied.is_queue;
        group.copied_by = Some(link.clone());
        self.image.store_group(id, group, None)?;

        let mut offsets = self.image.edit_offsets(id);
        for copy in &copied.offsets {
            let links = &self.image.links;
            let (Some(mirror), Some(partition)) = (
                links.mirror(copy.partition.topic_id),
                links.partition(&copy.partition),
            ) else {
                continue;
            };

            let offset = match (mirror.state, partition.handover) {
                _ if mirror.link != *link => continue,
                (MirrorState::Copying, _) | (MirrorState::Promoted, None) => copy.offset,
                (MirrorState::Promoted, Some(handover)) => copy.offset.min(handover.end),
                (MirrorState::Forced | MirrorState::Closed, _) => continue,
            };
            let committed = CommittedOffset {
                metadata: copy.metadata.clone(),
                expired: offsets.get(&copy.partition).and_then(|old| old.expired),
                ..CommittedOffset::at(offset.into(), self.time)
            };
            offsets.insert(copy.partition, committed)?;
        }
        self.image.store_offsets(id, offsets);
        Ok(())
    }

    /// Remembers the compacted mirrors that may have missed tombstones, before the recovery point hides their delay.
    fn note_missed_tombstones(&mut self, link: &LinkName, now: Timestamp) {
        let links = &self.image.links;
        let topics = links
            .mirrors_of(link)
            .filter(|(_, mirror)| !mirror.has_fallen_behind)
            .filter_map(|(id, _)| self.image.topic(id));
        let ids: Vec<TopicId> = topics
            .filter(|topic| links.may_have_deleted_keys(topic, now))
            .map(|topic| topic.id)
            .collect();

        for id in ids {
            if let Some(mirror) = self.image.links.mirrors.get_mut(&id) {
                mirror.has_fallen_behind = true;
            }
        }
    }

    fn move_recovery_point(
        &mut self,
        link: &Link,
        started_at: Timestamp,
        left_out: &[TopicPartition],
        caught_up: &[TopicPartition],
    ) -> Result<(), Refusal> {
        let partitions = &mut self.image.links.partitions;
        for id in left_out {
            if let Some(partition) = partitions.get_mut(id) {
                partition.behind_since = partition.behind_since.or(link.recovery_point);
            }
        }
        for id in caught_up {
            let mirror = self.image.links.mirrors.get(&id.topic_id);
            if mirror.is_some_and(|mirror| mirror.state != MirrorState::Forced)
                && let Some(partition) = partitions.get_mut(id)
            {
                partition.behind_since = None;
            }
        }

        self.link_mut(&link.name)?.recovery_point = Some(started_at);
        Ok(())
    }
}
