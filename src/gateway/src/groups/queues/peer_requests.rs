//! Handles the requests that other nodes send about queues. Nothing here is authorized, so clients must never reach it.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_macros::boxed;
use quorate_types::{GroupId, MemberId, NodeId};
use tokio::time::{Instant, sleep, timeout_at};

use crate::gateway::Gateway;
use crate::groups::queues::driver::QueueDriver;
use crate::groups::queues::other_leaders::RETRY_DELAY;

/// The longest wait of a request for records.
const MAX_WAIT: Duration = Duration::from_secs(4);

/// Handles the queue requests of other nodes. Only they may call its methods.
pub struct QueuePeerHandler<'a> {
    gateway: &'a Gateway,
}

impl<'a> QueuePeerHandler<'a> {
    /// Handles requests with the queues of this gateway's node.
    pub fn new(gateway: &'a Gateway) -> Self {
        Self { gateway }
    }

    /// Gives these workers of a queue no records for a short time, because `node` has reserved them, and ends that node's
    /// other reservations (Q14). Returns those that are not available to it yet.
    pub fn reserve_workers(
        &self,
        group: &GroupId,
        node: NodeId,
        workers: BTreeSet<MemberId>,
    ) -> BTreeSet<MemberId> {
        self.gateway.queues().with(|state| {
            QueueDriver::start(self.gateway, state);
            state.dispatcher.on_reservations(group, node, workers)
        })
    }

    /// Waits up to 4 s until this node has records for a worker, and returns whether it has (Q17).
    #[boxed]
    pub async fn wait_for_records(&self, group: &GroupId, member: &MemberId) -> bool {
        let deadline = Instant::now() + MAX_WAIT;
        loop {
            let work = self.gateway.queues().with(|state| {
                let has_work = state.dispatcher.has_work_for(group, member)?;
                let changes = state.work_watchers.entry(group.clone()).or_default();
                Some((has_work, changes.subscribe()))
            });
            let Some((has_work, mut changes)) = work else {
                sleep(RETRY_DELAY).await;
                return false;
            };

            if has_work || timeout_at(deadline, changes.changed()).await.is_err() {
                return has_work;
            }
        }
    }
}
