//! Describes a link for operators, from the image and the status of each node.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_metadata::{Link, MetadataImage, Mirror, MirrorPartition, MirrorState};
use quorate_types::{NodeId, Timestamp, TopicId, TopicName, TopicPartition};

use crate::status::{NodeStatus, PartitionStatus, Problem, RoundStatus};

/// The number of partitions that a message names.
const MAX_NAMES: usize = 10;

fn shortened_list(names: impl Iterator<Item = String>) -> String {
    let mut names = names.fuse();
    let list = names
        .by_ref()
        .take(MAX_NAMES)
        .collect::<Vec<_>>()
        .join(", ");
    match names.count() {
        0 => list,
        others => format!("{list} and {others} more"),
    }
}

pub(crate) fn name_partitions<'a>(
    image: &MetadataImage,
    partitions: impl IntoIterator<Item = &'a TopicPartition>,
) -> String {
    shortened_list(partitions.into_iter().map(|id| image.partition_name(id)))
}

/// Everything that is known about a link.
#[derive(Debug, Clone, PartialEq)]
pub struct LinkDescription {
    /// The link's state in the image.
    pub link: Link,
    /// The cluster time of the description.
    pub time: Timestamp,
    /// The node that runs the rounds.
    pub coordinator: Option<NodeId>,
    /// The state of the rounds, if the coordinator has responded.
    pub rounds: Option<RoundStatus>,
    /// The link's topics, in the order of their names.
    pub mirrors: Vec<MirrorDescription>,
    /// The nodes that cannot read the source's metadata.
    pub node_problems: Vec<(NodeId, Problem)>,
    /// The bytes that all nodes together have recently appended per second.
    pub bytes_per_second: u64,
    /// The estimated time until all nodes have caught up. `None` if the lag of any node does not fall.
    pub time_left: Option<Duration>,
}

/// A topic of a link.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MirrorDescription {
    /// The topic's name.
    pub name: TopicName,
    /// The topic's ID in this cluster.
    pub id: TopicId,
    /// The topic's state in the image.
    pub mirror: Mirror,
    /// See [`Links::may_have_deleted_keys`](quorate_metadata::Links::may_have_deleted_keys).
    pub may_have_deleted_keys: bool,
    /// The partitions, in the order of their numbers.
    pub partitions: Vec<PartitionDescription>,
}

/// A partition of a link.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PartitionDescription {
    /// The partition's ID in this cluster.
    pub id: TopicPartition,
    /// The partition's leader in this cluster.
    pub leader: Option<NodeId>,
    /// The partition's state in the image.
    pub state: MirrorPartition,
    /// Its progress, if it is being copied and its leader has responded.
    pub status: Option<PartitionStatus>,
}

impl LinkDescription {
    /// Combines the image with the statuses of the nodes that have responded.
    pub fn new(
        image: &MetadataImage,
        link: &Link,
        statuses: &BTreeMap<NodeId, NodeStatus>,
        time: Timestamp,
    ) -> Self {
        let links = image.links();
        let partition_statuses: BTreeMap<_, _> = statuses
            .iter()
            .flat_map(|(node, status)| {
                let partitions = status.fetch.partitions.iter();
                partitions.map(|(id, status)| ((*id, Some(*node)), status))
            })
            .collect();

        let describe_partition = |(id, state): (TopicPartition, &MirrorPartition)| {
            let leader = image
                .partition(&id)
                .and_then(|registration| registration.leader);
            PartitionDescription {
                id,
                leader,
                state: state.clone(),
                status: partition_statuses.get(&(id, leader)).copied().cloned(),
            }
        };
        let describe_mirror = |(id, mirror): (TopicId, &Mirror)| {
            let topic = image.topic(id)?;
            Some(MirrorDescription {
                name: topic.name.clone(),
                id,
                mirror: mirror.clone(),
                may_have_deleted_keys: links.may_have_deleted_keys(topic, time),
                partitions: links.partitions_of(id).map(describe_partition).collect(),
            })
        };
        let mut mirrors: Vec<_> = links
            .mirrors_of(&link.name)
            .filter_map(describe_mirror)
            .collect();
        mirrors.sort_by(|a, b| a.name.cmp(&b.name));

        let coordinator = image.link_coordinator(&link.name).coordinator;
        let fetches = || statuses.values().map(|status| &status.fetch);
        Self {
            link: link.clone(),
            time,
            coordinator,
            rounds: coordinator.and_then(|node| statuses.get(&node)?.rounds.clone()),
            mirrors,
            node_problems: statuses
                .iter()
                .filter_map(|(node, status)| Some((*node, status.fetch.problem.clone()?)))
                .collect(),
            bytes_per_second: fetches().map(|fetch| fetch.bytes_per_second).sum(),
            time_left: fetches().try_fold(Duration::ZERO, |longest, fetch| {
                Some(longest.max(fetch.time_left?))
            }),
        }
    }

