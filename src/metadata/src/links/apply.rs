//! Applies the changes that operators make to links, and protects mirrors from the changes of clients (LK-7).

use std::sync::Arc;

use quorate_types::{ErrorCode, GroupId, LinkName, Timestamp, TopicId};

use crate::apply::PendingImage;
use crate::apply::groups::bump_epoch;
use crate::command::{AddPartitions, AlterTopic, Outcome, Refusal};
use crate::event::cause::Reason;
use crate::event::{EventKind, EventSubject};
use crate::image::MetadataImage;
use crate::image::group::{Group, Shard, shard_of};
use crate::image::topic::Topic;
use crate::links::command::{LinkChange, MirrorVersion, ResumedMirror};
use crate::links::state::{
    COPIED_SETTINGS, Link, LinkSettings, MAX_LINKS, Mirror, MirrorState, RoundId,
};

/// The maximum size of a link's settings in the image.
const MAX_SETTINGS_BYTES: usize = 256 << 10;

pub(super) fn refusal(code: ErrorCode, message: String) -> Refusal {
    Refusal { code, message }
}

pub(super) fn invalid(message: String) -> Refusal {
    refusal(ErrorCode::InvalidRequest, message)
}

impl MetadataImage {
    /// The node that runs a link's rounds. It is the one that would coordinate a group of the same name (LK-11).
    pub fn link_coordinator(&self, link: &LinkName) -> Shard {
        self.shard(shard_of(link.as_str()))
    }

    /// Whether a link may write a group's offsets: it does not exist yet, or no client of this cluster and no other link uses
    /// it (LK-13).
    pub fn may_copy_group(&self, link: &LinkName, group: &GroupId) -> bool {
        self.group(group).is_none_or(|group| {
            let owner = group.copied_by.as_ref();
            owner.is_some_and(|owner| owner == link || self.links.get(owner).is_none())
        })
    }
}

