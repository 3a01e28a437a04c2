//! The state of the planner on an active controller.

use std::time::Duration;

use quorate_balance::{BalanceTiming, Planner};

use crate::environment::clock::ms;

/// The planner of an active controller.
pub(crate) struct Planning {
    pub(crate) planner: Planner,
    pub(crate) next_at: Duration,
    /// The last image for which it had nothing to do.
    pub(crate) idle_image: Option<usize>,
}

impl Planning {
    pub(crate) fn new() -> Self {
        let timing = BalanceTiming {
            cooldown: ms(50),
            ..BalanceTiming::default()
        };
        Self {
            planner: Planner::new(timing),
            next_at: Duration::ZERO,
            idle_image: None,
        }
    }
}
