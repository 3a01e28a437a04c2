//! The state that a replica keeps about damaged segments of its log (R13).

use std::time::Duration;

use quorate_log::Damage;
use quorate_types::Offset;

/// A segment that was reported as damaged, but in which repairs found nothing wrong.
#[derive(Debug, Clone, Copy)]
pub(crate) struct IntactSegment {
    pub(crate) base: Offset,
    /// The number of consecutive repairs that found no damage.
    pub(crate) intact_repairs: u32,
    /// Further reports about this segment are ignored until this time.
    pub(crate) ignored_until: Duration,
}

/// A repair that is waiting to start, or is running.
pub(crate) struct PendingRepair {
    pub(crate) damage: Damage,
    pub(crate) since: Duration,
    pub(crate) is_running: bool,
}
