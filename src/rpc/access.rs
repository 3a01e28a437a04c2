//! Finds out who makes a call, and refuses the call unless its method has a row here (SEC-16, SEC-22).

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use http::header::AUTHORIZATION;
use http_body_util::BodyExt;
use quorate_auth::{Operation, QuotaKind, Resource};
use quorate_gateway::{Caller, Gateway, Logins};
use quorate_net::Peer;
use quorate_types::{ErrorCode, RequestError};
use quorate_wire::{FORWARDED, FORWARDED_LOGIN, NO_FORWARD};
use tokio::sync::Semaphore;
use tonic::Status;

use crate::status::{overloaded, refused};

/// The header in which a program may name itself, for quotas and the audit log.
const CLIENT_ID: &str = "client-id";
/// Characters of it that count.
const MAX_CLIENT_ID: usize = 255;

/// Calls in progress of callers with neither a login nor a right. They must not use up the limits of the port (SEC-20).
const MAX_CALLS_OF_STRANGERS: usize = 64;

/// What a method needs before it begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum MethodRule {
    /// Nothing: the gateway authorizes what the request names. The call waits for this quota first.
    Named(Option<QuotaKind>),
    /// This right on the cluster.
    Cluster(Operation),
}

fn rule_of(path: &str) -> Option<MethodRule> {
    use MethodRule::{Cluster, Named};
    if path.starts_with("/grpc.reflection.") {
        return Some(Named(None));
    }
    Some(match path.strip_prefix("/quorate.v1.")? {
        "Producer/Produce" => Named(Some(QuotaKind::ProducerByteRate)),
        // Streams and fetches wait for their quotas where they read. Requests of members and leaders are urgent.
        "Producer/ProduceStream"
        | "Consumer/Fetch"
        | "Consumer/FetchStream"
        | "Consumer/Consume"
        | "Groups/Subscribe"
        | "Groups/Heartbeat"
        | "Groups/CommitOffsets"
        | "Transactions/ProduceTransaction"
        | "Transactions/EndTransaction"
        | "Cluster/Describe"
        | "Security/Alter" => Named(None),
        "Admin/CreateTopic" | "Admin/AddPartitions" | "Admin/DeleteTopic" => {
            Named(Some(QuotaKind::ControllerMutationRate))
        }
        "Producer/InitProducer"
        | "Consumer/ListOffsets"
        | "Groups/FetchOffsets"
        | "Groups/List"
        | "Groups/Describe"
        | "Groups/Delete"
        | "Transactions/List"
        | "Transactions/Abort"
        | "Admin/AlterTopic"
        | "Admin/DeleteRecords"
        | "Admin/ListTopics"
        | "Admin/DescribeTopic"
        | "Cluster/DescribePartitions"
        | "Cluster/DescribeLog" => Named(Some(QuotaKind::RequestPercentage)),
        "Cluster/DescribeNode"
        | "Cluster/ReadHistory"
        | "Cluster/ListIncidents"
        | "Cluster/WatchEvents"
        | "Replicas/ListMoves"
        | "Replicas/DescribeBalance"
        | "Replicas/DescribeLoad"
        | "Security/Describe" => Cluster(Operation::Describe),
        "Cluster/LogLevel" | "Replicas/Settings" => Cluster(Operation::DescribeConfigs),
        "Cluster/SetFeature"
        | "Replicas/Reassign"
        | "Replicas/SetReplicationFactor"
        | "Replicas/MarkBroker" => Cluster(Operation::Alter),
        _ => return None,
    })
}

/// Puts logins and rights in front of the services for clients.
pub fn with_access_control(services: Router, gateway: Gateway) -> Router {
    let strangers = Arc::new(Semaphore::new(MAX_CALLS_OF_STRANGERS));
    services.route_layer(from_fn_with_state((gateway, strangers), check_access))
}

/// The sender of a call.
pub(crate) fn caller_of<T>(request: &tonic::Request<T>) -> Result<Caller, Status> {
    let found = request.extensions().get::<Caller>().cloned();
    found.ok_or_else(|| Status::internal("the service runs without access control"))
}

async fn check_access(
    State((gateway, strangers)): State<(Gateway, Arc<Semaphore>)>,
    request: Request,
    next: Next,
) -> Response {
    let (mut head, body) = request.into_parts();
    let caller = match admit(&gateway, &head).await {
        Ok(caller) => caller,
        Err(error) => return refused(error).into_http::<Body>(),
    };
    let is_stranger = head.extensions.get::<Peer>().is_some_and(Peer::is_pending);
    let Ok(permit) = is_stranger
        .then(|| strangers.try_acquire_owned())
        .transpose()
    else {
        let status = overloaded(
            "too many unauthenticated calls",
            "authenticate with --tls-dir",
        );
        return status.into_http::<Body>();
    };
    head.extensions.insert(caller.clone());
    let response = caller
        .metered(next.run(Request::from_parts(head, body)))
        .await;
    match permit {
        // A stream counts until it ends.
        Some(held) => response.map(|answer| {
            Body::new(answer.map_frame(move |frame| {
                let _held = &held;
                frame
            }))
        }),
        None => response,
    }
}

async fn admit(gateway: &Gateway, head: &http::request::Parts) -> Result<Caller, RequestError> {
    let (Some(rule), Some(peer)) = (rule_of(head.uri.path()), head.extensions.get::<Peer>()) else {
        return Err(RequestError::new(
            ErrorCode::UnsupportedVersion,
            "this node has no such method",
        ));
    };
    let header = |name: &str| head.headers.get(name).map(http::HeaderValue::as_bytes);
    let logins = Logins::new(gateway, peer);
    let is_forwarded = peer.is_internal && header(FORWARDED).is_some();
    let login = match header(FORWARDED_LOGIN) {
        Some(passed) if peer.is_internal => quorate_wire::parse_forwarded_login(passed)?,
        Some(_) => {
            return Err(logins.refuse(
                None,
                "only nodes may send the header `quorate-forwarded-bin`",
            ));
        }
        None => {
            let mut own = logins
                .by_header(peer, header(AUTHORIZATION.as_str()))
                .await?;
            if let Some(name) = header(CLIENT_ID) {
                own.client_id =
                    String::from_utf8_lossy(&name[..name.len().min(MAX_CLIENT_ID)]).into();
            }
            // A node of an older version tells only its client's address.
            let told = header(FORWARDED).filter(|_| is_forwarded);
            own.host = told
                .and_then(|it| str::from_utf8(it).ok()?.parse().ok())
                .unwrap_or(own.host);
            own
        }
    };
    let caller = gateway.caller(login, !is_forwarded && header(NO_FORWARD).is_none());
    caller.check_login().await?;
    caller.arrive(peer);
    match rule {
        MethodRule::Named(None) => caller.throttle_urgent().await?,
        MethodRule::Named(Some(quota)) => caller.throttle(quota).await?,
        MethodRule::Cluster(operation) => caller.authorize(operation, Resource::CLUSTER).await?,
    }
    Ok(caller)
}
