//! The requests that the nodes of a link send to each other, and their handlers. Requests and responses are JSON.
//!
//! They arrive only on the port for nodes, so a client's request must be authorized before it causes one.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use futures::{StreamExt, stream};
use quorate_link::{Promotion, SourceClient, SourceError, SourceResult, SyncError, SyncReport};
use quorate_macros::boxed;
use quorate_metadata::{MetadataImage, MirrorState};
use quorate_types::{Endpoint, ErrorCode, LinkName, NodeId, Offset, RequestError, TopicPartition};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout, timeout_at};

use crate::gateway::Gateway;
use crate::links::schemas::import_now;
use crate::links::state::RoundCall;

/// How long a node may try to log in to a source.
pub(super) const LOGIN_TIMEOUT: Duration = Duration::from_secs(45);
/// How long a leader may take to raise the log starts of its mirrors.
pub(super) const DELETION_TIMEOUT: Duration = Duration::from_secs(5);
/// How long after a request's deadline the coordinator may take to finish its step and respond.
pub(super) const STEP_TIMEOUT: Duration = Duration::from_secs(5);
const CONCURRENT_DELETIONS: usize = 256;

/// The response to [`PeerRequest::LogIn`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SourceLogin {
    pub(super) cluster_id: String,
    pub(super) has_tls: bool,
}

/// A request to a node. Each variant names the type of its response.
#[derive(Serialize, Deserialize)]
pub(super) enum PeerRequest {
    /// `Vec<(LinkName, NodeStatus)>` for one link or all.
    Statuses(Option<LinkName>),
    /// `Vec<(TopicPartition, Range<Offset>)>`: the log start and high watermark of the link's partitions that the node leads.
    CommittedRanges(LinkName),
    /// `()`: raises the log starts of mirrors.
    DeleteRecords(Vec<(TopicPartition, Offset)>),
    /// `String`: the ID of the cluster at these addresses, once the node has logged in with the link's credentials.
    LogIn {
        link: LinkName,
        bootstrap: Vec<Endpoint>,
    },
    /// `Result<SyncReport, SyncError>` from the link's coordinator.
    Round {
        link: LinkName,
        timeout: Duration,
        promotion: Option<Promotion>,
    },
}

fn malformed(error: serde_json::Error) -> RequestError {
    let message = format!("a message about a link is malformed: {error}");
    RequestError::new(ErrorCode::UnknownServerError, message)
}

fn encode(value: &impl Serialize) -> Result<Bytes, RequestError> {
    serde_json::to_vec(value)
        .map(Bytes::from)
        .map_err(malformed)
}

/// Sends a request to a node, which may be this one.
///
/// # Errors
/// The node's error, or `BROKER_NOT_AVAILABLE` if it does not respond within `limit`.
pub(super) async fn ask<T: DeserializeOwned>(
    gateway: &Gateway,
    node: NodeId,
    request: &PeerRequest,
    limit: Duration,
) -> Result<T, RequestError> {
    let response = exchange(gateway, node, encode(request)?, limit).await?;
    serde_json::from_slice(&response).map_err(malformed)
}

#[boxed]
async fn exchange(
    gateway: &Gateway,
    node: NodeId,
    request: Bytes,
    limit: Duration,
) -> Result<Bytes, RequestError> {
    let unavailable = || {
        let message = format!("node {node} did not respond");
        RequestError::new(ErrorCode::BrokerNotAvailable, message)
    };
    let call = async {
        if node == gateway.me() {
            return serve_link_peer(gateway, &request).await;
        }

        let address = gateway
            .image()
            .broker(node)
            .map(|broker| broker.internal.clone());
        let address = address.ok_or_else(unavailable)?;
        let response = gateway.forward().call_link(&address, request, limit).await;
        response.map_err(|error| error.into_node_error(node))
    };
    timeout(limit, call).await.map_err(|_| unavailable())?
}

/// Sends a request to all active nodes at once.
pub(super) async fn ask_all<T: DeserializeOwned>(
    gateway: &Gateway,
    request: &PeerRequest,
    limit: Duration,
) -> Vec<(NodeId, Result<T, RequestError>)> {
    let nodes = active_nodes(&gateway.image());
    let calls = nodes
        .into_iter()
        .map(|node| async move { (node, ask(gateway, node, request, limit).await) });
    join_all(calls).await
}

