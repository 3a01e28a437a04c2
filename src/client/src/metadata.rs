//! The client's copy of the cluster's metadata: nodes, topics and partition leaders. It may be out
//! of date.

pub(crate) mod cache;
pub(crate) mod refresh;

use std::collections::BTreeMap;

use quorate_proto::v1;
use quorate_types::{Endpoint, NodeId, PartitionId, TopicId};

/// A partition's leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PartitionInfo {
    /// The leader's node; `None` while the partition has none.
    pub leader: Option<NodeId>,
    /// The epoch of that leadership.
    pub leader_epoch: i32,
}

/// A topic's metadata.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TopicInfo {
    /// The topic ID. A topic that is deleted and recreated gets a new one.
    pub id: TopicId,
    /// The partitions; the index is the partition's number.
    pub partitions: Vec<PartitionInfo>,
}

impl TopicInfo {
    /// The number of partitions.
    pub fn partition_count(&self) -> u32 {
        u32::try_from(self.partitions.len()).unwrap_or(u32::MAX)
    }

    /// The topic's partition numbers, in order.
    pub fn partition_ids(&self) -> impl Iterator<Item = PartitionId> + use<> {
        (0..self.partition_count()).map(PartitionId::new)
    }
}

/// Metadata of the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Metadata {
    /// The nodes' advertised addresses.
    pub brokers: BTreeMap<NodeId, Endpoint>,
    /// The addresses of the fenced brokers.
    pub(crate) fenced: Vec<Endpoint>,
    /// The topics that this client uses.
    pub topics: BTreeMap<String, TopicInfo>,
    /// The topics that this client is not authorized to describe, with the reasons.
    pub(crate) refused_topics: BTreeMap<String, String>,
    /// During an outage, a description of why no records can be written and what to do about it.
    pub outage: Option<String>,
    /// The cluster ID, and the metadata log index that the responding node had applied.
    version: (String, i64),
    /// A hash over the epochs of the topics' leaders and of all groups' coordinators. It changes when one is replaced.
    pub(crate) epochs_hash: u64,
}

impl Metadata {
    pub(crate) fn from_proto(response: v1::DescribeClusterResponse) -> Self {
        let endpoint = |broker: &v1::BrokerDescription| {
            let endpoint = broker.endpoint.as_ref()?;
            let port = u16::try_from(endpoint.port).ok()?;
            Some((
                NodeId::new(broker.node_id),
                Endpoint {
                    host: endpoint.host.clone(),
                    port,
                },
            ))
        };

        let topic = |topic: v1::TopicDescription| {
            let partition = |partition: &v1::PartitionDescription| PartitionInfo {
                leader: partition.leader.map(NodeId::new),
                leader_epoch: partition.leader_epoch,
            };
            let id = TopicId::from_slice(&topic.topic_id)?;
            let partitions = topic.partitions.iter().map(partition).collect();
            Some((topic.name, TopicInfo { id, partitions }))
        };

        let brokers = response.brokers.iter();
        let fenced = brokers.filter(|broker| broker.state() == v1::BrokerState::Fenced);
        Self {
            fenced: fenced
                .filter_map(|broker| Some(endpoint(broker)?.1))
                .collect(),
            brokers: response.brokers.iter().filter_map(endpoint).collect(),
            topics: response.topics.into_iter().filter_map(topic).collect(),
            refused_topics: response.refused_topics.into_iter().collect(),
            outage: response.outage,
            version: (response.cluster_id, response.applied_index),
            epochs_hash: response.leaders.map_or(0, |leaders| leaders.epochs),
        }
    }

    /// The address of a partition's leader, and its leader epoch. `None` if the partition or its
    /// leader is not known.
    pub fn leader(&self, topic: &str, partition: PartitionId) -> Option<(Endpoint, i32)> {
        let partitions = &self.topics.get(topic)?.partitions;
        let info = partitions.get(partition.get() as usize)?;
        let endpoint = self.brokers.get(&info.leader?)?;
        Some((endpoint.clone(), info.leader_epoch))
    }

    /// The node that advertises an address. `None` if none does, or if several do.
    pub(crate) fn node_at(&self, address: &Endpoint) -> Option<NodeId> {
        let mut brokers = self.brokers.iter().filter(|(_, other)| *other == address);
        match (brokers.next(), brokers.next()) {
            (Some((node, _)), None) => Some(*node),
            _ => None,
        }
    }

    /// The version of this metadata. A node that receives it in a request waits for newer leaders before it responds.
    pub(crate) fn leaders_version(&self) -> v1::LeadersVersion {
        let (_, applied_index) = self.version;
        v1::LeadersVersion {
            applied_index,
            epochs: self.epochs_hash,
        }
    }

    /// If this metadata is older than `current`, replaces it with `current`, but keeps its outage, its refused topics and
    /// the topics that `current` lacks. A node that lags behind or was cut off must not send the client back to a former
    /// leader or a deleted topic.
    pub(crate) fn keep_newer(&mut self, current: &Self) {
        let (cluster, applied_index) = &self.version;
        let (current_cluster, current_index) = &current.version;
        if cluster == current_cluster && applied_index < current_index {
            let older = std::mem::replace(self, current.clone());
            self.outage = older.outage;
            self.refused_topics = older.refused_topics;
            for (name, topic) in older.topics {
                self.topics.entry(name).or_insert(topic);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_older_answer_does_not_bring_a_former_leader_or_topic_back() {
        let metadata = |cluster: &str, applied, topic: u8, leader_epoch| {
            let partition = PartitionInfo {
                leader: Some(NodeId::new(1)),
                leader_epoch,
            };
            let info = TopicInfo {
                id: TopicId::from_bytes([topic; 16]),
                partitions: vec![partition],
            };
            Metadata {
                topics: [("t".to_owned(), info)].into(),
                version: (cluster.to_owned(), applied),
                ..Metadata::default()
            }
        };
        let current = metadata("a", 9, 2, 5);
        let merged = |mut new: Metadata| {
            new.keep_newer(&current);
            let topic = &new.topics["t"];
            (topic.id.as_bytes()[0], topic.partitions[0].leader_epoch)
        };
        assert_eq!(merged(metadata("a", 8, 2, 4)), (2, 5));
        assert_eq!(merged(metadata("a", 10, 2, 6)), (2, 6));
        // The deleted topic of that name, and the next one.
        assert_eq!(merged(metadata("a", 8, 1, 7)), (2, 5));
        assert_eq!(merged(metadata("a", 10, 3, 0)), (3, 0));
        // Another cluster at the same address.
        assert_eq!(merged(metadata("b", 1, 1, 0)), (1, 0));
        let mut older = metadata("a", 8, 2, 4);
        older.topics = [("u".to_owned(), older.topics["t"].clone())].into();
        older.outage = Some("no writes".to_owned());
        older.keep_newer(&current);
        assert_eq!(
            older.topics.len(),
            2,
            "topics that `current` lacks are added"
        );
        assert!(older.outage.is_some(), "only the last answer knows");
    }
}
