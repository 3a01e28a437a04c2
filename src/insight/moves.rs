//! The moves that are under way with their progress, and what drains wait for.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quorate_balance::{Loads, Outage, Pause, obstacles};
use quorate_config::BalanceMode;
use quorate_config::Throttle;
use quorate_controller::gather_loads;
use quorate_macros::boxed;
use quorate_metadata::{BrokerMark, DiskState, MetadataImage, MoveReason, Registration};
use quorate_types::words::{counted, grouped};
use quorate_types::{ByteSize, NodeId, PartitionId, Timestamp, TopicName, TopicPartition};
use tokio::time::Instant;

use crate::insight::Insight;

/// Loads are asked for again when they are this old.
const MAX_AGE: Duration = Duration::from_millis(500);
/// Older loads do not explain a drain.
const MAX_AGE_FOR_DRAINS: Duration = Duration::from_secs(60);
/// How long a page waits for a node's load.
const PATIENCE: Duration = Duration::from_millis(300);
/// Partitions that are named for one obstacle.
const NAMED: usize = 5;

/// One move.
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
    /// What its added replicas need.
    pub bytes: u64,
    pub copied_bytes: u64,
    /// Why nothing is copied at present.
    pub waits: Option<String>,
}

/// Moves, those that copy first.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Moves(pub Vec<MoveProgress>);

impl Moves {
    /// The bytes that are copied, and those that all moves need.
    pub fn bytes(&self) -> (u64, u64) {
        let copied = self.0.iter().map(|it| it.copied_bytes).sum();
        (copied, self.0.iter().map(|it| it.bytes).sum())
    }

    /// One line for each reason.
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
            let (copied, all) = moves.bytes();
            format!(
                "{count} ({reason}): {} of {} copied",
                ByteSize(copied),
                ByteSize(all)
            )
        });
        lines.collect()
    }
}

/// How far a broker is emptied.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs)] // Fields without a comment are named after what they hold.
pub struct Drain {
    pub node: NodeId,
    pub mark: BrokerMark,
    /// The replicas that it still has.
    pub replicas: u32,
    /// How many of them cannot leave at present.
    pub stuck: u32,
    /// What it waits for, without full stops.
    pub obstacles: Vec<String>,
    pub is_voter: bool,
}

impl Drain {
    /// Its state in a few words.
    pub fn summary(&self) -> String {
        let verb = if self.mark == BrokerMark::Leaves {
            "leaving"
        } else {
            "draining"
        };
        match self.replicas {
            0 => format!("node {} is {verb} and has no replicas left", self.node),
            left => format!(
                "node {} is {verb}: {} left",
                self.node,
                counted(left.into(), "replica is", "replicas are")
            ),
        }
    }
}

/// Why the planner moves nothing off dead and draining brokers.
fn repairs_wait_for(image: &MetadataImage) -> Option<Pause> {
    let is_off = image.settings().balance == BalanceMode::Off;
    is_off
        .then_some(Pause::Off)
        .or_else(|| Outage::of(image).map(Pause::Outage))
}

/// Why a move copies nothing.
fn move_waits_for(
    image: &MetadataImage,
    loads: &Loads,
    id: &TopicPartition,
    registration: &Registration,
) -> Option<String> {
    let Some(leader) = registration.leader else {
        return Some("the partition has no leader".to_owned());
    };
    let throttled = |throttle: Throttle, node: NodeId| {
        let rate = image.throttle(throttle, id, node)?;
        let is_the_limit = rate < image.settings().move_bytes;
        is_the_limit.then(|| format!("node {node} is throttled by {}={rate}", throttle.name()))
    };
    let why = |node: NodeId| match image.broker(node) {
        _ if !image.is_active(node) => Some(format!("node {node} is down")),
        Some(broker) if broker.disk != DiskState::HasSpace => {
            Some(format!("the disk of node {node} is almost full"))
        }
        _ => match loads.of(node)?.replicas.get(id) {
            None => Some(format!(
                "node {node} copies one partition at a time from node {leader}"
            )),
            Some(_) if throttled(Throttle::Follower, node).is_some() => {
                throttled(Throttle::Follower, node)
            }
            // It has a window ahead of its limit, and holds back its last ack.
            Some(copy) if copy.bytes > 0 && copy.bytes >= loads.size(id, registration) => {
                let limit = quorate_config::format_bytes(image.settings().move_bytes);
                Some(format!("node {node} is throttled by move-bytes={limit}"))
            }
            Some(_) => throttled(Throttle::Leader, leader),
        },
    };
    let lacking = registration
        .adding
        .iter()
        .copied()
        .filter(|node| !registration.isr.contains(node));
    let mut reasons: Vec<_> = lacking.map(why).collect();
    if reasons.is_empty() {
        return Some("too few of the target replicas are in sync".to_owned());
    }
    // One that copies comes first.
    reasons.sort();
    reasons.swap_remove(0)
}

