//! Tracks *lost* leaders: those whose connection has just broken, or whose pulses (node-to-node heartbeats) have just
//! stopped. The image still shows them as leaders until the controller has decided whether to fence them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_metadata::{BrokerState, MetadataImage};
use quorate_quorum::QuorumHandle;
use quorate_types::NodeId;
use tokio::time::{Instant, timeout_at};

/// How long to wait for the controller's decision. A killed broker is fenced well within this time.
const DECISION_TIME: Duration = Duration::from_millis(500);

/// When the connection to each leader broke. Bounded by the number of nodes.
#[derive(Clone, Default)]
pub(crate) struct LostLeaders(Arc<Mutex<BTreeMap<NodeId, Instant>>>);

impl LostLeaders {
    pub(crate) fn on_lost(&self, leader: NodeId) {
        self.0.lock().insert(leader, Instant::now());
    }

    /// The deadline for a decision about any of the lost leaders; `None` if there is nothing to wait for.
    fn undecided_until(&self, image: &MetadataImage) -> Option<Instant> {
        let mut lost = self.0.lock();
        lost.retain(|leader, since| {
            let is_active = image
                .broker(*leader)
                .is_some_and(|broker| broker.state == BrokerState::Active);
            is_active && since.elapsed() < DECISION_TIME
        });
        lost.values().max().map(|since| *since + DECISION_TIME)
    }

    /// Waits until the image shows that all lost leaders have been fenced, or until the time for a decision has passed.
    pub(crate) async fn wait_for_decision(&self, quorum: &QuorumHandle) {
        // This node has no replication stream from a leader whose partitions it does not follow.
        for (node, silence) in quorum.lost_nodes() {
            if silence < DECISION_TIME {
                self.0.lock().insert(node, Instant::now() - silence);
            }
        }

        let mut images = quorum.images();
        let image = images.borrow_and_update().clone();
        // Connections that break during the wait do not extend it.
        if let Some(until) = self.undecided_until(&image) {
            let decision = images.wait_for(|image| self.undecided_until(image).is_none());
            let _late = timeout_at(until, decision).await;
        }
    }
}
