//! One run of the planner, and what it keeps between runs (OPS-13, OPS-15, OPS-17).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_config::BalanceMode;
use quorate_metadata::{BrokerMark, DiskState, MetadataImage, MoveReason, ReplicaChange};
use quorate_types::{BrokerEpoch, NodeId, Timestamp};

use crate::balance::{Balancer, Progress};
use crate::drain::{Outage, obstacles};
use crate::finding::Finding;
use crate::layout::{BrokerShare, Layout};
use crate::loads::Loads;

/// Draining and dead brokers whose obstacles a run looks for. Each costs a pass over all partitions.
const MAX_EXPLAINED: usize = 16;

/// The times of the planner.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BalanceTiming {
    /// Time between two runs if nothing changes.
    pub interval: Duration,
    /// Time between two reports of a broker. One that is three times as old does not count.
    pub load_interval: Duration,
    /// After a move that was no repair, only repairs move the partition again for this long.
    pub rest: Duration,
}

impl Default for BalanceTiming {
    fn default() -> Self {
        Self {
            interval: Duration::from_secs(10),
            load_interval: Duration::from_secs(30),
            rest: Duration::from_secs(3_600),
        }
    }
}

/// Why the planner does not balance.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Pause {
    /// The setting forbids all moves.
    #[error("automatic moves are disabled because the cluster has balance=off")]
    Off,
    /// Copying would make an outage worse.
    #[error("automatic moves are paused because {0}")]
    Outage(Outage),
    /// The setting allows only repairs.
    #[error(
        "replicas move only off dead and draining nodes because the cluster has balance=repair"
    )]
    RepairOnly,
    /// Repairs come first.
    #[error("rebalancing is paused until all replicas have left dead and draining nodes")]
    Repairing,
    /// A broker with replicas does not serve.
    #[error("rebalancing is paused until node {0} is back")]
    BrokerAway(NodeId),
    /// An upgrade is under way.
    #[error("rebalancing is paused until all nodes run the same version")]
    VersionsDiffer,
    /// A replica is out of sync.
    #[error("rebalancing is paused until all replicas are in sync")]
    OutOfSync,
    /// A broker has not reported its load twice.
    #[error("rebalancing is paused until the load of node {0} is known")]
    LoadMissing(NodeId),
}

/// The result of a run.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Plan {
    /// At most [`ReplicaChange::MAX_IN_COMMAND`] changes.
    pub changes: Vec<ReplicaChange>,
    /// Brokers that leave and have no replicas. Each may be forgotten unless it has a vote (OPS-43).
    pub emptied: Vec<(NodeId, BrokerEpoch)>,
    /// The brokers before these changes.
    pub shares: Vec<BrokerShare>,
    /// Why it has not balanced.
    pub pause: Option<Pause>,
    /// Other reasons why replicas stay where they are. Never empty if there is neither a pause nor a change.
    pub findings: Vec<Finding>,
}

/// The planner of one active controller.
#[derive(Debug)]
pub struct Planner {
    /// What the brokers have reported.
    pub loads: Loads,
    timing: BalanceTiming,
    /// Since when brokers have been gone without a break, as far as this controller knows.
    gone_since: BTreeMap<NodeId, (BrokerEpoch, Duration)>,
    is_balancing: bool,
}

impl Planner {
    /// A planner that knows nothing yet.
    pub fn new(timing: BalanceTiming) -> Self {
        Self {
            loads: Loads::default(),
            timing,
            gone_since: BTreeMap::new(),
            is_balancing: false,
        }
    }

    /// Plans the next changes. Call it also when a broker's state has changed. `now` is monotonic, `wall` is compared with
    /// the times of moves. Takes time in proportion to the partitions.
    pub fn plan(&mut self, image: &MetadataImage, now: Duration, wall: Timestamp) -> Plan {
        self.loads.prune(image);
        let dead = self.find_dead(image, now);
        let mut layout = Layout::new(image, &self.loads);
        let shares = layout.shares();
        let stop = match image.settings().balance {
            BalanceMode::Off => Some(Pause::Off),
            BalanceMode::On | BalanceMode::Repair => Outage::of(image).map(Pause::Outage),
        };
        let pause = stop.or_else(|| {
            layout.repair(&dead);
            self.reason_to_wait(image, &layout, now)
        });
        let mut findings = Vec::new();
        if pause.is_none() {
            findings = self.balance(&mut layout, wall);
        }
        findings.extend(layout.full_disks());
        if layout.changes.is_empty() {
            findings.extend(self.find_stranded(image, &dead));
        }
        let leaving = image
            .brokers()
            .values()
            .filter(|it| it.mark == BrokerMark::Leaves);
        let has_replica = |node| image.partitions().values().any(|it| it.has_replica(node));
        let emptied = leaving.filter(|broker| !has_replica(broker.node));
        Plan {
            changes: layout.changes,
            emptied: emptied.map(|broker| (broker.node, broker.epoch)).collect(),
            shares,
            pause,
            findings,
        }
    }