fn active_nodes(image: &MetadataImage) -> BTreeSet<NodeId> {
    let nodes = image.brokers().keys().copied();
    nodes.filter(|node| image.is_active(*node)).collect()
}

/// Handles a request that another node has sent with [`Forward::call_link`](crate::Forward::call_link).
///
/// # Errors
/// If the request is malformed or fails.
#[boxed]
pub async fn serve_link_peer(gateway: &Gateway, request: &[u8]) -> Result<Bytes, RequestError> {
    match serde_json::from_slice(request).map_err(malformed)? {
        PeerRequest::Statuses(link) => encode(&gateway.links().statuses(link.as_ref())),
        PeerRequest::CommittedRanges(link) => encode(&committed_ranges(gateway, &link)),
        PeerRequest::DeleteRecords(starts) => {
            let _unfinished = timeout(DELETION_TIMEOUT, delete_records(gateway, starts)).await;
            encode(&())
        }
        PeerRequest::LogIn { link, bootstrap } => {
            let mut client =
                SourceClient::new(gateway.links().connector.clone(), link, bootstrap, None);
            let metadata = read_source(LOGIN_TIMEOUT, client.metadata(Some(Vec::new()))).await?;
            encode(&SourceLogin {
                cluster_id: metadata.cluster_id,
                has_tls: client.features().is_some_and(|features| features.has_tls),
            })
        }
        PeerRequest::Round {
            link,
            timeout,
            promotion,
        } => encode(&wait_for_round(gateway, &link, timeout, promotion).await?),
    }
}

/// Waits up to `limit` for requests to a source.
///
/// # Errors
/// `INVALID_CONFIG` if an operator must change something, and otherwise `BROKER_NOT_AVAILABLE`.
pub(super) async fn read_source<T>(
    limit: Duration,
    requests: impl Future<Output = SourceResult<T>>,
) -> Result<T, RequestError> {
    match timeout(limit, requests).await {
        Ok(Ok(response)) => Ok(response),
        Ok(Err(SourceError { kind, message })) if kind.needs_operator() => {
            Err(RequestError::new(ErrorCode::InvalidConfig, message))
        }
        Ok(Err(error)) => Err(RequestError::new(
            ErrorCode::BrokerNotAvailable,
            error.message,
        )),
        Err(_) => {
            let message = format!("the source did not respond within {} s", limit.as_secs());
            Err(RequestError::new(ErrorCode::BrokerNotAvailable, message))
        }
    }
}

fn committed_ranges(gateway: &Gateway, link: &LinkName) -> Vec<(TopicPartition, Range<Offset>)> {
    let image = gateway.image();
    let links = image.links();
    let partitions = links
        .mirrors_of(link)
        .flat_map(|(topic, _)| links.partitions_of(topic));

    // A new leader may not know the latest offset yet, but everything below its high watermark is committed (R10).
    let range = |id: TopicPartition| {
        let view = gateway.broker().read_view(&id)?;
        // A replica loop that is stuck still shows a leadership that has ended.
        let leader_epoch = image.partition(&id)?.leader_epoch;
        view.check_leading(Some(leader_epoch)).ok()?;
        Some((id, view.log_start..view.high_watermark))
    };
    partitions.filter_map(|(id, _)| range(id)).collect()
}

async fn delete_records(gateway: &Gateway, starts: Vec<(TopicPartition, Offset)>) {
    let delete = |(id, start): (TopicPartition, Offset)| async move {
        let state = gateway
            .image()
            .links()
            .mirror(id.topic_id)
            .map(|mirror| mirror.state);
        if state == Some(MirrorState::Copying) {
            let deletion = gateway
                .broker()
                .delete_records(id, Some(start), DELETION_TIMEOUT);
            let _repeated_by_next_round = deletion.await;
        }
    };
    stream::iter(starts)
        .for_each_concurrent(CONCURRENT_DELETIONS, delete)
        .await;
}

