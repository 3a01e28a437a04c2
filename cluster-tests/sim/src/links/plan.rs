//! The seeds and parameters of runs with a link.

use std::ops::Range;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;

use crate::environment::clock::ms;
use crate::plan::{Fault, Plan};

/// The seeds whose runs have a link.
pub(crate) const LINK_SEEDS: Range<u64> = 9_000_000_000..10_000_000_000;

/// Something that happens to the source, other than the work of its applications.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SourceFault {
    ChangeLeader,
    ElectUncleanly,
    MoveGroup,
    /// A broker stops, and is fenced a little later.
    Crash,
    /// A broker no longer hears from its controller, and continues with its old metadata.
    Isolate,
    CreateTopic,
    AddPartition,
    DeleteTopic,
    RecreateTopic,
    /// The link's user loses all permissions for a topic for a while.
    DenyTopic,
    ChangeRetention,
    DeleteRecords,
}

const SOURCE_FAULTS: [(SourceFault, f64); 12] = [
    (SourceFault::ChangeLeader, 0.6),
    (SourceFault::ElectUncleanly, 0.25),
    (SourceFault::MoveGroup, 0.3),
    (SourceFault::Crash, 0.3),
    (SourceFault::Isolate, 0.35),
    (SourceFault::CreateTopic, 0.4),
    (SourceFault::AddPartition, 0.4),
    (SourceFault::DeleteTopic, 0.05),
    (SourceFault::RecreateTopic, 0.15),
    (SourceFault::DenyTopic, 0.06),
    (SourceFault::ChangeRetention, 0.1),
    (SourceFault::DeleteRecords, 0.5),
];

/// What the operator of the link does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operation {
    Sync,
    MoveGroup,
    Promote,
    ForcePromotion,
    /// Retries or deletes a mirror that has failed.
    Repair,
    Reverse,
    AlterLink,
    DeleteLink,
}

const OPERATIONS: [(Operation, f64); 8] = [
    (Operation::Sync, 1.0),
    (Operation::MoveGroup, 0.4),
    (Operation::Promote, 0.65),
    (Operation::ForcePromotion, 0.22),
    (Operation::Repair, 0.7),
    (Operation::Reverse, 0.5),
    (Operation::AlterLink, 0.2),
    (Operation::DeleteLink, 0.1),
];

/// The parameters of a run with a link.
#[derive(Debug, Clone)]
pub(crate) struct LinkPlan {
    /// How many times faster the link's clock runs than that of its node.
    pub(crate) speedup: u32,
    pub(crate) source_faults: Vec<SourceFault>,
    /// The longest time between two faults of the source.
    pub(crate) max_fault_gap: Duration,
    pub(crate) operations: Vec<Operation>,
    /// The longest time between two operations.
    pub(crate) max_operation_gap: Duration,
    /// The probability that a request to the source fails, and also that one of its items does.
    pub(crate) error_rate: f64,
    /// The probability that a bit flips in the records of a response.
    pub(crate) corruption_rate: f64,
    pub(crate) has_topic_ids: bool,
    pub(crate) has_leader_epochs: bool,
    /// Whether the source's compaction can remove the end of a log (KAFKA-17076).
    pub(crate) compacts_log_ends: bool,
    /// Whether this cluster starts with an ordinary topic, which the operator may turn into a mirror.
    pub(crate) has_own_topic: bool,
}

fn draw_subset<T: Copy>(rng: &mut StdRng, choices: &[(T, f64)]) -> Vec<T> {
    let chosen = choices.iter().filter(|(_, rate)| rng.random_bool(*rate));
    chosen.map(|(choice, _)| *choice).collect()
}

impl LinkPlan {
    /// Draws the parameters, and adapts the cluster's plan to them. Its only topic gives the mirrors their local settings.
    pub(crate) fn draw(rng: &mut StdRng, plan: &mut Plan) -> Self {
        plan.topics.truncate(1);
        plan.topics[0].partitions = 1;
        plan.topics[0].compacts = false;
        plan.nodes = plan.nodes.min(4);
        plan.permanent_fault = plan.permanent_fault.within(plan.nodes);
        plan.has_operator = false;
        plan.has_idle_partitions = false;
        plan.faults.push(Fault::FenceLiveBroker);
        plan.max_pause_us = 40_000;
        plan.step_factor = 2;
        plan.max_fault_gap *= 3;

        let has_leader_epochs = rng.random_bool(0.95);
        let has_topic_ids = has_leader_epochs && rng.random_bool(0.9);
        // Without epochs or IDs, a link cannot notice these faults (LK-9).
        let mut source_faults = draw_subset(rng, &SOURCE_FAULTS);
        source_faults.retain(|fault| match fault {
            SourceFault::ElectUncleanly | SourceFault::Isolate => has_leader_epochs,
            SourceFault::RecreateTopic => has_topic_ids,
            _ => true,
        });
        let mut operations = draw_subset(rng, &OPERATIONS);
        operations.retain(|operation| *operation != Operation::Reverse || has_topic_ids);

        Self {
            speedup: [150, 250, 400][rng.random_range(0..3)],
            source_faults,
            max_fault_gap: ms([25, 60, 150][rng.random_range(0..3)]),
            has_own_topic: operations.contains(&Operation::Reverse) && rng.random_bool(0.3),
            operations,
            max_operation_gap: ms([40, 120][rng.random_range(0..2)]),
            error_rate: [0.0, 0.0, 0.01, 0.05][rng.random_range(0..4)],
            corruption_rate: [0.0, 0.0, 0.0, 0.1][rng.random_range(0..4)],
            has_topic_ids,
            has_leader_epochs,
            compacts_log_ends: rng.random_bool(0.3),
        }
    }
}
