//! The state of the planner on an active controller.

use std::time::Duration;

use quorate_balance::{BalanceTiming, Planner};

use super::clock::ms;

/// The planner of an active controller.
pub(super) struct Planning {
    pub(super) planner: Planner,
    pub(super) next_at: Duration,
    /// The last image for which it had nothing to do.
    pub(super) rested_at: Option<usize>,
}

impl Planning {
    pub(super) fn new() -> Self {
        let timing = BalanceTiming {
            cooldown: ms(50),
            ..BalanceTiming::default()
        };
        Self {
            planner: Planner::new(timing),
            next_at: Duration::ZERO,
            rested_at: None,
        }
    }
}
