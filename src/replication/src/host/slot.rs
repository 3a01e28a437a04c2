//! The host's state for each replica, both while it has the replica and while another thread does.

use quorate_log::Dir;

use crate::events::Event;
use crate::replica::Replica;

/// A replica and its published state.
pub(super) struct Slot<D: Dir, P> {
    pub(super) replica: Replica<D>,
    pub(super) published: P,
    /// The number of stream changes (openings and closings) that the replica has been told about.
    pub(super) known_changes: u64,
}

/// The pending work of a replica while another thread has it, or is opening or deleting its log.
pub(super) struct Absence<P> {
    /// The queued events, in arrival order.
    pub(super) events: Vec<Event>,
    /// The published state of the replica, if another thread has the replica itself.
    pub(super) lent: Option<P>,
    /// If set, the replica is removed for this reason when it returns.
    pub(super) removal: Option<&'static str>,
}

impl<P> Absence<P> {
    pub(super) fn new(lent: Option<P>) -> Self {
        Self {
            events: Vec::new(),
            lent,
            removal: None,
        }
    }
}
