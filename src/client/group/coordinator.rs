//! Finds a group's coordinator and remembers it. Calls go to the node that answered last, or to the
//! one that a refusal names; if its address cannot be reached from here, through any other node.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_net::MESSAGE_BYTES;
use quorate_proto::v1::groups_client::GroupsClient;
use quorate_types::{Endpoint, ErrorCode};
use rand::Rng;
use tokio::time::{sleep, timeout};
use tonic::{Request, Response, Status};

use crate::address_fallback::Route;
use crate::client::{Client, RetryBudget, node_error, to_leader};
use crate::credentials::Channel;
use crate::error::ClientError;
use crate::refresh::PATIENCE;

/// How long to wait for one node's answer to a request about offsets.
pub(super) const OFFSETS_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for a coordinator that was fenced, before asking whether it still is.
const FENCED_PATIENCE: Duration = Duration::from_millis(50);
/// The shortest and the longest pause between retries.
const RETRY: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(250));

/// Exponential pauses between retries. Their length is random, so that members do not retry all at
/// once.
#[derive(Debug)]
pub(super) struct Backoff(Duration);

impl Backoff {
    pub(super) fn new() -> Self {
        Self(RETRY.0)
    }

    pub(super) fn next(&mut self) -> Duration {
        let longest = self.0;
        self.0 = (longest * 2).min(RETRY.1);
        longest.mul_f64(rand::rng().random_range(0.5..1.0))
    }
}

/// The connection to a group's coordinator.
pub(super) struct Coordinator {
    client: Client,
    last_known: Mutex<Option<Endpoint>>,
    /// [`Metadata::epochs`](crate::metadata::Metadata) before the last call.
    epochs: AtomicU64,
}

/// The coordinator's address, if a refusal names it.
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
            epochs: AtomicU64::default(),
        }
    }

    pub(super) fn client(&self) -> &Client {
        &self.client
    }

    /// Pauses before a retry. A new coordinator ends the pause.
    pub(super) async fn back_off(&self, pause: Duration) {
        let changed = self.client.newer_epochs(self.epochs.load(Relaxed));
        let _none = timeout(pause, changed).await;
    }

    /// Sends the request once. If the node names another coordinator, sends it there, too. Each
    /// call may take `time_limit`. It ends earlier if the coordinator is silent for longer than
    /// `wait`, and coordinators have changed.
    pub(super) async fn call_once<M: Clone, T, F>(
        &self,
        message: &M,
        (wait, time_limit): (Duration, Duration),
        call: impl Fn(GroupsClient<Channel>, Request<M>) -> F,
    ) -> Result<T, ClientError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let target = self.last_known.lock().clone();
        let first = self
            .call_node(target.as_ref(), message, (wait, time_limit), &call)
            .await;
        let elsewhere = first.as_ref().err().and_then(named_coordinator);
        match elsewhere.filter(|other| Some(other) != target.as_ref()) {
            Some(other) => {
                self.call_node(Some(&other), message, (wait, time_limit), &call)
                    .await
            }
            None => first,
        }
    }

    async fn call_node<M: Clone, T, F>(
        &self,
        target: Option<&Endpoint>,
        message: &M,
        (wait, time_limit): (Duration, Duration),
        call: &impl Fn(GroupsClient<Channel>, Request<M>) -> F,
    ) -> Result<T, ClientError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let route = match target {
            Some(coordinator) => self.client.route_to(coordinator),
            None => {
                let nodes = self.client.nodes();
                let any = nodes.into_iter().next();
                Route::Direct(any.ok_or(ClientError::Closed)?)
            }
        };
        let groups = GroupsClient::new(self.client.channel(route.address())?)
            .max_decoding_message_size(MESSAGE_BYTES);
        let known = self.client.metadata();
        let epochs = known.epochs;
        self.epochs.store(epochs, Relaxed);
        let is_replaced = async {
            // A node that lags may name a coordinator that this client knows to be fenced. It may also be back.
            if target.is_some_and(|coordinator| known.fenced.contains(coordinator)) {
                sleep(FENCED_PATIENCE).await;
                let now = self.client.refresh().await;
                if now.is_ok_and(|newest| target.is_some_and(|named| newest.fenced.contains(named)))
                {
                    return;
                }
            }
            sleep(wait + PATIENCE).await;
            self.client.newer_epochs(epochs).await;
        };
        let response = tokio::select! {
            answer = call(groups, to_leader(message.clone(), &route)) => Some(answer),
            () = sleep(time_limit) => None,
            () = is_replaced => None,
        };
        let answer = match response {
            Some(answer) => answer
                .map(Response::into_inner)
                .map_err(|status| node_error(route.address(), status)),
            None => {
                self.client.note_no_answer(route.address());
                let why = format!("{}: no response in time", route.address());
                Err(ClientError::Connection(why))
            }
        };
        if target.is_some() {
            self.client.record_outcome(&route, &answer);
        }
        let coordinator_address = target.unwrap_or_else(|| route.address());
        *self.last_known.lock() = match &answer {
            Ok(_) => Some(coordinator_address.clone()),
            Err(ClientError::Refused(info)) => match info.code {
                ErrorCode::NotCoordinator | ErrorCode::CoordinatorNotAvailable => None,
                _ => Some(coordinator_address.clone()),
            },
            Err(_) => None,
        };
        answer
    }

    /// Repeats a request until it is accepted or refused, or the budget is exhausted. One node may
    /// take `one_try`. Only for requests that may be applied twice.
    ///
    /// # Errors
    /// [`ClientError::Refused`] with the reason, [`ClientError::TimedOut`] if the outcome is
    /// unknown, [`ClientError::Unreachable`] if no node can be reached.
    pub(super) async fn call_until_decided<M: Clone, T, F>(
        &self,
        message: &M,
        one_try: Duration,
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
                .call_once(message, (Duration::ZERO, one_try), &call)
                .await
            {
                Err(error) if error.is_retriable() => {
                    self.client.check_is_quorate(budget, &error).await?;
                    let (reached, reason) = match error {
                        ClientError::Unreachable(_) => match self.client.refresh().await {
                            // Only the coordinator is down.
                            Ok(_) => (true, error),
                            // This error names all nodes.
                            Err(all @ ClientError::Unreachable(_)) => (false, all),
                            Err(_) => (false, error),
                        },
                        _ => (true, error),
                    };
                    if budget.is_exhausted_after(reached) {
                        return Err(or_timed_out(reason));
                    }
                    wait_reason.set(reason);
                    self.back_off(backoff.next()).await;
                }
                decided => {
                    budget.on_answer();
                    return decided;
                }
            }
        }
    }
}

/// The error to return after the last retry.
pub(super) fn or_timed_out(error: ClientError) -> ClientError {
    match error {
        ClientError::Connection(_) => ClientError::TimedOut(error.to_string()),
        error => error,
    }
}
