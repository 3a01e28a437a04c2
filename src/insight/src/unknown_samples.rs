//! Marks the samples of topics and groups as unknown while some of their partitions have no leader, or a leader that has
//! not reported them. A sum over only the remaining partitions would look misleadingly healthy.

use std::collections::{BTreeMap, BTreeSet};

use quorate_metadata::MetadataImage;
use quorate_types::NodeId;

use crate::counts::{ClusterCounts, leader_of};
use crate::history::{HistoryPart, Quantity};
use crate::lag::{unexamined_groups, unknown_sums};

/// What the nodes' responses say about the completeness of their lag.
#[derive(Default)]
pub(crate) struct LagCoverage {
    /// The number of partitions that each node has reported on.
    leaders: BTreeMap<NodeId, u32>,
    /// The sums that some node could not measure.
    unknown: BTreeSet<Quantity>,
}

impl LagCoverage {
    /// Takes that information from a node's response. Merging the responses would lose it.
    pub(crate) fn add(&mut self, node: NodeId, part: &mut HistoryPart) {
        self.leaders
            .insert(node, part.last(&Quantity::Leaders) as u32);
        part.series.remove(&Quantity::Leaders);
        let unknown = part
            .series
            .keys()
            .filter(|quantity| part.last(quantity).is_nan());
        self.unknown.extend(unknown.cloned());
    }
}

impl HistoryPart {
    /// Sets a topic's last sample to NaN if a leaderless partition makes it unknown. Its write rate also becomes NaN if
    /// none of its partitions accepts writes, because the sample dates from before the writes stopped.
    pub(crate) fn mark_unknown(&mut self, image: &MetadataImage, counts: &ClusterCounts) {
        let mut mark = |quantity| self.series.insert(quantity, vec![f32::NAN]);
        for (id, topic_counts) in &counts.topics {
            let Some(topic) = image.topic(*id) else {
                continue;
            };
            if topic_counts.offline + topic_counts.below_min_isr == topic_counts.partitions {
                mark(Quantity::TopicRecords(topic.name.clone()));
            }
            if topic_counts.offline > 0 {
                mark(Quantity::TopicLag(topic.name.clone()));
                mark(Quantity::TopicSize(topic.name.clone()));
            }
        }
    }

