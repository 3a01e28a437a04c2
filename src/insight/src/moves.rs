//! Reports the progress of replica moves and drains, and what is blocking them.
//!
//! A *drain* moves all replicas off a broker. The broker's *mark* says whether it stays, is drained, or is drained and
//! then removed. A broker's *load* is its report of its disk use and the size of each of its replicas.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quorate_balance::{Loads, obstacles, reason_not_to_repair, vote_successor};
use quorate_config::Throttle;
use quorate_controller::gather_loads;
use quorate_macros::boxed;
use quorate_metadata::{BrokerMark, DiskState, MetadataImage, MoveReason, Registration};
use quorate_types::words::{counted, with_commas};
use quorate_types::{ByteSize, NodeId, PartitionId, Timestamp, TopicName, TopicPartition};
use tokio::time::Instant;

use crate::insight::Insight;

/// How long fetched loads are reused.
const MAX_AGE: Duration = Duration::from_millis(500);
/// The maximum age of loads that are used to explain a drain.
const MAX_AGE_FOR_DRAINS: Duration = Duration::from_secs(60);
/// How long to wait for a node's load.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(300);
/// The maximum number of partitions that are listed by name for one obstacle.
const MAX_LISTED: usize = 5;

/// The progress of one partition's move.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs)] // Fields without a comment are named after what they hold.
pub struct MoveProgress {
    pub topic: TopicName,
    pub partition: PartitionId,
    pub before: Vec<NodeId>,
    pub target: Vec<NodeId>,
    pub reason: MoveReason,
    /// When its target was set.
    pub since: Timestamp,
    /// The total size that the new replicas must copy.
    pub bytes: u64,
    pub copied_bytes: u64,
    /// Why the move is not copying at the moment.
    pub wait_reason: Option<String>,
}

/// The current moves. Those that are copying come before those that are blocked.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Moves(pub Vec<MoveProgress>);

impl Moves {
    /// The bytes copied so far and the total bytes to copy, over all moves.
    pub fn bytes(&self) -> (u64, u64) {
        let copied = self.0.iter().map(|progress| progress.copied_bytes).sum();
        (copied, self.0.iter().map(|progress| progress.bytes).sum())
    }

    /// One summary line for each move reason.
    pub fn summary(&self) -> Vec<String> {
        let mut by_reason = BTreeMap::<MoveReason, Self>::new();
        for progress in &self.0 {
            by_reason
                .entry(progress.reason)
                .or_default()
                .0
                .push(progress.clone());
        }

        let lines = by_reason.iter().map(|(reason, moves)| {
            let count = counted(
                moves.0.len() as u64,
                "partition is moving",
                "partitions are moving",
            );
            let (copied, total) = moves.bytes();
            format!(
                "{count} ({reason}): {} of {} copied",
                ByteSize(copied),
                ByteSize(total)
            )
        });
        lines.collect()
    }
}

/// The progress of moving all replicas off a broker.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs)] // Fields without a comment are named after what they hold.
pub struct Drain {
    pub node: NodeId,
    pub mark: BrokerMark,
    /// The replicas that it still has.
    pub replicas: u32,
    /// The number of those replicas that cannot move at the moment.
    pub stuck_replicas: u32,
    /// The reasons why the drain cannot finish, each without a final period.
    pub obstacles: Vec<String>,
    pub is_voter: bool,
}

impl Drain {
    /// Describes the drain in a few words.
    pub fn summary(&self) -> String {
        let verb = if self.mark == BrokerMark::Leaving {
            "leaving"
        } else {
            "draining"
        };
        match self.replicas {
            0 => format!("node {} is {verb} and has no replicas left", self.node),
            replicas => format!(
                "node {} is {verb}: {} left",
                self.node,
                counted(replicas.into(), "replica is", "replicas are")
            ),
        }
    }
}

