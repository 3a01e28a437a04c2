//! A replica as the replica loop keeps it, and as other threads borrow it.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use quorate_replication::{Action, Event, Replica};

use crate::Disk;
use crate::hosted::HostedReplica;

/// A replica and its published state.
pub(crate) struct Slot {
    pub(crate) replica: Replica<Disk>,
    pub(crate) hosted: Arc<HostedReplica>,
    /// Its entry among the replica loop's deadlines that counts.
    pub(crate) wakes_at: Option<Duration>,
    /// How many of the replica loop's changes of streams the replica knows.
    pub(crate) known_changes: u64,
}

impl Slot {
    pub(crate) fn new(
        replica: Replica<Disk>,
        hosted: Arc<HostedReplica>,
        known_changes: u64,
    ) -> Self {
        Self {
            replica,
            hosted,
            wakes_at: None,
            known_changes,
        }
    }
}

/// A replica whose step on another thread has ended.
pub(crate) struct ReturnedReplica {
    pub(crate) slot: Slot,
    /// What the step has decided.
    pub(crate) actions: Vec<Action<Disk>>,
}

impl fmt::Debug for ReturnedReplica {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.slot.replica.log().name())
    }
}

/// What waits while another thread has a replica, or opens or deletes its log.
#[derive(Default)]
pub(crate) struct Absence {
    /// Events, in their order.
    pub(crate) events: Vec<Event>,
    /// Another thread has the replica itself.
    pub(crate) is_stepping: bool,
    /// Why the replica is removed when it is back.
    pub(crate) removed: Option<&'static str>,
}

impl Absence {
    /// Has the replica removed when it is back. `false` if nobody has it.
    pub(crate) fn remove_later(&mut self, why: &'static str) -> bool {
        self.removed = self.is_stepping.then_some(why);
        self.is_stepping
    }
}