    /// The partitions of the mirrors that are being copied, including failed ones.
    pub fn copied_partitions(
        &self,
    ) -> impl Iterator<Item = (&MirrorDescription, &PartitionDescription)> {
        let mirrors = self.mirrors.iter();
        mirrors
            .filter(|mirror| mirror.mirror.state == MirrorState::Copying)
            .flat_map(|mirror| {
                mirror
                    .partitions
                    .iter()
                    .map(move |partition| (mirror, partition))
            })
    }

    /// The sum of the lags that are known, in offsets.
    pub fn lag(&self) -> u64 {
        self.mirrors
            .iter()
            .map(MirrorDescription::lag)
            .fold(0, u64::saturating_add)
    }

    /// The share of the source's offsets that the mirrors have, from 0 to 1. `None` unless every partition that has not failed
    /// has had a response from the source.
    pub fn progress(&self) -> Option<f64> {
        let mut total = 0.0;
        for (_, partition) in self.copied_partitions() {
            if partition.state.failure.is_none() {
                let source = partition.status.as_ref()?.source_range.as_ref()?;
                total += source.end.since(source.start) as f64;
            }
        }
        Some(if total > 0.0 {
            (1.0 - self.lag() as f64 / total).max(0.0)
        } else {
            1.0
        })
    }

    /// The time since the recovery point, which bounds what a forced promotion would lose.
    pub fn recovery_point_age(&self) -> Option<Duration> {
        let millis = self
            .time
            .millis()
            .saturating_sub(self.link.recovery_point?.millis());
        Some(Duration::from_millis(millis.try_into().unwrap_or(0)))
    }

    /// Names the copied partitions for which `condition` holds, or returns `None` if there are none.
    pub fn name_partitions(
        &self,
        condition: impl Fn(&PartitionDescription) -> bool,
    ) -> Option<String> {
        let partitions = self
            .copied_partitions()
            .filter(|(_, partition)| condition(partition));
        let names = partitions
            .map(|(mirror, partition)| format!("{}-{}", mirror.name, partition.id.partition));
        Some(shortened_list(names)).filter(|list| !list.is_empty())
    }

    /// What would keep a planned promotion of all mirrors from succeeding now, apart from producers that still write.
    pub fn promotion_blockers(&self) -> Vec<String> {
        let mut blockers = Vec::new();
        if self.copied_partitions().next().is_none() {
            return blockers;
        }

        match &self.rounds {
            None => blockers.push("the node that coordinates the link does not respond".to_owned()),
            Some(rounds) => {
                let problem = rounds.problem.as_ref();
                blockers.extend(problem.map(|problem| format!("rounds fail: {}", problem.message)));
                if let Some(problem) = &rounds.schema_problem {
                    blockers.push(format!("schemas cannot be copied: {}", problem.message));
                }
                for (name, reason) in &rounds.skipped_topics {
                    if self.mirrors.iter().any(|mirror| mirror.name == *name) {
                        blockers.push(format!("topic {name} cannot follow the source: {reason}"));
                    }
                }
            }
        }

        let mut add = |label: &str, condition: fn(&PartitionDescription) -> bool| {
            blockers.extend(
                self.name_partitions(condition)
                    .map(|names| format!("{label}: {names}")),
            );
        };
        add("failed partitions", |partition| {
            partition.state.failure.is_some()
        });
        add("partitions without a leader in this cluster", |partition| {
            partition.leader.is_none()
        });
        add("partitions whose first copy is not complete", |partition| {
            partition.state.failure.is_none() && partition.state.behind_since.is_some()
        });
        add(
            "partitions that cannot be fetched or written",
            |partition| {
                partition
                    .status
                    .as_ref()
                    .is_some_and(|status| status.problem.is_some())
            },
        );
        add("open transactions at the source", |partition| {
            partition
                .status
                .as_ref()
                .is_some_and(|status| status.open_transaction.is_some())
        });
        blockers
    }
}

impl MirrorDescription {
    /// The sum of the partitions' lags that are known, in offsets.
    pub fn lag(&self) -> u64 {
        let statuses = self
            .partitions
            .iter()
            .filter_map(|partition| partition.status.as_ref());
        statuses
            .filter_map(PartitionStatus::lag)
            .fold(0, u64::saturating_add)
    }
}
