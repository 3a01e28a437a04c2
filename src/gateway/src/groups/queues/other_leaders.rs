//! Ends the wait of a worker that asks one leader at a time as soon as another leader has records for it (Q17).

use std::collections::BTreeSet;
use std::future::pending;
use std::time::Duration;

use quorate_auth::Tenant;
use quorate_queue::other_leaders;
use quorate_types::{GroupId, MemberId, NodeId};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::gateway::Gateway;

/// The pause before a leader is asked again if it has failed, or has no session of the worker.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(500);
/// How long a fetch waits if the node's limit on waiting requests keeps it from asking all leaders.
const BLIND_WAIT: Duration = Duration::from_millis(100);
/// How long the list of leaders is used, because making it takes time for each partition.
const LIST_LIFETIME: Duration = Duration::from_secs(1);

/// One session's requests to the other leaders. They outlast its fetches, because canceling one for each fetch would
/// reset many streams, for which HTTP/2 servers close the connection.
pub(super) struct OtherLeaders {
    member: MemberId,
    leaders: BTreeSet<NodeId>,
    listed_at: Option<Instant>,
    /// The leaders whose responses have not been taken from `requests` yet.
    asked: BTreeSet<NodeId>,
    requests: JoinSet<(NodeId, bool)>,
}

impl OtherLeaders {
    pub(super) fn new(member: MemberId) -> Self {
        Self {
            member,
            leaders: BTreeSet::new(),
            listed_at: None,
            asked: BTreeSet::new(),
            requests: JoinSet::new(),
        }
    }

    /// Returns when the worker should go to another leader. This is cancel safe.
    pub(super) async fn wait(&mut self, gateway: &Gateway, group: &GroupId, tenant: &Tenant) {
        loop {
            let has_asked_all = self.ask_all(gateway, group, tenant);
            let response = self.requests.join_next();
            let response = if has_asked_all {
                response.await
            } else {
                match timeout(BLIND_WAIT, response).await {
                    Ok(Some(response)) => Some(response),
                    Ok(None) => return sleep(BLIND_WAIT).await,
                    Err(_) => return,
                }
            };

            // There is no other leader, or the runtime is shutting down.
            let Some(Ok((node, has_records))) = response else {
                return pending().await;
            };
            self.asked.remove(&node);
            if has_records {
                return;
            }
        }
    }

    /// Sends a request to each leader that has none. Returns `false` if the node's limit prevents that.
    fn ask_all(&mut self, gateway: &Gateway, group: &GroupId, tenant: &Tenant) -> bool {
        if self.listed_at.is_none_or(|at| at.elapsed() > LIST_LIFETIME) {
            self.leaders = other_leaders(&gateway.image(), group, gateway.me());
            self.listed_at = Some(Instant::now());
        }

        for node in &self.leaders - &self.asked {
            let Some(permit) = gateway.queues().waiting_requests.try_acquire(tenant, 1) else {
                return false;
            };
            let request = ask(gateway.clone(), node, group.clone(), self.member.clone());
            self.asked.insert(node);
            self.requests.spawn(async move {
                let _permit = permit;
                (node, request.await)
            });
        }
        true
    }
}

/// Returns whether a leader has records for a worker.
async fn ask(gateway: Gateway, node: NodeId, group: GroupId, member: MemberId) -> bool {
    let broker = gateway.image().broker(node).cloned();
    if let Some(broker) = broker
        && let Ok(has_records) = gateway
            .forward()
            .wait_for_records(&broker.internal, &group, &member)
            .await
    {
        return has_records;
    }
    sleep(RETRY_DELAY).await;
    false
}
