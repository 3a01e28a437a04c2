//! Sends the requests with which a leader reserves workers at a queue's other leaders (Q14).

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use quorate_types::{GroupId, MemberId};
use tokio::time::timeout;

use crate::gateway::Gateway;
use crate::groups::queues::other_leaders::other_leaders;

/// Short enough for the next round to renew the reservations before their lease ends.
const ROUND_TIMEOUT: Duration = Duration::from_secs(1);

/// Sends this node's reservations to the other leaders, and passes their responses to the queue. Ends within
/// [`ROUND_TIMEOUT`].
pub(super) async fn run_round(gateway: Gateway, group: GroupId, workers: BTreeSet<MemberId>) {
    let image = gateway.image();
    let leaders = other_leaders(&gateway, &group);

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
