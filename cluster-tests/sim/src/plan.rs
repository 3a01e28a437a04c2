//! The parameters of a run, drawn from its seed: the size of the cluster, the settings of its topics,
//! timeouts, and the kinds of faults.

use std::time::Duration;

use quorate_liveness::{LivenessTiming, PulseTiming};
use quorate_replication::{DeferralOptions, HostOptions, Timing};
use quorate_types::{NodeId, TopicId, TopicName};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::environment::clock::{has_wrong_clock, ms, us};

/// The controller fences a broker after this time without a heartbeat.
pub(super) const SESSION_TIMEOUT: Duration = ms(150);
/// A session has fewer pulses than in a real cluster, because they would otherwise be most events of a run.
pub(super) const PULSE_TIMING: PulseTiming = PulseTiming {
    interval: ms(8),
    silence: ms(40),
    session: SESSION_TIMEOUT,
};

/// The longest time from the beginning of a replica loop's turn to its end.
pub(super) const MAX_TURN_TIME: Duration = ms(2);

/// The settings of a topic to create.
#[derive(Debug, Clone)]
pub(super) struct TopicPlan {
    pub(super) partitions: u32,
    pub(super) replication_factor: u32,
    pub(super) min_isr: u32,
    pub(super) page_cache: bool,
    pub(super) unclean: bool,
    /// Whether the topic is compacted.
    pub(super) compacts: bool,
    delete_retention_ms: u64,
}

impl TopicPlan {
    fn draw(rng: &mut StdRng, nodes: u32, is_small: bool) -> Self {
        let replication_factor = [3, 3, 3, 3, 2, 1][rng.random_range(0..6)];
        Self {
            partitions: if is_small { 1 } else { rng.random_range(1..=3) },
            replication_factor: replication_factor.min(nodes),
            min_isr: if rng.random_bool(0.75) { 2 } else { 1 },
            page_cache: rng.random_bool(0.35),
            unclean: rng.random_bool(0.2),
            compacts: false,
            delete_retention_ms: 0,
        }
    }

    fn draw_all(rng: &mut StdRng, nodes: u32, is_small: bool) -> Vec<Self> {
        let count = if is_small { 1 } else { rng.random_range(1..=3) };
        let topics = (0..count).map(|_| {
            let mut topic = Self::draw(rng, nodes, is_small);
            if rng.random_bool(0.3) {
                topic.enable_compaction(rng);
            }
            topic
        });
        topics.collect()
    }

    fn enable_compaction(&mut self, rng: &mut StdRng) {
        self.compacts = true;
        self.delete_retention_ms = rng.random_range(0..100);
    }

    /// The topic's settings, with Kafka's names and values.
    pub(super) fn settings(&self) -> [(&'static str, String); 6] {
        let durability = if self.page_cache {
            "page-cache"
        } else {
            "fsync"
        };
        let policy = if self.compacts { "compact" } else { "delete" };
        [
            ("min.insync.replicas", self.min_isr.to_string()),
            ("durability", durability.to_owned()),
            ("unclean.leader.election.enable", self.unclean.to_string()),
            ("cleanup.policy", policy.to_owned()),
            ("min.cleanable.dirty.ratio", "0.1".to_owned()),
            ("delete.retention.ms", self.delete_retention_ms.to_string()),
        ]
    }
}

pub(super) struct SimTopic {
    pub(super) name: TopicName,
    pub(super) id: TopicId,
    pub(super) plan: TopicPlan,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    Kill,
    KillDuringWrite,
    KillAll,
    PowerLoss,
    PowerLossEverywhere,
    Pause,
    BlockReplicaLoop,
    Shutdown,
    BreakStream,
    FlapStreams,
    ResetSession,
    Disconnect,
    FenceLiveBroker,
    ElectPreferred,
    NewTerm,
    QuorumUnavailable,
    StallDisk,
    FailSync,
    FillDisk,
    CongestStream,
    FlipBit,
    FailReads,
    WipeDisk,
    RestoreBackup,
    JumpWallClock,
    DeleteRecords,
    /// Makes a node miss pulses. Only runs with pulses have this fault.
    Silence,
}

const FAULTS: [Fault; 26] = [
    Fault::Kill,
    Fault::KillDuringWrite,
    Fault::KillAll,
    Fault::PowerLoss,
    Fault::PowerLossEverywhere,
    Fault::Pause,
    Fault::BlockReplicaLoop,
    Fault::Shutdown,
    Fault::BreakStream,
    Fault::FlapStreams,
    Fault::ResetSession,
    Fault::Disconnect,
    Fault::FenceLiveBroker,
    Fault::ElectPreferred,
    Fault::NewTerm,
    Fault::QuorumUnavailable,
    Fault::StallDisk,
    Fault::FailSync,
    Fault::FillDisk,
    Fault::CongestStream,
    Fault::FlipBit,
    Fault::FailReads,
    Fault::WipeDisk,
    Fault::RestoreBackup,
    Fault::JumpWallClock,
    Fault::DeleteRecords,
];

/// The one fault that remains while the cluster converges.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PermanentFault {
    None,
    /// One node stays down.
    Down(NodeId),
    /// One node's disk never syncs again.
    DiskStalled(NodeId),
    /// One node cannot reach any other.
    CutOff(NodeId),
    /// One node's replicas are cut off from the others, but the node reaches the quorum.
    ReplicationCutOff(NodeId),
    /// One replica loop of a node is blocked forever, but the node still sends heartbeats.
    ReplicaLoopBlocked(NodeId),
}

