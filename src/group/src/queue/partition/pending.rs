//! The update of a queue that is being stored (Q2).

use std::collections::BTreeSet;
use std::time::Duration;

use imbl::OrdMap;
use quorate_metadata::{OpenRecord, QueueUpdate};
use quorate_types::Offset;

/// An update that the image does not show yet.
#[derive(Debug)]
pub(super) struct PendingUpdate {
    pub(super) update: QueueUpdate,
    /// The open records after it.
    pub(super) open: OrdMap<Offset, OpenRecord>,
    pub(super) since: Duration,
    pub(super) dead_letters: Option<PendingLetters>,
}

/// The variant of a pending update that a transaction commits with (Q10). It has the same ID and base, so at most one
/// of the two is applied.
#[derive(Debug)]
pub(super) struct PendingLetters {
    /// The dead records that it removes.
    pub(super) offsets: BTreeSet<Offset>,
    /// The open records after it.
    pub(super) open: OrdMap<Offset, OpenRecord>,
    /// Whether the leader has stopped waiting for the transaction.
    pub(super) is_abandoned: bool,
}
