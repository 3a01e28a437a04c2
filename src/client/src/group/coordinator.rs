//! Finds a group's coordinator and sends calls to it. A call goes to the node that responded last, or to the one that an
//! error names. If that node's address is unreachable from this client, the call is forwarded by another node.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_net::MESSAGE_BYTES;
use quorate_proto::v1::groups_client::GroupsClient;
use quorate_types::{Endpoint, ErrorCode};
use tokio::time::{sleep, timeout};
use tonic::{Request, Response, Status};

use crate::address_fallback::Route;
use crate::backoff::Backoff;
use crate::client::{Client, RetryBudget, node_error, request_for_leader};
use crate::credentials::Channel;
use crate::error::ClientError;
use crate::metadata::refresh::SUSPECT_AFTER;

/// How long to wait for one node's response to a request about offsets.
pub(super) const OFFSETS_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for a coordinator that is known to be fenced, before checking whether it still is.
const FENCED_RECHECK_AFTER: Duration = Duration::from_millis(50);

/// The connection to a group's coordinator.
pub(super) struct Coordinator {
    client: Client,
    last_known: Mutex<Option<Endpoint>>,
    /// The hash of all leader and coordinator epochs before the last call. It changes when any of them is replaced.
    epochs_hash: AtomicU64,
}

/// The coordinator's address, if the error names it.
fn named_coordinator(error: &ClientError) -> Option<Endpoint> {
    let ClientError::Refused(info) = error else {
        return None;
    };
    let host = info.metadata.get("coordinator_host")?.clone();
    let port = info.metadata.get("coordinator_port")?.parse().ok()?;
    Some(Endpoint { host, port })
}

impl Coordinator {
    pub(super) fn new(client: Client) -> Self {
        Self {
            client,
            last_known: Mutex::default(),
            epochs_hash: AtomicU64::default(),
        }
    }

    pub(super) fn client(&self) -> &Client {
        &self.client
    }

    /// Waits before a retry. A change of any coordinator or leader ends the wait early.
    pub(super) async fn back_off(&self, pause: Duration) {
        let epochs_hash = self.epochs_hash.load(Relaxed);
        let change = self.client.wait_for_leadership_change(epochs_hash);
        let _elapsed = timeout(pause, change).await;
    }

    /// Sends the request once, and once more if the node names another coordinator. Each call may take `time_limit`.
    /// `max_wait` is how long the coordinator may hold the request before it responds. Once the response is overdue, the
    /// call is abandoned as soon as any coordinator or leader changes.
    pub(super) async fn call_once<M: Clone, T, F>(
        &self,
        message: &M,
        max_wait: Duration,
        time_limit: Duration,
        call: impl Fn(GroupsClient<Channel>, Request<M>) -> F,
    ) -> Result<T, ClientError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let target = self.last_known.lock().clone();
        let result = self
            .call_node(target.as_ref(), message, max_wait, time_limit, &call)
            .await;

        match result.as_ref().err().and_then(named_coordinator) {
            Some(coordinator) if Some(&coordinator) != target.as_ref() => {
                self.call_node(Some(&coordinator), message, max_wait, time_limit, &call)
                    .await
            }
            _ => result,
        }
    }

    async fn call_node<M: Clone, T, F>(
        &self,
        target: Option<&Endpoint>,
        message: &M,
        max_wait: Duration,
        time_limit: Duration,
        call: &impl Fn(GroupsClient<Channel>, Request<M>) -> F,
    ) -> Result<T, ClientError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        self.client.choose_cluster().await?;

        let route = match target {
            Some(coordinator) => self.client.route_to(coordinator),
            None => {
                let nodes = self.client.nodes();
                let node = nodes.into_iter().next();
                Route::Direct(node.ok_or(ClientError::Closed)?)
            }
        };
        let groups = GroupsClient::new(self.client.channel(route.address())?)
            .max_decoding_message_size(MESSAGE_BYTES);

        let metadata = self.client.metadata();
        let epochs_hash = metadata.epochs_hash;
        self.epochs_hash.store(epochs_hash, Relaxed);
        let coordinator_change = async {
            // A lagging node may name a coordinator that this client knows to be fenced. But that coordinator may also
            // have come back, so check again before giving up on it.
            if let Some(coordinator) = target
                && metadata.fenced.contains(coordinator)
            {
                sleep(FENCED_RECHECK_AFTER).await;
                let metadata = self.client.refresh().await;
                if metadata.is_ok_and(|metadata| metadata.fenced.contains(coordinator)) {
                    return;
                }
            }

            sleep(max_wait + SUSPECT_AFTER).await;
            self.client.wait_for_leadership_change(epochs_hash).await;
        };

        let response = tokio::select! {
            result = call(groups, request_for_leader(message.clone(), &route)) => Some(result),
            () = sleep(time_limit) => None,
            () = coordinator_change => None,
        };
        let result = match response {
            Some(result) => result
                .map(Response::into_inner)
                .map_err(|status| node_error(route.address(), status)),
            None => {
                self.client.note_no_response(route.address());
                let reason = format!("{}: no response in time", route.address());
                Err(ClientError::Connection(reason))
            }
        };

        if target.is_some() {
            self.client.record_outcome(&route, &result);
        }
        let coordinator_address = target.unwrap_or_else(|| route.address());
        *self.last_known.lock() = match &result {
            Ok(_) => Some(coordinator_address.clone()),
            Err(ClientError::Refused(info)) => match info.code {
                ErrorCode::NotCoordinator | ErrorCode::CoordinatorNotAvailable => None,
                _ => Some(coordinator_address.clone()),
            },
            Err(_) => None,
        };
        result
    }

    /// Repeats a request until it is accepted or refused, or the budget is exhausted. Each attempt may take
    /// `attempt_timeout`. Use this only for idempotent requests.
    ///
    /// # Errors
    /// [`ClientError::Refused`] with the reason, [`ClientError::TimedOut`] if the outcome is
    /// unknown, [`ClientError::Unreachable`] if no node can be reached.
    pub(super) async fn call_until_decided<M: Clone, T, F>(
        &self,
        message: &M,
        attempt_timeout: Duration,
        budget: &mut RetryBudget,
        call: impl Fn(GroupsClient<Channel>, Request<M>) -> F,
    ) -> Result<T, ClientError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let mut backoff = Backoff::new();
        let mut wait_reason = self.client.new_wait_reason();
        loop {
            match self
                .call_once(message, Duration::ZERO, attempt_timeout, &call)
                .await
            {
                Err(error) if error.is_retriable() => {
                    self.client.detect_foreign_server(budget, &error).await?;
                    let (reached, reason) = match error {
                        ClientError::Unreachable(_) => match self.client.refresh().await {
                            // Only the coordinator is down.
                            Ok(_) => (true, error),
                            // Prefer the error of the refresh, because it names all nodes.
                            Err(error @ ClientError::Unreachable(_)) => (false, error),
                            Err(_) => (false, error),
                        },
                        _ => (true, error),
                    };

                    if budget.give_up_after_attempt(reached) {
                        return Err(or_timed_out(reason));
                    }
                    wait_reason.set(reason);
                    self.back_off(backoff.next()).await;
                }
                result => {
                    budget.on_response();
                    return result;
                }
            }
        }
    }
}

/// Converts the error of the last retry: a connection error becomes a timeout, because the outcome is unknown.
pub(super) fn or_timed_out(error: ClientError) -> ClientError {
    match error {
        ClientError::Connection(_) => ClientError::TimedOut(error.to_string()),
        error => error,
    }
}
