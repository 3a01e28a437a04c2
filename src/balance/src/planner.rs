//! The planner's entry point, and the state that it keeps between runs (OPS-13, OPS-15, OPS-17).
//!
//! A broker is *gone* if it is fenced and not about to come back, and *dead* if it has been gone for `replace-after`. A
//! *repair* is a move of a replica off a dead or draining broker.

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
use crate::voters::{VoterReplacement, next_replacement};

/// The maximum number of draining or dead brokers whose obstacles one run reports. Each costs a pass over all partitions.
const MAX_EXPLAINED: usize = 16;

/// The planner's intervals.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BalanceTiming {
    /// Time between two runs if nothing changes.
    pub interval: Duration,
    /// Time between two load reports of a broker. A report is out of date after three intervals.
    pub load_interval: Duration,
    /// Time after a move for which the partition is not moved again. Repairs ignore the cooldown and do not start one.
    pub cooldown: Duration,
}

impl Default for BalanceTiming {
    fn default() -> Self {
        Self {
            interval: Duration::from_secs(10),
            load_interval: Duration::from_secs(30),
            cooldown: Duration::from_secs(3_600),
        }
    }
}

/// The reason why the planner does not balance the load.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Pause {
    /// The `balance` setting forbids all automatic moves.
    #[error("automatic moves are disabled because the cluster has balance=off")]
    Off,
    /// Copying would make an outage worse.
    #[error("automatic moves are paused because {0}")]
    Outage(Outage),
    /// The `balance` setting allows only repairs.
    #[error(
        "replicas move only off dead and draining nodes because the cluster has balance=repair"
    )]
    RepairOnly,
    /// Repairs are in progress, and take precedence.
    #[error("rebalancing is paused until all replicas have left dead and draining nodes")]
    Repairing,
    /// A broker is not active, and either has replicas or is starting or shutting down.
    #[error("rebalancing is paused until node {0} is back")]
    BrokerAway(NodeId),
    /// A rolling upgrade is in progress.
    #[error("rebalancing is paused until all nodes run the same version")]
    VersionsDiffer,
    /// A replica is out of sync.
    #[error("rebalancing is paused until all replicas are in sync")]
    OutOfSync,
    /// The traffic of a broker has not been measured yet, or its last report is out of date.
    #[error("rebalancing is paused until the load of node {0} is known")]
    LoadMissing(NodeId),
}

/// The result of one run of the planner.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Plan {
    /// At most [`ReplicaChange::MAX_IN_COMMAND`] changes.
    pub changes: Vec<ReplicaChange>,
    /// Brokers that are marked as leaving and have no replicas left. Each can be removed once it is not a voter
    /// (OPS-43).
    pub emptied_brokers: Vec<(NodeId, BrokerEpoch)>,
    /// The brokers' loads before these changes.
    pub shares: Vec<BrokerShare>,
    /// The reason why this run did not balance the load, if any.
    pub pause: Option<Pause>,
    /// Other reasons why replicas stay where they are. Never empty if there is neither a pause nor a change.
    pub findings: Vec<Finding>,
}

/// Returns the reason why the planner moves no replicas off dead and draining brokers, if any (OPS-13, OPS-18).
pub fn reason_not_to_repair(image: &MetadataImage) -> Option<Pause> {
    match image.settings().balance {
        BalanceMode::Off => Some(Pause::Off),
        BalanceMode::On | BalanceMode::Repair => Outage::of(image).map(Pause::Outage),
    }
}

/// Plans replica moves. Each active controller starts with a new planner.
#[derive(Debug)]
pub struct Planner {
    /// The brokers' load reports.
    pub loads: Loads,
    timing: BalanceTiming,
    /// For each broker that is gone, its epoch and the time at which this controller first saw it gone in that epoch.
    gone_since: BTreeMap<NodeId, (BrokerEpoch, Duration)>,
    /// Whether balancing has started and has not finished yet.
    is_balancing: bool,
}

impl Planner {
    /// Creates a planner that has no load reports yet.
    pub fn new(timing: BalanceTiming) -> Self {
        Self {
            loads: Loads::default(),
            timing,
            gone_since: BTreeMap::new(),
            is_balancing: false,
        }
    }

