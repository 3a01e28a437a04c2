//! The seeds and the state of runs with recoveries.

use std::collections::BTreeMap;
use std::ops::Range;

use quorate_types::TopicPartition;

use crate::checks::monitor::PartitionMonitor;
use crate::plan::{PermanentFault, Plan, SimTopic};
use crate::recovery::numbers::IssuedNumbers;
use crate::schemas::plan::has_schema_recoveries;
use crate::workload::upgrade_plan::has_upgrade_recoveries;

/// The seeds whose runs have recoveries.
pub(crate) const RECOVERY_SEEDS: Range<u64> = 1_000_000_000..2_000_000_000;

/// The state of a run that has recoveries.
#[derive(Default)]
pub(crate) struct Recoveries {
    /// The steps at which the quorum is destroyed, the next one last.
    pub(super) due_steps: Vec<u64>,
    /// The position of the earliest image that a recovery may start from.
    pub(super) earliest_image: usize,
    /// A recovery may bring a deleted topic back, so these are kept.
    pub(crate) deleted_topics: Vec<SimTopic>,
    pub(crate) deleted_monitors: BTreeMap<TopicPartition, PartitionMonitor>,
    pub(super) numbers: IssuedNumbers,
}

impl Recoveries {
    /// Returns `None` unless the seed's run has recoveries. Adapts the plan to them.
    pub(crate) fn draw(seed: u64, plan: &mut Plan) -> Option<Box<Self>> {
        let has_recoveries = RECOVERY_SEEDS.contains(&seed)
            || has_schema_recoveries(seed)
            || has_upgrade_recoveries(seed);
        if !has_recoveries {
            return None;
        }

        // The lost nodes take the place of a permanent fault.
        plan.permanent_fault = PermanentFault::None;
        plan.step_factor += 1;
        Some(Box::default())
    }
}
