//! Gives a queue a position in every partition of its topics, including topics that are created later (Q15).

use quorate_types::{ErrorCode, GroupId, Offset, PartitionId, TopicName, TopicPartition};

use crate::apply::PendingImage;
use crate::apply::groups::bump_epoch;
use crate::command::queue::{StartQueue, TopicStart};
use crate::command::{CreateTopic, Outcome};
use crate::image::MetadataImage;
use crate::image::group::{CommittedOffset, Group};
use crate::image::topic::Topic;

impl MetadataImage {
    /// Whether a queue has a position in every partition of a topic, or will get them when the topic is created.
    pub fn has_queue_started(&self, id: &GroupId, name: &TopicName) -> bool {
        let Some(topic) = self.topic_by_name(name) else {
            let group = self.group(id);
            return group.is_some_and(|group| group.awaited_topics.contains(name));
        };
        self.position_count(id, topic) == topic.partitions as usize
    }

    fn position_count(&self, id: &GroupId, topic: &Topic) -> usize {
        let partition = |number| TopicPartition::new(topic.id, PartitionId::new(number));
        let partitions = partition(0)..partition(topic.partitions);
        let offsets = self.offsets.get(id);
        offsets.map_or(0, |offsets| offsets.range(partitions).count())
    }
}

impl PendingImage<'_> {
    pub(crate) fn start_queue(&mut self, start: &StartQueue) -> Outcome {
        let snapshot = self.image.clone();
        let Err(code) = self.store_starts(start) else {
            return Outcome::Done;
        };

        *self.image = snapshot;
        let reason = match code {
            ErrorCode::InconsistentGroupProtocol => "the group has consumers",
            _ => {
                "the cluster's metadata has no room for it; delete groups that are no longer needed"
            }
        };
        let message = format!("the queue {} cannot start, because {reason}", start.group);
        Outcome::refused(code, message)
    }

    fn store_starts(&mut self, start: &StartQueue) -> Result<(), ErrorCode> {
        let mut group = match self.image.group(&start.group) {
            Some(group) => Group::clone(group),
            None => Group {
                is_queue: true,
                ..self.new_group()
            },
        };
        if group.members.is_empty() {
            // The worker is about to join, so a deletion that was proposed earlier must fail.
            bump_epoch(&mut group)?;
            group.empty_since = Some(self.image.cluster_uptime);
        } else if !group.is_queue {
            return Err(ErrorCode::InconsistentGroupProtocol);
        }

        let mut topics = start.topics.clone();
        for topic in &mut topics {
            if self.image.topic_by_name(&topic.name).is_none() {
                group.awaited_topics.insert(topic.name.clone());
            } else if group.awaited_topics.remove(&topic.name).is_some() {
                // There was no room for the positions when the topic was created.
                *topic = TopicStart::unseen(topic.name.clone());
            }
        }
        self.store_used_group(&start.group, group, Some(&start.claim))?;

        let mut topics = topics.iter();
        topics.try_for_each(|topic| self.store_positions(&start.group, topic))
    }

    /// Gives a queue a position in those partitions of a topic in which it has none.
    fn store_positions(&mut self, id: &GroupId, start: &TopicStart) -> Result<(), ErrorCode> {
        let Some(topic) = self.image.topic_by_name(&start.name) else {
            return Ok(());
        };
        let (seen_count, looked_up) = match start.expected {
            Some((topic_id, count)) if topic_id == topic.id => (count, &start.partitions[..]),
            _ => (0, &[][..]),
        };

        let looked_up = looked_up.iter().map(|start| {
            let committed = CommittedOffset {
                leader_epoch: start.leader_epoch,
                deferred: start.deferred.map(Box::new),
                ..CommittedOffset::at(start.position, self.time)
            };
            (start.partition, committed)
        });
        // The other partitions are newer than the request to join, and so are all of their records.
        let beginning = CommittedOffset::at(Offset::ZERO.into(), self.time);
        let newer = (seen_count..topic.partitions)
            .map(|number| (PartitionId::new(number), beginning.clone()));

        let mut offsets = self.image.edit_offsets(id);
        for (number, committed) in looked_up.chain(newer) {
            let partition = TopicPartition::new(topic.id, number);
            if number.get() < topic.partitions && offsets.get(&partition).is_none() {
                offsets.insert(partition, committed)?;
            }
        }
        self.image.store_offsets(id, offsets);
        Ok(())
    }

    /// Starts the queues that wait for a new topic at its beginning. One whose tenant has no room for that keeps waiting
    /// until a worker joins, because it could otherwise block the topic's owner.
    pub(crate) fn start_awaiting_queues(&mut self, create: &CreateTopic) {
        let start = TopicStart::unseen(create.name.clone());
        let count = create.partitions as usize;
        for (id, group) in &self.image.groups.clone() {
            // Without the check for room, each of a tenant's queues could insert thousands of positions and discard them.
            if group.awaited_topics.contains(&create.name)
                && self.image.edit_offsets(id).has_room_for(count)
                && self.store_positions(id, &start).is_ok()
            {
                let mut group = Group::clone(self.image.group(id).unwrap_or(group));
                group.awaited_topics.remove(&create.name);
                let _is_smaller = self.image.store_group(id, group, None);
            }
        }
    }

    /// Makes the queues that have a position in a deleted topic wait for a new one with its name.
    pub(crate) fn await_deleted_topic(&mut self, topic: &Topic) {
        for (id, group) in &self.image.groups.clone() {
            if group.is_queue && self.image.position_count(id, topic) > 0 {
                let mut group = Group::clone(group);
                group.awaited_topics.insert(topic.name.clone());
                let _no_room = self.image.store_group(id, group, None);
            }
        }
    }
}
