//! The replica loop's state for each replica, both while it has the replica and while another thread does.

use std::fmt;
use std::sync::Arc;

use quorate_replication::{Action, Event, Replica};

use crate::Disk;
use crate::replicas::hosted::HostedReplica;

/// A replica and its published state.
pub(crate) struct Slot {
    pub(crate) replica: Replica<Disk>,
    pub(crate) hosted: Arc<HostedReplica>,
    /// The number of stream changes (openings and closings) that the replica has been told about.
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
            known_changes,
        }
    }
}

/// A replica that was lent to another thread to handle one event, on its way back to the replica loop.
pub(crate) struct ReturnedReplica {
    pub(crate) slot: Slot,
    /// The actions that the event produced.
    pub(crate) actions: Vec<Action<Disk>>,
}

impl fmt::Debug for ReturnedReplica {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.slot.replica.log().name())
    }
}

/// The pending work of a replica while another thread has it, or is opening or deleting its log.
#[derive(Default)]
pub(crate) struct Absence {
    /// The queued events, in arrival order.
    pub(crate) events: Vec<Event>,
    /// Whether another thread has the replica itself.
    pub(crate) is_lent: bool,
    /// If set, the replica is removed for this reason when it returns.
    pub(crate) removed: Option<&'static str>,
}

impl Absence {
    /// Schedules the replica's removal for when it returns. Returns `false` if no other thread has it.
    pub(crate) fn remove_later(&mut self, why: &'static str) -> bool {
        self.removed = self.is_lent.then_some(why);
        self.is_lent
    }
}
