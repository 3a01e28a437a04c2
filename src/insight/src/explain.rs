//! Explains the state of a partition in one sentence, with advice on how to fix any problem.

use quorate_metadata::{BrokerState, MetadataImage, Registration, Topic};
use quorate_types::words::{counted, node_list, nodes};
use quorate_types::{NodeId, PartitionId, TopicPartition};

use crate::counts::is_up;
use crate::insight::Insight;

/// A partition's state in words. The texts have no final period.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Explanation {
    /// The state, worded to follow the partition's name.
    pub summary: String,
    /// The consequences of the problem and how to fix it; empty if nothing is wrong.
    pub advice: Vec<String>,
}

impl Explanation {
    /// Explains a partition; `None` if there is no such partition.
    pub fn of(
        insight: &Insight,
        image: &MetadataImage,
        topic: &Topic,
        partition: PartitionId,
    ) -> Option<Self> {
        let registration = image.partition(&TopicPartition::new(topic.id, partition))?;
        let min_isr = registration.effective_min_isr(&topic.settings);

        let obstacle = ElectionObstacle::of(image, registration);
        let advice = match (insight.missing_nodes(), registration.leader, obstacle) {
            (Some(missing), ..) => vec![missing.describe()],
            (None, Some(_), _) => replication_advice(image, registration, min_isr),
            (None, None, Some(obstacle)) => {
                let name = format!("{}-{partition}", topic.name);
                vec![obstacle.describe(), obstacle.advice(&name)]
            }
            (None, None, None) => {
                let unclean_election =
                    unclean_election_advice(image, registration, topic, partition);
                [offline_advice(image, registration)]
                    .into_iter()
                    .chain(unclean_election)
                    .collect()
            }
        };

        let effective = insight.effective_registration(registration);
        let summary = match registration.leader {
            Some(leader) if effective.leader.is_none() => {
                let epoch = registration.leader_epoch;
                format!(
                    "is offline because node {leader}, its leader at epoch {epoch}, is not responding"
                )
            }
            _ => summary(&effective),
        };
        Some(Self { summary, advice })
    }
}

/// Why an election by report has not chosen a leader yet (OPS-34).
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ElectionObstacle {
    /// These nodes have not reported, and are down.
    NodesDown(Vec<NodeId>),
    /// These nodes are running, and are about to report.
    ReportsPending(Vec<NodeId>),
    /// These nodes have reported the most recent log, but are not active.
    WinnersDown(Vec<NodeId>),
    /// All replicas are lost, unreadable or empty copies.
    NoRecords,
}

impl ElectionObstacle {
    /// `None` unless the partition is waiting for an election by report.
    pub(crate) fn of(image: &MetadataImage, registration: &Registration) -> Option<Self> {
        let election = registration.election.as_ref()?;
        let sorted = |mut nodes: Vec<NodeId>| {
            nodes.sort_unstable();
            nodes
        };

        let is_running =
            |node: &NodeId| image.broker(*node).is_some_and(|broker| !broker.is_gone());
        let (running, down): (Vec<_>, Vec<_>) =
            election.awaited.iter().copied().partition(is_running);
        if !down.is_empty() {
            return Some(Self::NodesDown(sorted(down)));
        }
        if !running.is_empty() {
            return Some(Self::ReportsPending(sorted(running)));
        }

        let highest = election.logs.iter().map(|(_, log)| log.end).max();
        let winners = election
            .logs
            .iter()
            .filter(|(_, log)| Some(log.end) == highest);
        let winners: Vec<NodeId> = winners.map(|(node, _)| *node).collect();
        if winners.is_empty() || winners.iter().any(|node| image.is_active(*node)) {
            return Some(Self::NoRecords);
        }
        Some(Self::WinnersDown(sorted(winners)))
    }

    /// The obstacle as a clause.
    pub(crate) fn describe(&self) -> String {
        let names = |ids: &[NodeId]| nodes(ids.iter().copied(), "and");
        match self {
            Self::NodesDown(ids) | Self::ReportsPending(ids) => {
                format!("no report has arrived from {}", names(ids))
            }
            Self::WinnersDown(ids) => {
                format!(
                    "no running node has a log as recent as that of {}",
                    names(ids)
                )
            }
            Self::NoRecords => "no remaining replica has any readable records".to_owned(),
        }
    }