    /// Sets each sum of lag to NaN that lacks a partition, and makes the groups' time lags agree with their lags. The nodes
    /// in `down` count as dead even if the image still shows them as leaders.
    pub(crate) fn mark_unknown_lag(
        &mut self,
        image: &MetadataImage,
        counts: &ClusterCounts,
        down: &[NodeId],
        coverage: LagCoverage,
    ) {
        // While leaders change, a node's image may differ from this one, so that no node reports some partitions.
        let has_reported = |node: &NodeId| {
            coverage.leaders.get(node).copied().unwrap_or_default() >= counts.node(*node).leads
        };
        let mut unreported = down.to_vec();
        unreported.extend(counts.nodes.keys().filter(|node| !has_reported(node)));

        let mut unknown = coverage.unknown;
        if counts.all.offline > 0 || !unreported.is_empty() {
            unknown.extend(unknown_sums(image, |id| {
                let registration = image.partition(id);
                registration
                    .is_some_and(|registration| leader_of(registration, &unreported).is_none())
            }));
        }
        let mut unexamined = unexamined_groups(image).peekable();
        if unexamined.peek().is_some() {
            unknown.insert(Quantity::Lag);
            unknown.extend(image.topic_ids().keys().cloned().map(Quantity::TopicLag));
            unknown.extend(unexamined.cloned().map(Quantity::GroupLag));
        }
        let unknown = unknown
            .into_iter()
            .map(|quantity| (quantity, vec![f32::NAN]));
        self.series.extend(unknown);

        // The time lag is from the last sample, which may be from before the lag arose or ended, or before the leader changed.
        for group in image.groups().keys() {
            let lag = self.last(&Quantity::GroupLag(group.clone()));
            let behind = Quantity::GroupBehind(group.clone());
            if lag == 0.0 {
                self.series.remove(&behind);
            } else if lag.is_nan() || !self.series.contains_key(&behind) {
                self.series.insert(behind, vec![f32::NAN]);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_metadata::{
        Command, CreateTopic, Envelope, LogId, OffsetCommit, OffsetToCommit, Origin,
        RegisterBroker, Tenant,
    };
    use quorate_types::{
        DirectoryId, Endpoint, GroupId, Incarnation, Offset, PartitionId, Term, Timestamp, TopicId,
        TopicName, TopicPartition,
    };

    use super::*;
    use crate::counts::CountsCache;

    const LIFE: Incarnation = Incarnation {
        start: 1,
        random: 1,
    };

    fn apply(image: &mut MetadataImage, command: Command) {
        let index = image.applied().index.next();
        let envelope = Envelope {
            origin: Origin {
                node: NodeId::new(9),
                directory: DirectoryId::from_bytes([9; 16]),
                incarnation: LIFE,
            },
            sequence: index.get(),
            required_term: None,
            time: Timestamp::from_millis(0),
            commands: vec![command],
        };
        let term = Term::new(1);
        image.apply(&envelope, LogId { term, index });
    }

    fn register(image: &mut MetadataImage, node: NodeId) {
        let endpoint = Endpoint {
            host: "h".into(),
            port: 1,
        };
        let directory = DirectoryId::from_bytes([node.get() as u8; 16]);
        let broker = RegisterBroker::new(node, directory, LIFE, endpoint);
        apply(image, Command::RegisterBroker(broker));
        let epoch = image.broker(node).unwrap().epoch;
        apply(image, Command::UnfenceBroker { node, epoch });
    }

    #[test]
    fn what_no_leader_has_reported_is_unknown() {
        let mut image = MetadataImage::new();
        register(&mut image, NodeId::new(1));
        register(&mut image, NodeId::new(2));
        let (topic_id, name) = (TopicId::from_bytes([7; 16]), TopicName::new("t").unwrap());
        let create = CreateTopic {
            name: name.clone(),
            topic_id,
            partitions: 2,
            replication_factor: 1,
            seed: 0,
            config: BTreeMap::new(),
            assignment: Vec::new(),
            tenant: Tenant::Privileged,
        };
        apply(&mut image, Command::CreateTopic(create));
        let groups = ["a", "b"].map(|id| GroupId::new(id).unwrap());
        let partitions = [0, 1].map(|at| TopicPartition::new(topic_id, PartitionId::new(at)));
        let each = groups
            .iter()
            .zip(partitions)
            .map(|(group, partition)| OffsetCommit {
                group: group.clone(),
                coordinator_epoch: image.coordinator(group).epoch,
                committer: None,
                offsets: vec![OffsetToCommit {
                    partition,
                    offset: Some(Offset::ZERO.into()),
                    leader_epoch: None,
                    metadata: String::new(),
                }],
                arrival_order: None,
                claim: None,
            });
        let commits = each.collect();
        apply(&mut image, Command::CommitOffsets { commits });
        let mut part = HistoryPart::default();
        let records = Quantity::TopicRecords(name.clone());
        part.series.insert(records.clone(), vec![5.0]);
        let dead: Vec<NodeId> = image
            .partition(&partitions[1])
            .unwrap()
            .leader
            .into_iter()
            .collect();
        let counts = CountsCache::default().of(&image, dead.clone());
        part.mark_unknown(&image, &counts);
        assert_eq!(part.last(&records), 5.0);
        assert!(part.last(&Quantity::TopicLag(name)).is_nan());

        // The lag and the time lag of group b, if its partition's leader responds with these samples.
        let lag_of_b = |down: &[NodeId], response: Option<&[(Quantity, f32)]>| {
            let part_of = |samples: &[(Quantity, f32)]| HistoryPart {
                end: 0,
                series: samples
                    .iter()
                    .map(|(quantity, value)| (quantity.clone(), vec![*value]))
                    .collect(),
            };
            let mut coverage = LagCoverage::default();
            let mut combined = part_of(&[(Quantity::Leaders, 1.0)]);
            coverage.add(
                image.partition(&partitions[0]).unwrap().leader.unwrap(),
                &mut combined,
            );
            if let Some(mut part) = response.map(part_of) {
                coverage.add(dead[0], &mut part);
                combined.merge(part);
            }

            let counts = CountsCache::default().of(&image, down.to_vec());
            combined.mark_unknown_lag(&image, &counts, down, coverage);
            assert_eq!(combined.last(&Quantity::GroupLag(groups[0].clone())), 0.0);
            let lag = combined.last(&Quantity::GroupLag(groups[1].clone()));
            let behind = combined.last(&Quantity::GroupBehind(groups[1].clone()));
            format!("{lag} {behind}")
        };
        let leader = (Quantity::Leaders, 1.0);
        let lag = |value| (Quantity::GroupLag(groups[1].clone()), value);
        let behind = (Quantity::GroupBehind(groups[1].clone()), 9.0);
        assert_eq!(lag_of_b(&dead, None), "NaN NaN", "it is dead");
        assert_eq!(lag_of_b(&[], None), "NaN NaN", "it does not respond");
        assert_eq!(
            lag_of_b(&[], Some(&[])),
            "NaN NaN",
            "it does not know that it leads"
        );
        assert_eq!(
            lag_of_b(&[], Some(&[leader.clone(), lag(f32::NAN)])),
            "NaN NaN"
        );
        assert_eq!(lag_of_b(&[], Some(&[leader.clone(), lag(7.0)])), "7 NaN");
        assert_eq!(
            lag_of_b(&[], Some(&[leader.clone(), lag(7.0), behind.clone()])),
            "7 9"
        );
        assert_eq!(lag_of_b(&[], Some(&[leader, behind])), "0 0");
    }
}
