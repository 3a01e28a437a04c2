//! The seeds, parameters and state of runs with remote logs.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use quorate_replication::ObjectSizes;
use quorate_types::{LeaderEpoch, NodeId, TopicPartition};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use crate::environment::clock::ms;
use crate::plan::Plan;
use crate::queues::plan::has_queue_on_remote_logs;
use crate::remote::committed_log::CommittedLog;
use crate::remote::store::SimStore;
use crate::remote::task::Task;

/// The seeds whose runs have remote logs.
pub(crate) const REMOTE_SEEDS: Range<u64> = 5_000_000_000..6_000_000_000;

/// Whether a seed's run has remote logs. Some of those with a queue do too.
pub(crate) fn has_remote_logs(seed: u64) -> bool {
    REMOTE_SEEDS.contains(&seed) || has_queue_on_remote_logs(seed)
}

/// Each limit of a topic and its values. No local limit exceeds a total one, which would be refused.
pub(crate) const RETENTION_LIMITS: [(&str, &[&str]); 4] = [
    ("local.retention.bytes", &["0", "0", "500", "1500"]),
    ("local.retention.ms", &["-2", "-2", "20"]),
    ("retention.bytes", &["-1", "-1", "-1", "2000", "8000"]),
    ("retention.ms", &["-1", "-1", "-1", "80", "300"]),
];

/// The pair of tasks that a replica runs while it leads a remote log.
#[derive(Clone, Copy)]
pub(crate) struct LeaderTasks {
    pub(crate) replica: u64,
    pub(crate) epoch: LeaderEpoch,
    pub(crate) number: u64,
}

/// The state of a run that has remote logs.
pub(crate) struct RemoteRun {
    pub(crate) rng: StdRng,
    pub(crate) sizes: ObjectSizes,
    /// The longest time before records are uploaded.
    pub(crate) interval: Duration,
    /// The probability that the store loses a request, and also that it loses a response.
    pub(crate) loss_rate: f64,
    /// The probability that a write takes effect long after it has timed out.
    pub(crate) late_rate: f64,
    /// Whether the operator switches `remote.storage.enable` on and off.
    pub(crate) toggles_remote_storage: bool,
    /// Whether partitions sometimes lose all their in-sync replicas.
    pub(crate) has_replica_losses: bool,
    /// No further replicas are lost before this time.
    pub(crate) next_replica_loss: Duration,
    /// The time by which the leaders' loops have been moved ahead, so that they repeat their deletions.
    pub(crate) skipped_time: Duration,
    pub(crate) store: SimStore,
    pub(crate) tasks: BTreeMap<u64, Task>,
    pub(crate) last_task: u64,
    pub(crate) leaders: BTreeMap<(NodeId, TopicPartition), LeaderTasks>,
    /// The committed log of each partition. Those of deleted topics are kept, because they may be restored.
    pub(crate) logs: BTreeMap<TopicPartition, CommittedLog>,
}

impl RemoteRun {
    /// Returns `None` unless the seed's run has remote logs. Adapts the plan to them.
    pub(crate) fn draw(seed: u64, plan: &mut Plan) -> Option<Box<Self>> {
        if !has_remote_logs(seed) {
            return None;
        }

        let mut rng = StdRng::seed_from_u64(seed ^ 0x7469_6572);
        let has_replica_losses = rng.random_bool(0.4);
        plan.topics.truncate(2);
        for topic in &mut plan.topics {
            topic.partitions = topic.partitions.min(2);
            topic.compacts = false;
            topic.unclean |= has_replica_losses;
        }

        plan.segment_bytes = rng.random_range(300..1_000);
        // Logs need time without faults to grow and to be uploaded.
        plan.step_factor = 3;
        plan.max_fault_gap *= 3;
        plan.max_pause_us = plan.max_pause_us.min(12_000);

        Some(Box::new(Self {
            sizes: ObjectSizes {
                object: rng.random_range(200..1_500),
                block: rng.random_range(100..600),
            },
            interval: ms(rng.random_range(3..40)),
            loss_rate: [0.0, 0.02, 0.08][rng.random_range(0..3)],
            late_rate: [0.0, 0.08, 0.25][rng.random_range(0..3)],
            toggles_remote_storage: rng.random_bool(0.25),
            has_replica_losses,
            next_replica_loss: Duration::ZERO,
            skipped_time: Duration::ZERO,
            store: SimStore::new(seed.is_multiple_of(2)),
            tasks: BTreeMap::new(),
            last_task: 0,
            leaders: BTreeMap::new(),
            logs: BTreeMap::new(),
            rng,
        }))
    }

    /// The settings of a new topic that concern its remote log.
    pub(crate) fn draw_settings(&mut self) -> BTreeMap<String, String> {
        let is_enabled = !self.toggles_remote_storage || self.rng.random_bool(0.3);
        let mut settings = BTreeMap::from([
            ("remote.storage.enable".to_owned(), is_enabled.to_string()),
            ("remote.log.delete.on.disable".to_owned(), "true".to_owned()),
        ]);
        for (name, values) in RETENTION_LIMITS {
            let value = values.choose(&mut self.rng).expect("a limit has values");
            settings.insert(name.to_owned(), (*value).to_owned());
        }
        settings
    }

    /// Drops the tasks of a process that has ended. Its requests to the store may still take effect.
    pub(crate) fn end_tasks_of(&mut self, node: NodeId) {
        self.tasks.retain(|_, task| task.owner.node != node);
        self.leaders.retain(|(leader, _), _| *leader != node);
    }
}