    /// What to do. `partition` is the name of an affected partition.
    pub(crate) fn advice(&self, partition: &str) -> String {
        let command = format!("`quorate partition recover {partition} --accept-loss`");
        match self {
            Self::NodesDown(ids) => format!(
                "start {}, after `quorate recover --join` if it still belongs to the former cluster. If a node is \
                 permanently lost, continue without it with {command}",
                nodes(ids.iter().copied(), "and")
            ),
            Self::ReportsPending(_) => {
                "wait until the nodes have started; if that takes long, check their logs".to_owned()
            }
            Self::WinnersDown(ids) => format!(
                "start {}, or continue with an older log with {command}",
                nodes(ids.iter().copied(), "or")
            ),
            Self::NoRecords => format!(
                "start a node that has the partition's log, with its original data directory. If there is none, put \
                 a replica on a running node, and continue with an empty log with {command}"
            ),
        }
    }
}

fn summary(registration: &Registration) -> String {
    let epoch = registration.leader_epoch;
    if registration.election.is_some() {
        return format!(
            "has been offline since epoch {epoch}; the replica that reports the most recent log will lead"
        );
    }
    let Some(leader) = registration.leader else {
        let members = match &registration.isr[..] {
            [] => "no replica is in sync".to_owned(),
            [only] => format!("only node {only} is in sync"),
            more => format!("{} are in sync", nodes(more.iter().copied(), "and")),
        };
        return format!("has been offline since epoch {epoch}; {members}");
    };

    let behind: Vec<_> = registration.out_of_sync().collect();
    let rest = match (&behind[..], registration.isr.len()) {
        ([], 1) => "it has the only replica".to_owned(),
        ([], count) => format!("all {count} replicas are in sync"),
        ([only], _) => format!("node {only} is not in sync"),
        (more, _) => format!("{} are not in sync", nodes(more.iter().copied(), "and")),
    };

    let target: Vec<_> = registration.target().collect();
    let moving = registration.moving.as_ref();
    let moves = moving.map(|moving| {
        format!(
            "; it is moving to {} ({})",
            node_list(&target),
            moving.reason
        )
    });
    format!(
        "is led by node {leader} at epoch {epoch}; {rest}{}",
        moves.unwrap_or_default()
    )
}

/// Advice for a partition that has a leader but is missing in-sync replicas.
fn replication_advice(
    image: &MetadataImage,
    registration: &Registration,
    min_isr: usize,
) -> Vec<String> {
    let mut advice = Vec::new();
    if registration.isr.len() < min_isr {
        let needed = counted(min_isr as u64, "replica is", "replicas are");
        advice.push(format!(
            "writes with acks=all are rejected (NOT_ENOUGH_REPLICAS) until {needed} in sync"
        ));
    }

    let is_running = |node: &NodeId| {
        let broker = image.broker(*node);
        broker.is_some_and(|broker| broker.state == BrokerState::Active || broker.starting)
    };
    let (running, down): (Vec<_>, Vec<_>) = registration.out_of_sync().partition(is_running);

    if !down.is_empty() {
        let names = nodes(down, "and");
        advice.push(format!(
            "start or resume {names}; replicas rejoin the ISR once they have caught up"
        ));
    }
    if !running.is_empty() {
        let names = nodes(running, "and");
        advice.push(format!(
            "wait for {names} to catch up; if a node makes no progress, `quorate cluster status` says what to check"
        ));
    }
    advice
}

/// Advice on an unclean election by hand, if an active node has a replica that may lack acknowledged records (OPS-8).
fn unclean_election_advice(
    image: &MetadataImage,
    registration: &Registration,
    topic: &Topic,
    partition: PartitionId,
) -> Option<String> {
    let node = registration
        .incomplete
        .iter()
        .find(|node| image.is_active(**node))?;
    Some(format!(
        "node {node} has only an incomplete copy. If the other replicas are permanently lost, accept \
         the data loss with `kafka-leader-election --election-type unclean --topic {} --partition {partition}`",
        topic.name
    ))
}

/// Advice on bringing a leaderless partition back online.
fn offline_advice(image: &MetadataImage, registration: &Registration) -> String {
    let (up, down): (Vec<_>, Vec<_>) = registration
        .nodes()
        .filter(|node| registration.is_electable(*node))
        .partition(|node| is_up(image.broker(*node)));

    if !down.is_empty() {
        return format!(
            "start {}, which has all acknowledged records",
            nodes(down, "or")
        );
    }
    if !up.is_empty() {
        let names = nodes(up, "and");
        return format!(
            "restart {names} so that log recovery can determine which records are intact"
        );
    }
    if !registration.absent.is_empty() {
        let names = nodes(registration.absent.iter().map(|replica| replica.node), "or");
        return format!(
            "restart {names} with its original data directory, which has the records. The node is now using a \
             different directory, possibly because a volume is not mounted"
        );
    }

    let last = registration
        .last_known_leader
        .map_or_else(String::new, |last| {
            format!("start node {last}, the last leader, with its data directory, or ")
        });
    format!(
        "no replica is known to have all acknowledged records. To bring the partition online, {last}run \
         `quorate partition recover`, which may lose records"
    )
}