/// Why a move is not copying, or `None` if it is.
fn move_blocked_reason(
    image: &MetadataImage,
    loads: &Loads,
    id: &TopicPartition,
    registration: &Registration,
) -> Option<String> {
    let Some(leader) = registration.leader else {
        return Some("the partition has no leader".to_owned());
    };

    let throttle_reason = |throttle: Throttle, node: NodeId| {
        let rate = image.throttle(throttle, id, node)?;
        let is_stricter_than_move_bytes = rate < image.settings().move_bytes;
        is_stricter_than_move_bytes
            .then(|| format!("node {node} is throttled by {}={rate}", throttle.name()))
    };
    let reason_of = |node: NodeId| match image.broker(node) {
        _ if !image.is_active(node) => Some(format!("node {node} is down")),
        Some(broker) if broker.disk != DiskState::HasSpace => {
            Some(format!("the disk of node {node} is almost full"))
        }
        _ => match loads.of(node)?.replicas.get(id) {
            None => Some(format!(
                "node {node} copies one partition at a time from node {leader}"
            )),
            Some(_) if throttle_reason(Throttle::Follower, node).is_some() => {
                throttle_reason(Throttle::Follower, node)
            }
            // The new replica has copied everything in a burst, and delays its last acknowledgment to keep its average
            // rate within `move-bytes`.
            Some(copy) if copy.bytes > 0 && copy.bytes >= loads.size(id, registration) => {
                let limit = quorate_types::format_bytes(image.settings().move_bytes);
                Some(format!("node {node} is throttled by move-bytes={limit}"))
            }
            Some(_) => throttle_reason(Throttle::Leader, leader),
        },
    };

    let catching_up = registration
        .adding
        .iter()
        .copied()
        .filter(|node| !registration.isr.contains(node));
    let mut reasons: Vec<_> = catching_up.map(reason_of).collect();
    if reasons.is_empty() {
        return Some("too few of the target replicas are in sync".to_owned());
    }
    // A replica that is copying has no reason (`None`), which sorts first. One such replica makes the result `None`.
    reasons.sort();
    reasons.swap_remove(0)
}

fn progress(image: &MetadataImage, loads: &Loads, id: &TopicPartition) -> Option<MoveProgress> {
    let registration = image.partition(id)?;
    let size = loads.size(id, registration);
    let copies = registration
        .adding
        .iter()
        .filter_map(|node| loads.of_replica(*node, id));
    Some(MoveProgress {
        topic: image.topic(id.topic_id)?.name.clone(),
        partition: id.partition,
        before: registration.nodes_before().collect(),
        target: registration.target().collect(),
        reason: registration.moving.as_ref()?.reason,
        since: registration.moved_at.unwrap_or_default(),
        bytes: size * registration.adding.len() as u64,
        copied_bytes: copies.map(|replica| replica.bytes).sum(),
        wait_reason: move_blocked_reason(image, loads, id, registration),
    })
}

impl Insight {
    /// The moves in an image. Fetches the brokers' loads only if there is a move or an unfinished drain.
    #[boxed]
    pub async fn moves(&self, image: &MetadataImage) -> Moves {
        let mut marked = image
            .brokers()
            .values()
            .filter(|broker| !broker.mark.stays());
        let is_draining = marked.any(|broker| self.counts(image).node(broker.node).replicas > 0);
        if image.moves().is_empty() && !is_draining {
            return Moves::default();
        }
        let loads = self.recent_loads(image, is_draining).await;

        let mut moves: Vec<_> = image
            .moves()
            .iter()
            .filter_map(|id| progress(image, &loads, id))
            .collect();
        moves.sort_by(|a, b| {
            (a.wait_reason.is_some(), &a.topic).cmp(&(b.wait_reason.is_some(), &b.topic))
        });
        Moves(moves)
    }

    fn cached_loads(&self, max_age: Duration) -> Option<Arc<Loads>> {
        let cached = self.state.loads.lock().clone();
        cached
            .filter(|(at, _)| at.elapsed() < max_age)
            .map(|(_, loads)| loads)
    }

