//! The state of a run: the simulated cluster, its clients and its checkers.
//!
//! Every random choice derives from the seed. Other modules add methods to [`World`], each for its own subject.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_log::JournalOptions;
use quorate_metadata::{MAX_LEVEL, MIN_LEVEL};
use quorate_types::{NodeId, TopicPartition};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::counts::Counts;
use super::events::{EventQueue, SimEvent};
use super::groups::Groups;
use super::invariants::{self, EntryChecker, MissedPulses, Violation};
use super::links::state::LinkRun;
use super::plan::{Plan, SimTopic, WrongClock};
use super::queues::plan::QUEUE_SEEDS;
use super::queues::state::QueueRun;
use super::recovery::state::Recoveries;
use super::remote::state::{RemoteRun, has_remote_logs};
use super::schemas::oracle::SchemaOracle;
use super::schemas::plan::SCHEMA_SEEDS;
use super::trace::{Trace, TraceMode, note};
use super::transactions::Transactions;
use crate::checks::monitor::PartitionMonitor;
use crate::checks::observation::StepEvent;
use crate::cluster::node::{Node, Process};
use crate::cluster::quorum::Quorum;
use crate::environment::clock::{NodeClock, ms, us};
use crate::environment::disk::small_journal;
use crate::environment::network::{SimNetwork, Streams};
use crate::invariants::rules::m07_feature_levels::FeatureLevels;
use crate::invariants::rules::ops27_controlled_shutdowns::Shutdowns;
use crate::workload::clients::Clients;
use crate::workload::settings_plan::SettingChanges;
use crate::workload::upgrade_plan::UpgradeRun;

pub(super) struct World {
    pub(super) rng: StdRng,
    pub(super) now: Duration,
    pub(super) events: EventQueue,
    pub(super) plan: Plan,
    pub(super) nodes: BTreeMap<NodeId, Node>,
    pub(super) quorum: Quorum,
    pub(super) network: SimNetwork,
    pub(super) streams: Streams,
    pub(super) last_connection: u64,
    pub(super) clients: Clients,
    /// The random numbers for reads from followers. They are a separate stream, so that these reads do not change the
    /// rest of the run.
    pub(super) follower_reads_rng: StdRng,
    /// The limits of the nodes' journals. In half of the runs their capacity is 0, because a failed sync otherwise mostly
    /// stops the node (J7), which leaves the recovery of a single log untested (R13).
    pub(super) journal_options: JournalOptions,
    /// The random numbers for the journals.
    pub(super) journal_rng: StdRng,
    pub(super) topics: Vec<SimTopic>,
    pub(super) topics_created: u16,
    pub(super) partitions: BTreeMap<TopicPartition, PartitionMonitor>,
    /// Damaged replicas whose marks are still on disk, so that the next start may report them again.
    pub(super) damage_marks: BTreeSet<(NodeId, TopicPartition)>,
    /// `None` in runs without consumer groups.
    pub(super) groups: Option<Box<Groups>>,
    /// `None` in runs without transactions.
    pub(super) transactions: Option<Box<Transactions>>,
    /// `None` in runs without duplicate processes.
    pub(super) duplicates: Option<StdRng>,
    /// `None` in runs that change only a few settings.
    pub(super) setting_changes: Option<SettingChanges>,
    /// `None` in runs in which the quorum is never destroyed.
    pub(super) recoveries: Option<Box<Recoveries>>,
    /// `None` in runs without remote logs.
    pub(super) remote: Option<Box<RemoteRun>>,
    /// `None` in runs without a queue.
    pub(super) queue: Option<Box<QueueRun>>,
    /// `None` in runs without a link.
    pub(super) link: Option<Box<LinkRun>>,
    /// `None` in runs without a schema registry.
    pub(super) schemas: Option<Box<SchemaOracle>>,
    /// `None` in runs that begin at the highest feature level.
    pub(super) upgrade: Option<Box<UpgradeRun>>,
    /// `None` in runs in which no clock is days wrong.
    pub(super) wrong_clock: Option<WrongClock>,
    /// Whether the faults have ended, so that the cluster must converge.
    pub(super) is_converging: bool,
    /// Actions that replicas have decided on since the run began.
    pub(super) actions_taken: u64,
    /// Events of the current step that the checkers have not seen yet.
    pub(super) step_events: Vec<StepEvent>,
    pub(super) entry_checkers: Vec<Box<dyn EntryChecker>>,
    pub(super) missed_pulses: MissedPulses,
    pub(super) shutdowns: Shutdowns,
    pub(super) violation: Option<Violation>,
    pub(super) trace: Trace,
    pub(super) counts: Counts,
    /// Whether the current event has changed something, and so counts as a step.
    pub(super) made_progress: bool,
    pub(super) next_fault_step: u64,
}