impl PermanentFault {
    fn draw(node: NodeId, rng: &mut StdRng) -> Self {
        match rng.random_range(0..12) {
            0..5 => Self::None,
            5 | 6 => Self::Down(node),
            7 | 8 => Self::DiskStalled(node),
            9 => Self::ReplicationCutOff(node),
            10 => Self::CutOff(node),
            _ => Self::ReplicaLoopBlocked(node),
        }
    }

    /// Drops the fault if a cluster of this size lacks its node.
    pub(super) fn within(self, nodes: u32) -> Self {
        match self.node() {
            Some(node) if node.get() > nodes => Self::None,
            _ => self,
        }
    }

    pub(super) fn node(self) -> Option<NodeId> {
        match self {
            Self::None => None,
            Self::Down(node)
            | Self::DiskStalled(node)
            | Self::CutOff(node)
            | Self::ReplicationCutOff(node)
            | Self::ReplicaLoopBlocked(node) => Some(node),
        }
    }
}

/// The parameters of a run.
#[derive(Debug)]
pub(super) struct Plan {
    pub(super) nodes: u32,
    pub(super) topics: Vec<TopicPlan>,
    /// The kinds of faults to draw from. A kind that is listed twice is twice as likely.
    pub(super) faults: Vec<Fault>,
    /// The longest gap between two faults, in steps.
    pub(super) max_fault_gap: u64,
    /// The longest pause of a producer, in microseconds.
    pub(super) max_pause_us: u64,
    /// The probability that a message on a stream is slow.
    pub(super) slow_message_rate: f64,
    /// The probability that a replica's turn ends some time after an event instead of immediately.
    pub(super) late_turn_end_rate: f64,
    pub(super) segment_bytes: u64,
    pub(super) timing: Timing,
    pub(super) host: HostOptions,
    /// Only the first partition of a topic has frequent writes, and the run ends with a check of idle followers.
    pub(super) has_idle_partitions: bool,
    pub(super) liveness: LivenessTiming,
    pub(super) heartbeat_interval: Duration,
    /// Nodes send pulses. Otherwise only the session fences a broker and bounds its lease, as in a cluster of two.
    pub(super) has_pulses: bool,
    /// An operator moves partitions and marks brokers, and the controller runs the planner.
    pub(super) has_moves: bool,
    /// The node whose image often lags.
    pub(super) lagging_node: Option<NodeId>,
    /// The largest drift of a node's clock, in parts per thousand.
    pub(super) drift: i64,
    /// Brokers register and are unfenced in simulated time. Otherwise the run begins with that done.
    pub(super) simulated_registration: bool,
    /// An operator changes settings, and deletes and recreates topics.
    pub(super) has_operator: bool,
    pub(super) permanent_fault: PermanentFault,
    /// Multiplies the number of steps during which faults are injected.
    pub(super) step_factor: u64,
}

/// Scales the thresholds of a replica loop to a run, which has a few partitions and lasts about a second.
fn draw_host_options(rng: &mut StdRng, timing: &Timing) -> HostOptions {
    let max_delay = timing.heartbeat_interval / 2;
    HostOptions {
        min_tick: ms(1),
        max_tick: ms(10),
        min_pause: timing.heartbeat_interval,
        open_retry: ms(30),
        settlement_interval: ms(rng.random_range(2..25)),
        min_aborts_to_settle: 1,
        deferral: DeferralOptions {
            idle_after: ms([2, 10, 30, 60][rng.random_range(0..4)]),
            ticks_per_turn: [1, 2, 3, 256][rng.random_range(0..4)],
            replicas_per_turn: [1, 2, 64][rng.random_range(0..3)],
            delay_after_close: rng.random_range(max_delay / 4..max_delay),
            delay_after_many_views: rng.random_range(Duration::ZERO..max_delay / 2),
            many_views: rng.random_range(0..3),
            delay_per_replica: us(500),
            max_delay,
        },
    }
}

impl Plan {
    fn draw_faults(rng: &mut StdRng, topics: &[TopicPlan], has_pulses: bool) -> Vec<Fault> {
        // With few kinds of faults, a run reaches states that other kinds would prevent.
        let probability = [0.08, 0.2, 0.4][rng.random_range(0..3)];
        let mut faults: Vec<Fault> = FAULTS
            .into_iter()
            .filter(|_| rng.random_bool(probability))
            .collect();
        if topics.iter().any(|topic| topic.page_cache) {
            faults.extend([Fault::PowerLoss, Fault::StallDisk]);
        }

        if faults.is_empty() {
            faults.push(Fault::Kill);
        }

        if has_pulses && rng.random_bool(0.5) {
            faults = vec![faults[0], Fault::Silence, Fault::Silence];
        }
        faults
    }