    /// The loads of the brokers that take part in moves, or of every broker if `all_brokers` is set.
    async fn recent_loads(&self, image: &MetadataImage, all_brokers: bool) -> Arc<Loads> {
        let _guard = self.state.loads_refresh.lock().await;
        if let Some(loads) = self.cached_loads(MAX_AGE) {
            return loads;
        }

        let registrations = image.moves().iter().filter_map(|id| image.partition(id));
        let mut nodes: BTreeSet<_> = registrations
            .flat_map(|partition| partition.adding.iter().copied().chain(partition.leader))
            .collect();
        if all_brokers {
            nodes.extend(image.brokers().keys().copied());
        }

        let mut loads = Loads::default();
        gather_loads(
            &*self.state.others,
            image,
            nodes.into_iter().collect(),
            REQUEST_TIMEOUT,
            &mut loads,
            Duration::ZERO,
        )
        .await;

        let loads = Arc::new(loads);
        *self.state.loads.lock() = Some((Instant::now(), Arc::clone(&loads)));
        loads
    }

    /// The brokers that are draining or leaving. Free disk space is as of the last call to [`Self::moves`].
    pub fn drains(&self, image: &MetadataImage) -> Vec<Drain> {
        let marked = image
            .brokers()
            .values()
            .filter(|broker| !broker.mark.stays());
        marked
            .map(|broker| self.drain(image, broker.node, broker.mark))
            .collect()
    }

    /// The state of a broker's drain, assuming that it has the given mark.
    pub fn drain(&self, image: &MetadataImage, node: NodeId, mark: BrokerMark) -> Drain {
        let replicas = self.counts(image).node(node).replicas;
        let voters = self.quorum().voting_nodes();
        let is_voter = voters.contains(&node);

        let stuck = if mark.stays() {
            Vec::new()
        } else {
            obstacles(
                image,
                &self.cached_loads(MAX_AGE_FOR_DRAINS).unwrap_or_default(),
                node,
            )
        };

        let mut by_obstacle = BTreeMap::<_, Vec<String>>::new();
        for (id, obstacle) in &stuck {
            let name = image
                .topic(id.topic_id)
                .map(|topic| format!("{}-{}", topic.name, id.partition));
            by_obstacle.entry(*obstacle).or_default().extend(name);
        }
        let lines = by_obstacle.into_iter().map(|(obstacle, names)| {
            let first = names[..names.len().min(MAX_LISTED)].join(", ");
            match names.len().saturating_sub(MAX_LISTED) {
                0 if names.len() == 1 => format!("{first} cannot move: {obstacle}"),
                0 => format!("{first} cannot move. For each of them, {obstacle}"),
                more => format!(
                    "{first} and {} more cannot move. For each of them, {obstacle}",
                    with_commas(more as u64)
                ),
            }
        });

        let mut obstacles: Vec<String> = lines.collect();
        let pause = if replicas > 0 && !mark.stays() {
            reason_not_to_repair(image)
        } else {
            None
        };
        obstacles.extend(pause.as_ref().map(ToString::to_string));
        // While a vote is moving, its old and its new holder both vote, which looks like a lack of observers.
        let is_vote_moving = voters.len().is_multiple_of(2);
        // Only the active controller knows which of the voters that are down count as dead.
        if is_voter
            && mark == BrokerMark::Leaving
            && !is_vote_moving
            && let Err(obstacle) = vote_successor(image, &voters, &BTreeSet::new(), node)
        {
            obstacles.push(format!("node {node} is a controller, and {obstacle}"));
        }

        let stuck_count = if pause.is_some() {
            replicas
        } else {
            stuck.len() as u32
        };
        Drain {
            node,
            mark,
            replicas,
            stuck_replicas: stuck_count,
            obstacles,
            is_voter,
        }
    }
}