/// Whether the run of a seed starts duplicate processes of nodes.
pub(super) fn has_duplicates(seed: u64) -> bool {
    seed % 5 == 3
}

/// The random numbers for duplicates. They are a separate stream, so that a duplicate that is refused does not
/// change the rest of the run.
fn duplicates_rng(seed: u64) -> Option<StdRng> {
    has_duplicates(seed).then(|| StdRng::seed_from_u64(seed ^ 0x6475_7073))
}

impl World {
    pub(super) fn new(seed: u64, trace_mode: TraceMode) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut plan = Plan::draw(&mut rng);
        let link = LinkRun::draw(seed, &mut plan);
        let has_schemas = SCHEMA_SEEDS.contains(&seed);
        if has_schemas {
            plan.adapt_to_schemas(&mut rng);
        }

        // Runs with remote logs or a link have no groups, and change settings of their own. Runs with schemas have no topics.
        let has_own_workload = link.is_some() || has_schemas;
        let has_remote_logs = has_remote_logs(seed);
        let groups = if has_remote_logs || has_own_workload || QUEUE_SEEDS.contains(&seed) {
            None
        } else {
            Groups::draw(seed)
        };
        if groups.is_some() {
            plan.adapt_to_groups();
        }

        let transactions = if has_own_workload {
            None
        } else {
            Transactions::draw(seed, &mut plan)
        };
        let setting_changes = if has_remote_logs || has_own_workload {
            None
        } else {
            SettingChanges::draw(seed, &mut plan)
        };
        let remote = RemoteRun::draw(seed, &mut plan);
        let recoveries = Recoveries::draw(seed, &mut plan);
        let queue = QueueRun::draw(seed, &mut plan);
        let upgrade = UpgradeRun::draw(seed, &mut plan).map(Box::new);
        let mut entry_checkers = invariants::entry_checkers();
        let mut level = MAX_LEVEL;
        if upgrade.is_some() {
            entry_checkers.push(Box::new(FeatureLevels));
            level = MIN_LEVEL;
        }

        let depends_on_time = setting_changes.is_some() || remote.is_some() || queue.is_some();
        let wrong_clock = if depends_on_time && recoveries.is_none() {
            WrongClock::draw(seed, &mut plan)
        } else {
            None
        };
        let ids = (1..=plan.nodes).map(NodeId::new);
        let nodes = ids.map(|id| {
            let start = ms(rng.random_range(0..100_000));
            let drift = rng.random_range(-plan.drift..=plan.drift);
            (id, Node::new(id, NodeClock::new(drift, start)))
        });
        let nodes = nodes.collect();
        let mut journal_rng = StdRng::seed_from_u64(seed ^ 0x6a6f_7572);
        let mut journal_options = small_journal(&mut journal_rng, 1_500..8_000);
        if journal_rng.random_bool(0.5) {
            journal_options.capacity_bytes = 0;
        }