    fn draw_nodes(rng: &mut StdRng, has_moves: bool) -> u32 {
        if has_moves {
            [3, 4, 4, 4, 5, 5, 6][rng.random_range(0..7)]
        } else {
            3 + u32::from(rng.random_bool(0.3))
        }
    }

    pub(super) fn draw(rng: &mut StdRng) -> Self {
        let has_pulses = rng.random_bool(0.55);
        let has_moves = has_pulses && rng.random_bool(0.5);
        let nodes = Self::draw_nodes(rng, has_moves);
        let is_small = rng.random_bool(0.65);
        let topics = TopicPlan::draw_all(rng, nodes, is_small);
        let faults = Self::draw_faults(rng, &topics, has_pulses);
        let heartbeat_interval = ms(rng.random_range(20..50));
        let mut timing = Timing {
            replica_lag_time_max: ms(rng.random_range(70..250)),
            slow_flush: heartbeat_interval * 2,
            session_timeout: SESSION_TIMEOUT,
            heartbeat_interval,
            retry_min: ms(1),
            retry_max: ms(30),
            proposal_retry: ms(5),
            window_bytes: rng.random_range(200..4_000),
            push_bytes: rng.random_range(100..1_500),
            checkpoint_interval: ms(rng.random_range(5..60)),
            tail_lifetime: ms(100),
            // The remaining defaults are longer than a run, so producers can retry throughout it.
            ..Timing::default()
        };

        let has_idle_partitions = !is_small && rng.random_bool(0.3);
        if has_idle_partitions {
            // On a server, many beats fit into this time.
            timing.replica_lag_time_max = timing
                .replica_lag_time_max
                .max(timing.heartbeat_interval * 4);
        }

        let liveness = LivenessTiming {
            session_timeout: SESSION_TIMEOUT,
            probe_interval: ms(2),
            first_contact: ms(20),
            rebalance_interval: ms(rng.random_range(80..600)),
            rebalance_batch: 2,
            rebalance_pause: SESSION_TIMEOUT * 2,
        };
        let draw_node = |rng: &mut StdRng| NodeId::new(rng.random_range(1..=nodes));
        let lagging_node = rng.random_bool(0.3).then(|| draw_node(rng));
        let permanent_fault = PermanentFault::draw(draw_node(rng), rng);
        Self {
            nodes,
            topics,
            faults,
            max_fault_gap: [15, 40, 90][rng.random_range(0..3)],
            max_pause_us: [8_000, 8_000, 40_000][rng.random_range(0..3)],
            slow_message_rate: [0.0, 0.005, 0.03][rng.random_range(0..3)],
            late_turn_end_rate: [0.0, 0.2, 0.6][rng.random_range(0..3)],
            segment_bytes: rng.random_range(400..3_000),
            timing,
            host: draw_host_options(rng, &timing),
            has_idle_partitions,
            liveness,
            heartbeat_interval,
            has_pulses,
            has_moves,
            lagging_node,
            drift: [0, 0, 30, 60][rng.random_range(0..4)],
            simulated_registration: rng.random_bool(0.1),
            has_operator: rng.random_bool(0.45),
            permanent_fault,
            step_factor: 1,
        }
    }

    /// Groups need longer runs for sessions to end and coordinators to change, and more than one partition
    /// to share.
    pub(super) fn adapt_to_groups(&mut self) {
        self.step_factor = 2;
        self.max_pause_us *= 5;
        self.max_fault_gap *= 3;
        if let Some(topic) = self.topics.first_mut() {
            topic.partitions = topic.partitions.max(3);
        }
    }

    /// A time that no run reaches.
    pub(super) const FOREVER: Duration = us(u64::MAX / 8);
}

/// The node whose wall clock is off by days, and the state of that fault. `faults/wrong_clock.rs` injects it.
pub(crate) struct WrongClock {
    pub(crate) rng: StdRng,
    pub(crate) node: NodeId,
    /// The largest lag of that node's cluster time that delayed heartbeats have caused. A record with a timestamp from
    /// this node may expire that much too early.
    pub(crate) lag_ms: u64,
}

impl WrongClock {
    /// Returns `None` unless the seed's run has a wrong clock. Adapts the plan to it.
    pub(crate) fn draw(seed: u64, plan: &mut Plan) -> Option<Self> {
        if !has_wrong_clock(seed) {
            return None;
        }

        plan.faults
            .extend([Fault::JumpWallClock, Fault::Kill, Fault::Pause]);
        // Ages are checked to the millisecond, and a node with a wrong clock advances the time by its monotonic one.
        plan.drift = 0;
        let mut rng = StdRng::seed_from_u64(seed ^ 0x636c_6f63);
        Some(Self {
            node: NodeId::new(rng.random_range(1..=plan.nodes)),
            lag_ms: 0,
            rng,
        })
    }
}
