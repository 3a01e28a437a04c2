//! Rejects controller sessions and forwarded requests that come from another cluster (M33). Raft, replication and the
//! heartbeats between nodes (pulses) carry the cluster ID in their own messages.

use axum::Router;
use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use quorate_quorum::QuorumHandle;
use quorate_types::{ClusterId, ErrorCode, NodeId};
use quorate_wire::ErrorInfo;
use tonic::metadata::AsciiMetadataValue;

use crate::convert::status::{invalid_request, to_status};

/// The gRPC metadata key with the calling node and its cluster, as `NODE@CLUSTER`.
const CALLING_NODE: &str = "quorate-node";

/// The header that identifies this node and its cluster in requests to other nodes. It is empty until the node has
/// joined a cluster.
#[derive(Debug, Clone, Default)]
pub(crate) struct ClusterHeader(Option<AsciiMetadataValue>);

impl ClusterHeader {
    pub(crate) fn new(quorum: &QuorumHandle) -> Self {
        let node = quorum.node();
        let text = quorum.cluster().map(|cluster| format!("{node}@{cluster}"));
        Self(text.and_then(|text| text.try_into().ok()))
    }

    pub(crate) fn add_to<T>(self, request: &mut tonic::Request<T>) {
        if let Some(value) = self.0 {
            request.metadata_mut().insert(CALLING_NODE, value);
        }
    }
}

/// Refuses requests from nodes of another cluster with `INCONSISTENT_CLUSTER_ID`, before any service sees them.
pub fn with_cluster_check(services: Router, quorum: QuorumHandle) -> Router {
    services.route_layer(from_fn_with_state(quorum, check_cluster))
}

async fn check_cluster(
    State(quorum): State<QuorumHandle>,
    request: Request,
    next: Next,
) -> Response {
    let Some(header) = request.headers().get(CALLING_NODE) else {
        return next.run(request).await;
    };

    let result = match parse_caller(header) {
        Some((node, cluster)) => quorum
            .check_cluster(node, cluster)
            .map_err(|why| ErrorInfo::new(ErrorCode::InconsistentClusterId, why)),
        None => Err(invalid_request(format!(
            "the header `{CALLING_NODE}` must be NODE@CLUSTER"
        ))),
    };
    match result {
        Ok(()) => next.run(request).await,
        Err(error) => to_status(&error).into_http(),
    }
}

fn parse_caller(header: &http::HeaderValue) -> Option<(NodeId, ClusterId)> {
    let (node, cluster) = header.to_str().ok()?.split_once('@')?;
    Some((node.parse().ok()?, cluster.parse().ok()?))
}
