//! Tracks which nodes are connected to this one for their pulses.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use quorate_types::NodeId;

/// The nodes whose pulse streams to this node are open. A process that exits closes its stream, so while the stream is
/// open, a refused connection shows only that the address is wrong (M17, M18).
#[derive(Default)]
pub(crate) struct PulseSenders(Mutex<BTreeMap<NodeId, Weak<()>>>);

impl PulseSenders {
    /// Counts `node` as connected until the result is dropped.
    pub(crate) fn register(&self, node: NodeId) -> Arc<()> {
        let registration = Arc::new(());
        self.0.lock().insert(node, Arc::downgrade(&registration));
        registration
    }

    /// The nodes that had a stream open, and have none now.
    pub(crate) fn disconnected(&self) -> Vec<NodeId> {
        let senders = self.0.lock();
        let closed = senders
            .iter()
            .filter(|(_, registration)| registration.strong_count() == 0);
        closed.map(|(node, _)| *node).collect()
    }

    pub(crate) fn contains(&self, node: NodeId) -> bool {
        let senders = self.0.lock();
        let registration = senders.get(&node);
        registration.is_some_and(|registration| registration.strong_count() > 0)
    }
}
