//! Refuses calls that were meant for another node or cluster, before any service sees them, and tells each caller who
//! has responded (M3, M33). It concerns only calls that name their receiver, as those of nodes and of the Rust client do.

use std::net::IpAddr;
use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use http::HeaderValue;
use quorate_config::NodeSettings;
use quorate_net::{MISDIRECTED, NodeIdentity, RECEIVER, RESPONDER};
use quorate_quorum::QuorumHandle;
use quorate_types::ErrorCode;
use quorate_wire::{ErrorInfo, NO_FORWARD};

use crate::convert::status::{invalid_request, to_status};

const RAFT_SERVICE: &str = "/quorate.internal.v1.Raft/";

/// The port on which calls are checked.
pub(crate) enum CheckedPort {
    Clients,
    /// The port for other nodes, with the host names of this node.
    Internal(Vec<String>),
}

impl CheckedPort {
    pub(crate) fn internal(settings: &NodeSettings) -> Self {
        let controllers = settings.controllers.iter();
        let own_entry = controllers.filter(|(node, _)| *node == settings.node_id);
        let endpoints = [&settings.internal_advertise, &settings.advertise]
            .into_iter()
            .chain(own_entry.map(|(_, endpoint)| endpoint));
        Self::Internal(endpoints.map(|endpoint| endpoint.host.clone()).collect())
    }

    /// If the request is not meant for the node `me`, says why.
    fn refusal(
        &self,
        request: &Request,
        expected: NodeIdentity,
        me: NodeIdentity,
    ) -> Option<String> {
        let needs_this_node = match self {
            // Any node can serve a client's call, unless it must not be forwarded.
            Self::Clients => request.headers().contains_key(NO_FORWARD),
            Self::Internal(names) => {
                // IDs cannot tell this node from the same node of a cloned cluster, and a new node knows no cluster ID.
                let host = request.uri().host().unwrap_or_default();
                if !may_be_own_host(host, names) {
                    let name = &names[0];
                    return Some(format!(
                        "{me} responds, whose name is {name} and not {host}"
                    ));
                }

                // The quorum compares the IDs in its messages itself, and draws conclusions from a mismatch.
                let method = request.uri().path().strip_prefix(RAFT_SERVICE);
                if method.is_some_and(|method| method != "Hold") {
                    return None;
                }
                true
            }
        };

        match (expected.cluster, me.cluster) {
            (Some(_), None) => Some(format!("{me} responds, which has not joined a cluster yet")),
            (Some(theirs), Some(ours)) if theirs != ours => Some(format!(
                "a node of another cluster responds: {me} instead of {expected}"
            )),
            _ if needs_this_node && me.contradicts(expected) => {
                Some(format!("{me} responds instead of {expected}"))
            }
            _ => None,
        }
    }
}

/// Whether a caller that has dialed `host` may have meant a node with these names. A short name matches the fully
/// qualified one. An IP address always matches, because it may have been translated on the way.
fn may_be_own_host(host: &str, names: &[String]) -> bool {
    let is_same = |name: &String| {
        let mut labels = name.split_terminator('.').zip(host.split_terminator('.'));
        labels.all(|(ours, theirs)| ours.eq_ignore_ascii_case(theirs))
    };
    names.iter().any(is_same)
        || host == "localhost"
        || host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
}

/// Puts the check in front of all routes of a port.
pub(crate) fn with_receiver_check(
    routes: Router,
    port: CheckedPort,
    quorum: QuorumHandle,
) -> Router {
    routes.layer(from_fn_with_state(Arc::new((port, quorum)), check_receiver))
}

async fn check_receiver(
    State(state): State<Arc<(CheckedPort, QuorumHandle)>>,
    request: Request,
    next: Next,
) -> Response {
    if !request.headers().contains_key(RECEIVER) {
        return next.run(request).await;
    }
    let Some(expected) = NodeIdentity::from_header(request.headers(), RECEIVER) else {
        let error = invalid_request(format!("the header `{RECEIVER}` must be NODE@CLUSTER"));
        return to_status(&error).into_http();
    };

    let (port, quorum) = &*state;
    let me = NodeIdentity {
        node: Some(quorum.node()),
        cluster: quorum.cluster(),
    };
    let mut response = match port.refusal(&request, expected, me) {
        None => next.run(request).await,
        Some(why) => {
            let error = ErrorInfo::new(ErrorCode::InconsistentClusterId, why);
            let mut refusal: Response = to_status(&error).into_http();
            let is_set = HeaderValue::from_static("1");
            refusal.headers_mut().insert(MISDIRECTED, is_set);
            refusal
        }
    };
    response.headers_mut().insert(RESPONDER, me.to_header());
    response
}

#[cfg(test)]
mod tests {
    use axum::body::Body;
    use quorate_types::{ClusterId, NodeId};

    use super::*;

    fn identity(node: u32, cluster: Option<u8>) -> NodeIdentity {
        NodeIdentity {
            node: Some(NodeId::new(node)),
            cluster: cluster.map(|byte| ClusterId::from_bytes([byte; 16])),
        }
    }

    #[test]
    fn the_internal_port_refuses_other_names_nodes_and_clusters() {
        let port = CheckedPort::Internal(vec!["q1.prod.svc".to_owned()]);
        let me = identity(1, Some(1));
        let produce = "/quorate.v1.Producer/Produce";
        let [join, vote, hold] =
            ["Join", "Vote", "Hold"].map(|name| format!("{RAFT_SERVICE}{name}"));

        for (host, path, expected, is_served) in [
            ("q1.prod.svc", produce, me, true),
            ("Q1.prod.svc.cluster.local.", produce, me, true),
            ("q1", produce, me, true),
            ("[::1]", produce, me, true),
            ("10.0.0.7", produce, identity(2, Some(1)), false),
            ("10.0.0.7", produce, identity(1, Some(2)), false),
            ("10.0.0.7", &hold, identity(2, Some(1)), false),
            ("q1.prod.svc", &join, identity(1, None), true),
            // A new node of another cluster, and a clone of this cluster.
            ("q1.test.svc", &join, identity(1, None), false),
            ("q1.test.svc", &vote, me, false),
        ] {
            let request = Request::post(format!("http://{host}:7071{path}"));
            let refusal = port.refusal(&request.body(Body::empty()).unwrap(), expected, me);
            assert_eq!(refusal.is_none(), is_served, "{host}{path}: {refusal:?}");
        }
    }
}
