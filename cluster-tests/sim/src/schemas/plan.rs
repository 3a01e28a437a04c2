//! The seeds and the plan of runs with a schema registry.

use std::ops::Range;

use rand::RngExt;
use rand::rngs::StdRng;

use crate::plan::{Fault, PermanentFault, Plan};

/// The seeds whose runs have a schema registry.
pub(crate) const SCHEMA_SEEDS: Range<u64> = 10_000_000_000..11_000_000_000;

/// The faults that affect proposals and images.
const FAULTS: [Fault; 9] = [
    Fault::Kill,
    Fault::KillAll,
    Fault::PowerLoss,
    Fault::Pause,
    Fault::Disconnect,
    Fault::NewTerm,
    Fault::QuorumUnavailable,
    Fault::WipeDisk,
    Fault::RestoreBackup,
];

/// Whether the run of a seed has a schema registry and recovers its quorum.
pub(crate) fn has_schema_recoveries(seed: u64) -> bool {
    SCHEMA_SEEDS.contains(&seed) && seed.is_multiple_of(3)
}

impl Plan {
    /// Removes the topics and the pulses, which would take most of the time and do not affect the registry.
    pub(crate) fn adapt_to_schemas(&mut self, rng: &mut StdRng) {
        self.topics.clear();
        self.has_pulses = false;
        self.has_moves = false;
        self.has_operator = false;
        self.has_idle_partitions = false;
        self.permanent_fault = PermanentFault::None;

        self.faults = vec![Fault::Disconnect];
        self.faults
            .extend(FAULTS.into_iter().filter(|_| rng.random_bool(0.3)));
        self.max_fault_gap *= 3;
    }
}
