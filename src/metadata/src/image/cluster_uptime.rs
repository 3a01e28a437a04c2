//! The cluster's uptime, the only clock on which all nodes agree (M26). The active controller measures it with its
//! monotonic clock, so a wrong wall clock cannot affect it.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// How long the cluster has had an active controller, in whole steps of [`Self::STEP`]. The count
/// may be too low but never too high: a new controller starts its first step from zero, and a
/// controller that was paused adds one step at most.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ClusterUptime(u64);

impl ClusterUptime {
    /// How often the active controller proposes [`crate::Command::AdvanceUptime`].
    pub const STEP: Duration = Duration::from_secs(600);

    pub(crate) fn next(self) -> Self {
        Self(self.0 + 1)
    }

    /// A lower bound on the time since `earlier`. One step is subtracted, because `earlier` may have been read just before
    /// the counter advanced.
    pub fn since(self, earlier: Self) -> Duration {
        let steps = self.0.saturating_sub(earlier.0).saturating_sub(1);
        Self::STEP.saturating_mul(u32::try_from(steps).unwrap_or(u32::MAX))
    }
}
