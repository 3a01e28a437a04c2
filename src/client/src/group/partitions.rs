//! Converts a member's partitions to and from protobuf messages.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use quorate_group::Answer;
use quorate_proto::v1;
use quorate_types::{GroupEpoch, InvalidValue, PartitionId, TopicId};

use crate::consumer::types::TopicPartition;

/// A partition with its topic's name and ID. If a topic is deleted and created again, its
/// partitions are different ones.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TopicIdPartition {
    pub(super) topic: String,
    pub(super) topic_id: TopicId,
    pub(super) partition: PartitionId,
}

impl TopicIdPartition {
    pub(super) fn topic_partition(&self) -> TopicPartition {
        TopicPartition::new(self.topic.clone(), self.partition)
    }
}

/// Groups partitions by topic.
pub(super) fn by_topic<'a>(
    partitions: impl IntoIterator<Item = &'a TopicIdPartition>,
) -> Vec<v1::TopicPartitions> {
    let mut topics: BTreeMap<(&str, TopicId), Vec<i32>> = BTreeMap::new();
    for partition in partitions {
        let numbers = topics
            .entry((&partition.topic, partition.topic_id))
            .or_default();
        numbers.push(partition.partition.to_signed());
    }

    topics
        .into_iter()
        .map(|((topic, id), partitions)| v1::TopicPartitions {
            topic: topic.to_owned(),
            topic_id: Bytes::copy_from_slice(id.as_bytes()),
            partitions,
        })
        .collect()
}

/// Parses the response to a heartbeat.
///
/// # Errors
/// A description of what is wrong with the response.
pub(super) fn parse_answer(
    response: &v1::HeartbeatResponse,
) -> Result<Answer<TopicIdPartition>, InvalidValue> {
    if response.member_epoch == 0 {
        return Err("the member epoch must not be 0".into());
    }

    let mut assigned = Vec::new();
    // An empty name means that the responding node considers the topic deleted.
    let topics = response.assigned.iter();
    for topic in topics.filter(|topic| !topic.topic.is_empty()) {
        let topic_id = TopicId::from_slice(&topic.topic_id);
        let topic_id = topic_id.ok_or("a topic ID must be 16 bytes long")?;
        for number in &topic.partitions {
            let partition = PartitionId::from_signed(*number).map_err(|error| error.to_string())?;
            assigned.push(TopicIdPartition {
                topic: topic.topic.clone(),
                topic_id,
                partition,
            });
        }
    }

    Ok(Answer {
        epoch: GroupEpoch::new(response.member_epoch),
        assigned,
        heartbeat_interval: Duration::from_millis(response.heartbeat_interval_ms.into()),
        session_timeout: Duration::from_millis(response.session_timeout_ms.into()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_that_makes_no_sense_is_refused() {
        let answer = |member_epoch, id_bytes, partition| v1::HeartbeatResponse {
            member_epoch,
            assigned: vec![v1::TopicPartitions {
                topic: "t".into(),
                topic_id: vec![1; id_bytes].into(),
                partitions: vec![partition],
            }],
            ..v1::HeartbeatResponse::default()
        };
        assert_eq!(parse_answer(&answer(1, 16, 0)).unwrap().assigned.len(), 1);
        for wrong in [answer(1, 1, 0), answer(0, 16, 0), answer(1, 16, -1)] {
            assert!(parse_answer(&wrong).is_err());
        }
    }
}
