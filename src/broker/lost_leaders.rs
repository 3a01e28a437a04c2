//! Leaders whose connection has just broken, or that have just become silent. Until the controller has decided about them, the image still says that
//! they lead.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_metadata::{BrokerState, MetadataImage};
use quorate_quorum::QuorumHandle;
use quorate_types::NodeId;
use tokio::time::{Instant, timeout_at};

/// How long to wait for the controller's decision. A killed broker is fenced sooner.
const DECISION_TIME: Duration = Duration::from_millis(500);

/// When the connection to each leader broke. Bounded by the number of nodes.
#[derive(Clone, Default)]
pub(crate) struct LostLeaders(Arc<Mutex<BTreeMap<NodeId, Instant>>>);

impl LostLeaders {
    pub(crate) fn on_lost(&self, leader: NodeId) {
        self.0.lock().insert(leader, Instant::now());
    }

    /// Until when to wait for a decision about one of the brokers; `None` if there is nothing to wait for.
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

    /// Waits until the image shows that the controller has decided about all of these brokers, or until the time for
    /// it is over.
    pub(crate) async fn wait_for_decision(&self, quorum: &QuorumHandle) {
        let silent: Vec<_> = quorum.with_pulses(|pulses, now| pulses.silent(now).collect());
        for (node, lasts) in silent
            .into_iter()
            .filter(|(_, lasts)| *lasts < DECISION_TIME)
        {
            self.0.lock().insert(node, Instant::now() - lasts);
        }
        let mut images = quorum.images();
        let image = images.borrow_and_update().clone();
        // More connections that break meanwhile do not make it wait longer.
        if let Some(until) = self.undecided_until(&image) {
            let decided = images.wait_for(|image| self.undecided_until(image).is_none());
            let _late = timeout_at(until, decided).await;
        }
    }
}