impl PendingImage<'_> {
    pub(crate) fn alter_links(&mut self, change: &LinkChange) -> Outcome {
        let result = match change {
            LinkChange::Create { link, settings } => self.create_link(link, settings),
            LinkChange::Alter { link, settings } => self.alter_link(link, settings),
            LinkChange::Delete { link } => self.delete_link(link),
            LinkChange::Retry { mirrors } => mirrors
                .iter()
                .try_for_each(|mirror| self.retry_mirror(*mirror)),
            LinkChange::ForcePromotion { mirrors } => mirrors
                .iter()
                .try_for_each(|mirror| self.force_promotion(*mirror)),
            LinkChange::Close { link, topics } => topics
                .iter()
                .try_for_each(|(topic, source)| self.close_topic(link, *topic, *source)),
            LinkChange::Resume { mirrors } => mirrors
                .iter()
                .try_for_each(|mirror| self.resume_mirror(mirror)),
            LinkChange::AdoptGroups { link, groups } => self.adopt_groups(link, groups),
            LinkChange::Round {
                link,
                created_index,
                round,
                change,
            } => {
                let outcome = self.change_in_round(link, *created_index, *round, change);
                return outcome.unwrap_or_else(Outcome::Refused);
            }
            LinkChange::Leader { changes } => return self.change_as_leader(changes),
        };
        result.map_or_else(Outcome::Refused, |()| Outcome::Done)
    }

    pub(super) fn link_mut(&mut self, name: &LinkName) -> Result<&mut Link, Refusal> {
        let link = self.image.links.by_name.get_mut(name);
        link.ok_or_else(|| invalid(format!("there is no link {name}")))
    }

    /// Looks up a mirror, and checks that its state is the one that the proposer has seen.
    pub(super) fn mirror_at(&self, version: MirrorVersion) -> Result<(Topic, Mirror), Refusal> {
        let Some(topic) = self.image.topic(version.topic_id) else {
            let message = format!("there is no topic {}", version.topic_id);
            return Err(refusal(ErrorCode::UnknownTopicId, message));
        };
        match self.image.links.mirror(topic.id) {
            Some(mirror) if mirror.state_index == version.state_index => {
                Ok((topic.clone(), mirror.clone()))
            }
            _ => Err(refusal(
                ErrorCode::StaleProposal,
                format!(
                    "the state of the mirror {} has changed in the meantime; try again",
                    topic.name
                ),
            )),
        }
    }

    fn check_link_settings(&self, settings: &LinkSettings) -> Result<(), Refusal> {
        let reject = |message: String| Err(refusal(ErrorCode::InvalidConfig, message));
        if settings.bootstrap.is_empty() {
            return reject("a link needs the address of at least one broker".to_owned());
        }
        if settings.replication_factor == 0 || settings.max_rate == Some(0) {
            return reject("the replication factor and the rate must be at least 1".to_owned());
        }
        if crate::codec::encode(settings).len() > MAX_SETTINGS_BYTES {
            return reject(format!(
                "the link's settings have more than {MAX_SETTINGS_BYTES} bytes; use fewer or shorter patterns"
            ));
        }

        let mut keys = settings.topic_config.keys();
        if let Some(key) = keys.find(|key| COPIED_SETTINGS.contains(&key.as_str())) {
            return reject(format!(
                "{key}: a mirror takes this setting from the source; change it there"
            ));
        }

        // Local retention limits are checked against the source's retention when a mirror is created.
        let mut config = settings.topic_config.clone();
        config.insert("cleanup.policy".to_owned(), "delete".to_owned());
        config.insert("retention.ms".to_owned(), "-1".to_owned());
        config.insert("retention.bytes".to_owned(), "-1".to_owned());
        match self.image.topic_defaults.resolve(&config) {
            Ok(_) => Ok(()),
            Err(error) => reject(error.to_string()),
        }
    }

    fn emit_link_event(&mut self, change: String) {
        let kind = EventKind::LinkAltered(change.into());
        self.emit(EventSubject::Cluster, kind, self.request_reason.clone());
    }

    fn create_link(&mut self, name: &LinkName, settings: &LinkSettings) -> Result<(), Refusal> {
        let links = &self.image.links.by_name;
        if links.contains_key(name) {
            return Err(invalid(format!("link {name} already exists")));
        }
        if links.len() >= MAX_LINKS {
            let message = format!("the cluster already has {MAX_LINKS} links; delete one first");
            return Err(refusal(ErrorCode::PolicyViolation, message));
        }
        self.check_link_settings(settings)?;

        let link = Link {
            name: name.clone(),
            created_index: self.at.index,
            settings: Arc::new(settings.clone()),
            recovery_point: None,
            retired_topics: Arc::default(),
            last_round: RoundId::default(),
        };
        self.image.links.by_name.insert(name.clone(), link);
        self.emit_link_event(format!("link {name} was created"));
        Ok(())
    }

    fn alter_link(&mut self, name: &LinkName, settings: &LinkSettings) -> Result<(), Refusal> {
        self.check_link_settings(settings)?;

        let link = self.link_mut(name)?;
        if *link.settings != *settings {
            link.settings = Arc::new(settings.clone());
            self.emit_link_event(format!("the settings of link {name} were changed"));
        }
        Ok(())
    }

    fn delete_link(&mut self, name: &LinkName) -> Result<(), Refusal> {
        self.link_mut(name)?;

        let links = &self.image.links;
        let mut topics = Vec::new();
        for (id, mirror) in links.mirrors_of(name) {
            let Some(topic) = self.image.topic(id) else {
                continue;
            };
            if !mirror.state.is_promoted() {
                return Err(invalid(format!(
                    "link {name} cannot be deleted while topic {} is {}; promote or delete its topics first",
                    topic.name,
                    mirror.state.name()
                )));
            }

            // Without the mirror, the leader would accept writes although a follower may still have more copies (LK-14).
            let mut partitions = links.partitions_of(id);
            if let Some((id, _)) = partitions.find(|(_, state)| state.handover.is_none()) {
                return Err(invalid(format!(
                    "link {name} cannot be deleted before the promotion of {} is complete, which needs a leader and \
                     enough in-sync replicas; try again",
                    self.image.partition_name(&id)
                )));
            }
            topics.push(id);
        }

        for id in topics {
            self.image.links.remove_mirror(id);
        }
        self.image.links.by_name.remove(name);
        self.emit_link_event(format!("link {name} was deleted"));
        Ok(())
    }

    /// Stores a mirror in a new state. Its leaders must then report their handovers again.
    pub(super) fn set_mirror_state(
        &mut self,
        topic: &Topic,
        mut mirror: Mirror,
        state: MirrorState,
    ) {
        let links = &mut self.image.links;
        mirror.has_fallen_behind = links.may_have_deleted_keys(topic, self.time);
        mirror.state = state;
        mirror.state_index = self.at.index;
        links.edit_partitions(topic.id, |_, partition| partition.handover = None);

        let link = &mirror.link;
        let change = match state {
            MirrorState::Copying => format!("is copied by link {link}"),
            MirrorState::Promoted => format!("of link {link} was promoted"),
            MirrorState::Forced => format!("of link {link} was promoted by force"),
            MirrorState::Closed => format!("was closed, to become a mirror of link {link}"),
        };
        links.mirrors.insert(topic.id, mirror);

        let subject = EventSubject::Topic(topic.id, topic.name.clone());
        let kind = EventKind::MirrorAltered(change.into());
        self.emit(subject, kind, self.request_reason.clone());
    }

    fn retry_mirror(&mut self, version: MirrorVersion) -> Result<(), Refusal> {
        let (topic, mirror) = self.mirror_at(version)?;
        if mirror.state != MirrorState::Copying {
            return Err(not_possible(&topic, &mirror, "copied again"));
        }

        // The new state index rejects the delayed reports of the old failure.
        let links = &mut self.image.links;
        links.edit_partitions(topic.id, |_, partition| partition.failure = None);
        self.set_mirror_state(&topic, mirror, MirrorState::Copying);
        Ok(())
    }

    fn force_promotion(&mut self, version: MirrorVersion) -> Result<(), Refusal> {
        let (topic, mirror) = self.mirror_at(version)?;
        if mirror.state.is_promoted() {
            return Err(not_possible(&topic, &mirror, "promoted"));
        }

        // The link's recovery point moves on when the source returns, but applications must go back to this one (LK-16).
        let recovery_point = self.link_mut(&mirror.link)?.recovery_point;
        self.set_mirror_state(&topic, mirror, MirrorState::Forced);
        self.image.links.edit_partitions(topic.id, |_, partition| {
            partition.behind_since = partition.behind_since.or(recovery_point);
        });
        Ok(())
    }

    fn close_topic(
        &mut self,
        link: &LinkName,
        id: TopicId,
        source: TopicId,
    ) -> Result<(), Refusal> {
        self.link_mut(link)?;
        let Some(topic) = self.image.topic(id).cloned() else {
            let message = format!("there is no topic {id}");
            return Err(refusal(ErrorCode::UnknownTopicId, message));
        };

        match self.image.links.mirror(id) {
            Some(mirror) if mirror.link != *link => {
                return Err(invalid(format!(
                    "topic {} still belongs to link {}; delete that link first",
                    topic.name, mirror.link
                )));
            }
            Some(mirror) if !mirror.state.is_promoted() => return Ok(()),
            _ => {}
        }

        let mirror = Mirror {
            link: link.clone(),
            source_topic_id: Some(source),
            state: MirrorState::Closed,
            state_index: self.at.index,
            has_fallen_behind: false,
        };
        self.image.links.remove_mirror(id);
        self.image.links.add_partitions(&topic, self.time);
        self.set_mirror_state(&topic, mirror, MirrorState::Closed);
        Ok(())
    }

    fn resume_mirror(&mut self, resumed: &ResumedMirror) -> Result<(), Refusal> {
        let (topic, mirror) = self.mirror_at(resumed.mirror)?;
        if mirror.state != MirrorState::Closed {
            return Err(not_possible(&topic, &mirror, "resumed"));
        }

        let partitions = self.image.links.partitions_of(topic.id);
        let own_ends = partitions.map(|(_, partition)| Some(partition.handover?.end));
        let source_ends = resumed.handovers.iter().map(|handover| Some(handover.end));
        if !own_ends.eq(source_ends) {
            return Err(invalid(format!(
                "topic {} does not end at the same offsets in both clusters",
                topic.name
            )));
        }

        let links = &mut self.image.links;
        links.edit_partitions(topic.id, |number, partition| {
            partition.source_epoch = resumed.handovers[number.get() as usize].last_epoch;
        });
        self.set_mirror_state(&topic, mirror, MirrorState::Copying);
        Ok(())
    }

    fn adopt_groups(&mut self, link: &LinkName, groups: &[GroupId]) -> Result<(), Refusal> {
        self.link_mut(link)?;

        for id in groups {
            let Some(group) = self.image.group(id) else {
                continue;
            };
            let mut group = Group::clone(group);
            let is_free = group.copied_by.is_none() && group.members.is_empty();
            if is_free && bump_epoch(&mut group).is_ok() {
                group.copied_by = Some(link.clone());
                let _no_room = self.image.store_group(id, group, None);
            }
        }
        Ok(())
    }

    /// The link of a topic whose partitions and copied settings clients may not change.
    fn protecting_link(&self, topic: TopicId) -> Option<(&Topic, &LinkName)> {
        let mirror = self.image.links.mirror(topic)?;
        if mirror.state.is_promoted() {
            return None;
        }
        Some((self.image.topic(topic)?, &mirror.link))
    }

    /// Changes a topic's settings for a client.
    pub(crate) fn alter_own_topic(&mut self, alter: &AlterTopic) -> Outcome {
        if let Some((topic, link)) = self.protecting_link(alter.topic_id) {
            let set = alter.set.iter().map(|(key, value)| (key, Some(value)));
            let mut changes = set.chain(alter.unset.iter().map(|key| (key, None)));
            let is_refused = |(key, value): &(&String, Option<&String>)| {
                COPIED_SETTINGS.contains(&key.as_str()) && topic.config.get(*key) != *value
            };
            if let Some((key, _)) = changes.find(is_refused) {
                let message = format!(
                    "{key}: topic {} is a mirror of link {link}, which copies this setting; change it at the source",
                    topic.name
                );
                return Outcome::refused(ErrorCode::PolicyViolation, message);
            }
        }
        self.alter_topic(alter)
    }

    /// Adds partitions to a topic for a client.
    pub(crate) fn add_own_partitions(&mut self, add: &AddPartitions) -> Outcome {
        if let Some((topic, link)) = self.protecting_link(add.topic_id) {
            let message = format!(
                "topic {} is a mirror of link {link}; add the partitions at the source",
                topic.name
            );
            return Outcome::refused(ErrorCode::PolicyViolation, message);
        }

        // The new partitions of a promoted topic have no copies, but their leaders report a handover like all others.
        let outcome = self.add_partitions(add);
        self.add_mirror_partitions(add.topic_id, self.time);
        outcome
    }

    pub(super) fn add_mirror_partitions(&mut self, id: TopicId, time: Timestamp) {
        if self.image.links.mirror(id).is_some()
            && let Some(topic) = self.image.topics.get(&id)
        {
            self.image.links.add_partitions(topic, time);
        }
    }

    /// Stops all mirrors after a recovery of the quorum, whose lost entries may have promoted them (LK-9).
    pub(crate) fn recover_mirrors(&mut self) {
        let reason = "the metadata was recovered, and may have lost a promotion of this topic";
        for (id, mirror) in self.image.links.mirrors.clone() {
            if mirror.state.is_promoted() {
                continue;
            }

            self.image.links.edit_partitions(id, |_, partition| {
                partition.source_epoch = None;
                partition.handover = None;
            });
            if mirror.state == MirrorState::Copying {
                self.fail_mirror(id, reason, Reason::Recovered);
            }
        }
    }

    pub(super) fn fail_mirror(&mut self, id: TopicId, reason: &str, cause: Reason) {
        let reason = failure_text(reason);
        self.image.links.edit_partitions(id, |_, partition| {
            partition.failure.get_or_insert_with(|| Arc::clone(&reason));
        });

        if let Some(topic) = self.image.topic(id) {
            let subject = EventSubject::Topic(id, topic.name.clone());
            self.emit(subject, EventKind::MirrorFailed(reason), cause);
        }
    }
}

/// Shortens the reason of a failure, which may quote the source.
pub(super) fn failure_text(reason: &str) -> Arc<str> {
    reason.chars().take(400).collect::<String>().into()
}

pub(super) fn not_possible(topic: &Topic, mirror: &Mirror, action: &str) -> Refusal {
    let state = mirror.state.name();
    invalid(format!(
        "topic {} cannot be {action}, because it is {state}",
        topic.name
    ))
}