/// Submits a request to the coordinator on this node.
///
/// # Errors
/// `NOT_COORDINATOR` if the coordinator does not run here, or stops before it responds.
async fn wait_for_round(
    gateway: &Gateway,
    link: &LinkName,
    limit: Duration,
    promotion: Option<Promotion>,
) -> Result<Result<SyncReport, SyncError>, RequestError> {
    // The round must see what the operator has changed through another node, such as a retry.
    let deadline = Instant::now() + limit;
    let _lag = gateway.fresh_image().await;

    let not_coordinator = || {
        let message = format!("node {} does not coordinate link {link}", gateway.me());
        RequestError::new(ErrorCode::NotCoordinator, message)
    };
    let coordinator = gateway
        .links()
        .coordinator(link)
        .ok_or_else(not_coordinator)?;

    // A promotion imports the schemas after its last round instead.
    if promotion.is_none()
        && let Err(error) = import_now(gateway, link, deadline).await
    {
        return Ok(Err(SyncError::Refused(error.message)));
    }

    let (response_tx, response_rx) = oneshot::channel();
    let call = RoundCall {
        deadline,
        promotion,
        response_tx,
    };
    let response = async {
        coordinator.calls.send(call).await.ok()?;
        response_rx.await.ok()
    };

    match timeout_at(deadline + STEP_TIMEOUT, response).await {
        Ok(response) => response.ok_or_else(not_coordinator),
        Err(_) => {
            let problem = coordinator.status.borrow().problem.clone();
            let reason = problem.map_or_else(
                || "the source or the metadata quorum does not respond".to_owned(),
                |problem| problem.message,
            );
            Ok(Err(SyncError::TimedOut(reason)))
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail where it stands")]
mod tests {
    use quorate_link::NodeStatus;
    use serde_json::{Value, json};

    use super::*;

    const TOPIC_ID: &str = "01010101-0101-0101-0101-010101010101";

    /// Checks that this build reads a message of 1.0.0-rc.2, and writes the same one. A new field must therefore have a
    /// default, and be left out while it has that value.
    fn assert_kept<T: Serialize + DeserializeOwned>(released: &Value) {
        let message: T = serde_json::from_value(released.clone()).unwrap();
        assert_eq!(serde_json::to_value(message).unwrap(), *released);
    }

    #[test]
    fn requests_keep_their_released_json() {
        let partition = json!({"topic_id": TOPIC_ID, "partition": 0});
        let time = json!({"secs": 1, "nanos": 0});
        let mirrors = json!([{"topic_id": TOPIC_ID, "state_index": 7}]);
        let promotion = json!({"mirrors": mirrors, "quiet_time": time});

        assert_kept::<Vec<PeerRequest>>(&json!([
            {"Statuses": "dr"},
            {"CommittedRanges": "dr"},
            {"DeleteRecords": [[partition, 5]]},
            {"LogIn": {"link": "dr", "bootstrap": [{"host": "h", "port": 1}]}},
            {"Round": {"link": "dr", "timeout": time, "promotion": promotion}},
        ]));
    }

    #[test]
    fn responses_keep_their_released_json() {
        let partition = json!({"topic_id": TOPIC_ID, "partition": 0});
        let time = json!({"secs": 1, "nanos": 0});
        let range = json!({"start": 1, "end": 2});
        let problem = json!({"kind": "Unreachable", "message": "m", "duration": time});
        let groups = json!([
            ["a", "Ready"],
            ["b", {"UsedHere": {"commits_at_source": true}}],
            ["c", {"NotReady": "m"}],
        ]);
        let status = json!({"high_watermark": 1, "source_range": range, "open_transaction": 1, "problem": problem});

        assert_kept::<SourceLogin>(&json!({"cluster_id": "c", "has_tls": true}));
        assert_kept::<Vec<Result<SyncReport, SyncError>>>(&json!([
            {"Ok": {"recovery_point": 5, "groups": groups, "left_out": [partition], "skipped_topics": [["t", "m"]]}},
            {"Err": {"TimedOut": "m"}},
            {"Err": {"Refused": "m"}},
            {"Err": "Unconfirmed"},
        ]));
        assert_kept::<NodeStatus>(&json!({
            "fetch": {
                "partitions": [[partition, status]], "problem": problem, "copied_bytes": 1, "copied_records": 1,
                "bytes_per_second": 1, "time_left": time,
            },
            "rounds": {
                "features": {"fetches_by_id": true, "has_stable_offsets": true, "has_tls": true},
                "problem": problem, "schema_problem": problem,
                "wait": {"duration": time, "partitions": [[partition, 1]]},
                "skipped_topics": [["t", "m"]], "groups": groups, "late_records": [[partition, range]],
            },
        }));
    }
}
