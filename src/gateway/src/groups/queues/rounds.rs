//! Both sides of the requests with which a leader reserves workers at a queue's other leaders (Q14).

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use quorate_types::{GroupId, MemberId, NodeId};
use tokio::time::timeout;

use crate::gateway::Gateway;
use crate::groups::queues::driver::QueueDriver;

/// Short enough for the next round to renew the reservations before their lease ends.
const ROUND_TIMEOUT: Duration = Duration::from_secs(1);

/// Sends this node's reservations to the other leaders, and passes their responses to the queue. Ends within
/// [`ROUND_TIMEOUT`].
pub(super) async fn run_round(gateway: Gateway, group: GroupId, workers: BTreeSet<MemberId>) {
    let image = gateway.image();
    let leaders = gateway.other_leaders(&group);

    let requests = leaders.into_iter().map(async |node| {
        let address = &image.broker(node)?.internal;
        let request = gateway
            .forward()
            .reserve_workers(address, &group, gateway.me(), &workers);
        timeout(ROUND_TIMEOUT, request).await.ok()?.ok()
    });
    let responses: Option<Vec<_>> = join_all(requests).await.into_iter().collect();
    let busy: Option<BTreeSet<_>> =
        responses.map(|responses| responses.into_iter().flatten().collect());

    gateway.queues().with_queue(&group, |queue, shared| {
        queue.on_round_ended(shared, busy.as_ref());
    });
}

impl Gateway {
    /// Gives these workers of a queue no records for a short time, because `node` has reserved them, and ends that node's
    /// other reservations (Q14). Returns those that are not available to it yet. Only other nodes may call this.
    pub fn reserve_workers(
        &self,
        group: &GroupId,
        node: NodeId,
        workers: BTreeSet<MemberId>,
    ) -> BTreeSet<MemberId> {
        self.queues().with(|dispatcher| {
            let busy = dispatcher.with_new_queue(group, |queue, shared| {
                queue.on_foreign_round(shared, node, workers)
            });
            QueueDriver::start(self, dispatcher);
            busy
        })
    }
}