fn progress(image: &MetadataImage, loads: &Loads, id: &TopicPartition) -> Option<MoveProgress> {
    let registration = image.partition(id)?;
    let size = loads.size(id, registration);
    let copied = registration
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
        copied_bytes: copied.map(|replica| replica.bytes).sum(),
        waits: move_waits_for(image, loads, id, registration),
    })
}

impl Insight {
    /// The moves in an image. It asks the brokers for their loads if there are any, or if a broker is still to be emptied.
    #[boxed]
    pub async fn moves(&self, image: &MetadataImage) -> Moves {
        let mut marked = image.brokers().values().filter(|it| !it.mark.stays());
        let drains = marked.any(|it| self.counts(image).node(it.node).replicas > 0);
        if image.moves().is_empty() && !drains {
            return Moves::default();
        }
        let loads = self.recent_loads(image, drains).await;
        let each = image
            .moves()
            .iter()
            .filter_map(|id| progress(image, &loads, id));
        let mut moves: Vec<_> = each.collect();
        moves.sort_by(|a, b| (a.waits.is_some(), &a.topic).cmp(&(b.waits.is_some(), &b.topic)));
        Moves(moves)
    }

    fn cached_loads(&self, max_age: Duration) -> Option<Arc<Loads>> {
        let cached = self.state.loads.lock().clone();
        cached
            .filter(|(at, _)| at.elapsed() < max_age)
            .map(|(_, loads)| loads)
    }

    /// The loads of the brokers that take part in moves, or of all brokers.
    async fn recent_loads(&self, image: &MetadataImage, of_all: bool) -> Arc<Loads> {
        let _one_asks = self.state.asks_loads.lock().await;
        if let Some(loads) = self.cached_loads(MAX_AGE) {
            return loads;
        }
        let registrations = image.moves().iter().filter_map(|id| image.partition(id));
        let nodes: BTreeSet<_> = registrations
            .flat_map(|it| it.adding.iter().copied().chain(it.leader))
            .chain(image.brokers().keys().copied().filter(|_| of_all))
            .collect();
        let mut loads = Loads::default();
        gather_loads(
            &*self.state.others,
            image,
            nodes.into_iter().collect(),
            PATIENCE,
            &mut loads,
            Duration::ZERO,
        )
        .await;
        Arc::clone(
            &self
                .state
                .loads
                .lock()
                .insert((Instant::now(), Arc::new(loads)))
                .1,
        )
    }

    /// The brokers that drain or leave. The room on disks is that of the last call of [`Self::moves`].
    pub fn drains(&self, image: &MetadataImage) -> Vec<Drain> {
        let marked = image
            .brokers()
            .values()
            .filter(|broker| !broker.mark.stays());
        marked
            .map(|broker| self.drain(image, broker.node, broker.mark))
            .collect()
    }

    /// What a broker with this mark would still have.
    pub fn drain(&self, image: &MetadataImage, node: NodeId, mark: BrokerMark) -> Drain {
        let replicas = self.counts(image).node(node).replicas;
        let is_voter = self
            .quorum()
            .voters
            .iter()
            .any(|voter| voter.id.node == node);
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
                .map(|it| format!("{}-{}", it.name, id.partition));
            by_obstacle.entry(*obstacle).or_default().extend(name);
        }
        let lines = by_obstacle.into_iter().map(|(obstacle, names)| {
            let first = names[..names.len().min(NAMED)].join(", ");
            match names.len().saturating_sub(NAMED) {
                0 if names.len() == 1 => format!("{first} cannot move: {obstacle}"),
                0 => format!("{first} cannot move. For each of them, {obstacle}"),
                more => format!(
                    "{first} and {} more cannot move. For each of them, {obstacle}",
                    grouped(more as u64)
                ),
            }
        });
        let mut obstacles: Vec<String> = lines.collect();
        let pause = repairs_wait_for(image).filter(|_| replicas > 0 && !mark.stays());
        obstacles.extend(pause.as_ref().map(ToString::to_string));
        if is_voter && mark == BrokerMark::Leaves {
            obstacles.push(format!(
                "node {node} is a controller, so it can be drained but not removed"
            ));
        }
        let unmoved = if pause.is_some() {
            replicas
        } else {
            stuck.len() as u32
        };
        Drain {
            node,
            mark,
            replicas,
            stuck: unmoved,
            obstacles,
            is_voter,
        }
    }
}