        Self {
            plan,
            rng,
            nodes,
            now: Duration::ZERO,
            events: EventQueue::default(),
            quorum: Quorum::new(level),
            network: SimNetwork::default(),
            streams: Streams::default(),
            last_connection: 0,
            clients: Clients::new(seed),
            follower_reads_rng: StdRng::seed_from_u64(seed ^ 0x7261_636b),
            journal_options,
            journal_rng,
            topics: Vec::new(),
            topics_created: 0,
            partitions: BTreeMap::new(),
            damage_marks: BTreeSet::new(),
            groups,
            transactions,
            duplicates: duplicates_rng(seed),
            setting_changes,
            recoveries,
            remote,
            queue,
            link,
            schemas: has_schemas.then(Box::default),
            upgrade,
            wrong_clock,
            is_converging: false,
            actions_taken: 0,
            step_events: Vec::new(),
            entry_checkers,
            missed_pulses: MissedPulses::default(),
            shutdowns: Shutdowns::default(),
            violation: None,
            trace: Trace::new(trace_mode),
            counts: Counts::default(),
            made_progress: false,
            next_fault_step: 0,
        }
    }

    /// Schedules an event to happen after `wait`.
    pub(super) fn schedule(&mut self, wait: Duration, event: SimEvent) {
        self.events.push(self.now + wait, event);
    }

    /// Draws the duration of a call.
    pub(super) fn draw_delay(&mut self) -> Duration {
        us(self.rng.random_range(50..1_500))
    }

    /// Draws the delay of a message on a stream. A slow message takes up to 120 ms.
    pub(super) fn draw_stream_delay(&mut self) -> Duration {
        let slow_message_rate = self.plan.slow_message_rate;
        let is_slow = !self.is_converging
            && slow_message_rate > 0.0
            && self.rng.random_bool(slow_message_rate);
        if is_slow {
            us(self.rng.random_range(1_000..120_000))
        } else {
            self.draw_delay()
        }
    }

    /// Draws how long a new image takes to reach a node.
    pub(super) fn draw_image_lag(&mut self, node: NodeId) -> Duration {
        let is_lagging = self.plan.lagging_node == Some(node);
        let is_slow =
            !self.is_converging && self.rng.random_bool(if is_lagging { 0.5 } else { 0.03 });
        if is_slow {
            us(self.rng.random_range(500..80_000))
        } else {
            self.draw_delay()
        }
    }

    /// Fails the run. Only the first violation is reported.
    pub(super) fn report_violation(&mut self, partition: Option<TopicPartition>, message: String) {
        note!(self, partition, "VIOLATION {message}");
        self.violation.get_or_insert((partition, message));
    }

    pub(super) fn node_ids(&self) -> Vec<NodeId> {
        self.nodes.keys().copied().collect()
    }

    pub(super) fn node(&self, node: NodeId) -> &Node {
        &self.nodes[&node]
    }

    pub(super) fn node_mut(&mut self, node: NodeId) -> &mut Node {
        self.nodes.get_mut(&node).expect("a node of this cluster")
    }

    pub(super) fn process(&self, node: NodeId) -> Option<&Process> {
        self.nodes.get(&node)?.process.as_ref()
    }

    pub(super) fn process_mut(&mut self, node: NodeId) -> Option<&mut Process> {
        self.nodes.get_mut(&node)?.process.as_mut()
    }

    /// The ID of the node's running process, or 0 if the node is down. Each node numbers its processes from 1.
    pub(super) fn process_id(&self, node: NodeId) -> u64 {
        self.process(node).map_or(0, |process| process.process_id)
    }

    /// The process IDs of all nodes, to detect that any of them has restarted.
    pub(super) fn process_ids(&self) -> Vec<u64> {
        let nodes = self.nodes.keys();
        nodes.map(|node| self.process_id(*node)).collect()
    }

    /// The time by the node's monotonic clock.
    pub(super) fn clock_of(&self, node: NodeId) -> Duration {
        self.nodes[&node].clock.now(self.now)
    }
}