    /// The first few brokers that drain or are dead, and have replicas that cannot leave.
    fn find_stranded(&self, image: &MetadataImage, dead: &BTreeSet<NodeId>) -> Vec<Finding> {
        let brokers = image.brokers().values();
        let emptying = brokers.filter(|it| !it.mark.stays() || dead.contains(&it.node));
        let findings = emptying.take(MAX_EXPLAINED).filter_map(|broker| {
            let mut obstacles = obstacles(image, &self.loads, broker.node);
            let replicas = obstacles.len();
            let (_, obstacle) = obstacles.drain(..).next()?;
            Some(Finding::CannotLeave {
                node: broker.node,
                replicas,
                obstacle,
            })
        });
        findings.collect()
    }

    /// The brokers that have been gone for `replace-after`.
    fn find_dead(&mut self, image: &MetadataImage, now: Duration) -> BTreeSet<NodeId> {
        let gone = image.brokers().values().filter(|broker| broker.is_gone());
        let since = gone.map(|broker| {
            let known = self.gone_since.get(&broker.node).copied();
            let unbroken = known.filter(|(epoch, _)| *epoch == broker.epoch);
            (broker.node, unbroken.unwrap_or((broker.epoch, now)))
        });
        self.gone_since = since.collect();
        let limit = image.settings().replace_after;
        let dead = self
            .gone_since
            .iter()
            .filter(|(_, (_, at))| now >= *at + limit);
        dead.map(|(node, _)| *node).collect()
    }

    /// OPS-17.
    fn reason_to_wait(
        &self,
        image: &MetadataImage,
        layout: &Layout<'_>,
        now: Duration,
    ) -> Option<Pause> {
        let registrations = || layout.partitions.iter().map(|it| it.registration);
        let mut reasons = registrations().filter_map(|it| Some(it.moving.as_ref()?.reason));
        let present = layout.brokers.iter();
        let known = present.filter(|it| !it.broker.is_gone() || !it.partitions.is_empty());
        let brokers: Vec<_> = known.map(|planned| planned.broker).collect();
        // Replicas on a full disk stay out of sync until some of them move.
        let has_space = |node| {
            image
                .broker(node)
                .is_none_or(|it| it.disk == DiskState::HasSpace)
        };
        let since = now.saturating_sub(self.timing.load_interval * 3);
        if image.settings().balance == BalanceMode::Repair {
            Some(Pause::RepairOnly)
        } else if !layout.changes.is_empty()
            || reasons.any(|it| matches!(it, MoveReason::Drain(_) | MoveReason::Replace(_)))
        {
            Some(Pause::Repairing)
        } else if let Some(away) = brokers.iter().find(|it| !image.is_active(it.node)) {
            Some(Pause::BrokerAway(away.node))
        } else if brokers
            .windows(2)
            .any(|two| two[0].max_level != two[1].max_level)
        {
            Some(Pause::VersionsDiffer)
        } else if registrations().any(|it| it.out_of_sync().any(has_space)) {
            Some(Pause::OutOfSync)
        } else {
            let silent = brokers
                .iter()
                .find(|it| !self.loads.is_known(it.node, since));
            silent.map(|broker| Pause::LoadMissing(broker.node))
        }
    }

    /// Plans the moves that are no repairs. If there are none, returns why.
    fn balance(&mut self, layout: &mut Layout<'_>, wall: Timestamp) -> Vec<Finding> {
        let remaining_rest = |at: Timestamp| {
            let age = Duration::from_millis(wall.millis().abs_diff(at.millis()));
            Some(self.timing.rest.saturating_sub(age)).filter(|rest| !rest.is_zero())
        };
        let mut is_resting = Vec::with_capacity(layout.partitions.len());
        let mut rests = Vec::new();
        let mut has_moves = false;
        for partition in &layout.partitions {
            let is_moving = partition.registration.moving.is_some();
            let rest = partition.registration.moved_at.and_then(remaining_rest);
            is_resting.push(is_moving || rest.is_some());
            has_moves |= is_moving;
            if !is_moving {
                rests.extend(rest);
            }
        }

        let mut balancer = Balancer { layout, is_resting };
        balancer.spread_over_racks();
        balancer.empty_full_disks();
        let progress = balancer.balance(self.is_balancing);
        self.is_balancing = progress == Progress::Continues;
        if !layout.changes.is_empty() {
            return Vec::new();
        }

        let recently_moved = rests.iter().min().map(|wait| Finding::RecentlyMoved {
            partitions: rests.len(),
            wait: *wait,
        });
        let has_full_disk = layout.brokers.iter().any(|it| it.is_too_full(0.0));
        let finding = match progress {
            Progress::Balanced if has_full_disk => recently_moved,
            Progress::Balanced => Some(Finding::Balanced),
            _ if has_moves => Some(Finding::MovesInProgress),
            _ => recently_moved.or(Some(Finding::NoUsefulMove)),
        };
        finding.into_iter().collect()
    }
}
