//! The seeds and the state of runs with an upgrade.

use std::collections::BTreeMap;
use std::ops::Range;

use quorate_metadata::MAX_LEVEL;
use quorate_types::NodeId;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::plan::Plan;

pub(crate) const UPGRADE_SEEDS: Range<u64> = 11_000_000_000..12_000_000_000;

/// Whether the seed's run has an upgrade and a recovery of the quorum, which may lose the entry that has raised the level.
pub(crate) fn has_upgrade_recoveries(seed: u64) -> bool {
    UPGRADE_SEEDS.contains(&seed) && seed % 7 == 3
}

/// The binary and the configuration file with which a node was last started.
#[derive(Debug, Clone)]
pub(crate) struct Installation {
    pub(crate) max_level: u32,
    pub(crate) topic_defaults: BTreeMap<String, String>,
}

impl Default for Installation {
    fn default() -> Self {
        Self {
            max_level: MAX_LEVEL,
            topic_defaults: BTreeMap::new(),
        }
    }
}

pub(crate) struct UpgradeRun {
    pub(super) rng: StdRng,
    /// The probability that a restarted node runs the old release.
    pub(super) rollback_rate: f64,
    pub(super) installations: BTreeMap<NodeId, Installation>,
}

impl UpgradeRun {
    /// Returns `None` unless the seed's run has an upgrade. Makes that run long enough for it.
    pub(crate) fn draw(seed: u64, plan: &mut Plan) -> Option<Self> {
        if !UPGRADE_SEEDS.contains(&seed) {
            return None;
        }

        plan.step_factor *= 3;
        plan.max_fault_gap *= 2;
        let mut rng = StdRng::seed_from_u64(seed ^ 0x7570_6772);
        Some(Self {
            rollback_rate: [0.05, 0.2, 0.4][rng.random_range(0..3)],
            rng,
            installations: BTreeMap::new(),
        })
    }
}