    /// Plans the next changes, in time proportional to the number of partitions. Call it periodically, and whenever a
    /// broker's state has changed. `now` is monotonic time. `wall` is compared with the timestamps of earlier moves.
    pub fn plan(&mut self, image: &MetadataImage, now: Duration, wall: Timestamp) -> Plan {
        self.loads.prune(image);
        let dead = self.find_dead(image, now);
        let mut layout = Layout::new(image, &self.loads);
        let shares = layout.shares();
        let pause = reason_not_to_repair(image).or_else(|| {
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

        let has_replica = |node| {
            image
                .partitions()
                .values()
                .any(|registration| registration.has_replica(node))
        };
        let emptied = image
            .brokers()
            .values()
            .filter(|broker| broker.mark == BrokerMark::Leaving && !has_replica(broker.node));
        Plan {
            changes: layout.changes,
            emptied_brokers: emptied.map(|broker| (broker.node, broker.epoch)).collect(),
            shares,
            pause,
            findings,
        }
    }

    /// Plans the next move of a vote in the metadata quorum (OPS-22). Call it with each [`Self::plan`]. Dead voters
    /// keep their votes while repairs are paused, but leaving ones do not.
    pub fn plan_voters(
        &mut self,
        image: &MetadataImage,
        voters: &BTreeSet<NodeId>,
        now: Duration,
    ) -> Option<VoterReplacement> {
        let mut dead = self.find_dead(image, now);
        if !dead.is_disjoint(voters) && reason_not_to_repair(image).is_some() {
            dead.clear();
        }
        next_replacement(image, voters, &dead)
    }

    /// Whether a broker should be asked for its load right away instead of in the next round (OPS-4).
    pub fn needs_report(&self, node: NodeId, now: Duration) -> bool {
        self.loads.is_missing(node, self.oldest_valid_report(now))
    }

    fn oldest_valid_report(&self, now: Duration) -> Duration {
        now.saturating_sub(self.timing.load_interval * 3)
    }

    /// Returns findings for the draining and dead brokers whose replicas cannot leave.
    fn find_stranded(&self, image: &MetadataImage, dead: &BTreeSet<NodeId>) -> Vec<Finding> {
        let brokers = image.brokers().values();
        let emptying = brokers.filter(|broker| !broker.mark.stays() || dead.contains(&broker.node));
        let findings = emptying.take(MAX_EXPLAINED).filter_map(|broker| {
            let obstacles = obstacles(image, &self.loads, broker.node);
            let replicas = obstacles.len();
            let &(_, obstacle) = obstacles.first()?;
            Some(Finding::CannotLeave {
                node: broker.node,
                replicas,
                obstacle,
            })
        });
        findings.collect()
    }

    /// Updates `gone_since`, and returns the brokers that have been gone for `replace-after`.
    fn find_dead(&mut self, image: &MetadataImage, now: Duration) -> BTreeSet<NodeId> {
        let gone = image.brokers().values().filter(|broker| broker.is_gone());
        let gone_since = gone.map(|broker| {
            let since = match self.gone_since.get(&broker.node) {
                Some((epoch, since)) if *epoch == broker.epoch => *since,
                _ => now,
            };
            (broker.node, (broker.epoch, since))
        });
        self.gone_since = gone_since.collect();

        let replace_after = image.settings().replace_after;
        self.gone_since
            .iter()
            .filter(|(_, (_, since))| now >= *since + replace_after)
            .map(|(node, _)| *node)
            .collect()
    }

    /// Returns the reason why balancing has to wait, if any (OPS-17).
    fn reason_to_wait(
        &self,
        image: &MetadataImage,
        layout: &Layout<'_>,
        now: Duration,
    ) -> Option<Pause> {
        let registrations = || {
            layout
                .partitions
                .iter()
                .map(|partition| partition.registration)
        };
        let mut reasons =
            registrations().filter_map(|registration| Some(registration.moving.as_ref()?.reason));
        let brokers: Vec<_> = layout
            .brokers
            .iter()
            .filter(|planned| !planned.broker.is_gone() || !planned.partitions.is_empty())
            .map(|planned| planned.broker)
            .collect();
        // Replicas on a full disk stay out of sync until some of them move, so balancing must not wait for them.
        let has_space = |node| {
            image
                .broker(node)
                .is_none_or(|broker| broker.disk == DiskState::HasSpace)
        };
        let since = self.oldest_valid_report(now);

        if image.settings().balance == BalanceMode::Repair {
            Some(Pause::RepairOnly)
        } else if !layout.changes.is_empty()
            || reasons.any(|reason| matches!(reason, MoveReason::Drain(_) | MoveReason::Replace(_)))
        {
            Some(Pause::Repairing)
        } else if let Some(away) = brokers.iter().find(|broker| !image.is_active(broker.node)) {
            Some(Pause::BrokerAway(away.node))
        } else if brokers
            .windows(2)
            .any(|pair| pair[0].max_level != pair[1].max_level)
        {
            Some(Pause::VersionsDiffer)
        } else if registrations().any(|registration| registration.out_of_sync().any(has_space)) {
            Some(Pause::OutOfSync)
        } else {
            let unreported = brokers
                .iter()
                .find(|broker| !self.loads.is_known(broker.node, since));
            unreported.map(|broker| Pause::LoadMissing(broker.node))
        }
    }

    /// Plans the moves that are not repairs. If it plans none, it returns the reason.
    fn balance(&mut self, layout: &mut Layout<'_>, wall: Timestamp) -> Vec<Finding> {
        let remaining_cooldown = |moved_at: Timestamp| {
            let age = Duration::from_millis(wall.millis().abs_diff(moved_at.millis()));
            let remaining = self.timing.cooldown.saturating_sub(age);
            (!remaining.is_zero()).then_some(remaining)
        };

        let mut is_pinned = Vec::with_capacity(layout.partitions.len());
        let mut cooldowns = Vec::new();
        let mut has_moves = false;
        for partition in &layout.partitions {
            let is_moving = partition.registration.moving.is_some();
            let cooldown = partition.registration.moved_at.and_then(remaining_cooldown);
            is_pinned.push(is_moving || cooldown.is_some());
            has_moves |= is_moving;
            if !is_moving {
                cooldowns.extend(cooldown);
            }
        }

        let mut balancer = Balancer { layout, is_pinned };
        balancer.spread_over_racks();
        balancer.relieve_full_disks();
        let progress = balancer.balance(self.is_balancing);
        self.is_balancing = progress == Progress::Continues;
        if !layout.changes.is_empty() {
            return Vec::new();
        }

        let recently_moved = cooldowns.iter().min().map(|wait| Finding::RecentlyMoved {
            partitions: cooldowns.len(),
            wait: *wait,
        });
        let has_full_disk = layout.brokers.iter().any(|broker| broker.is_too_full(0.0));
        let finding = match progress {
            Progress::Balanced if has_full_disk => recently_moved,
            Progress::Balanced => Some(Finding::Balanced),
            _ if has_moves => Some(Finding::MovesInProgress),
            _ => recently_moved.or(Some(Finding::NoUsefulMove)),
        };
        finding.into_iter().collect()
    }
}
