//! FindCoordinator: returns the broker that coordinates a group or a transactional producer.

use kafka_protocol::messages::find_coordinator_response::Coordinator;
use kafka_protocol::messages::{BrokerId, FindCoordinatorResponse};
use quorate_auth::Operation;
use quorate_types::{Endpoint, ErrorCode, NodeId, RequestError};

use crate::api::{group_id_or_empty, map_concurrently, text};
use crate::errors::{NONE, reported};
use crate::reader::{Decoded, Reader};
use crate::response::Body;
use crate::session::{Session, node_number};

/// The coordinator key types.
const GROUP: i8 = 0;
const TRANSACTION: i8 = 1;

pub(crate) async fn handle(
    session: &Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let single_key = match version {
        ..4 => Some(request.string()?),
        _ => None,
    };
    let kind = match version {
        1.. => request.i8()?,
        _ => GROUP,
    };
    let keys = match single_key {
        Some(key) => vec![key],
        None => request.list(Reader::string)?,
    };
    request.tags()?;

    let lookups = map_concurrently(&keys, |key| find(session, kind, key)).await;
    let coordinators = keys.iter().zip(lookups).map(|(key, lookup)| {
        let coordinator = Coordinator::default().with_key(text(key));
        match lookup {
            Ok((node, address)) => coordinator
                .with_error_code(NONE)
                .with_error_message(None)
                .with_node_id(BrokerId(node_number(Some(node))))
                .with_host(text(&address.host))
                .with_port(address.port.into()),
            Err(error) => coordinator
                .with_error_code(reported(error.code))
                .with_error_message(Some(text(&error.message)))
                .with_node_id(BrokerId(node_number(None)))
                .with_host(text(""))
                .with_port(-1),
        }
    });
    let mut coordinators: Vec<Coordinator> = coordinators.collect();

    let base = FindCoordinatorResponse::default();
    let response = if version >= 4 {
        base.with_coordinators(coordinators)
    } else if let Some(coordinator) = coordinators.pop() {
        let message = if version >= 1 {
            coordinator.error_message
        } else {
            None
        };
        base.with_error_code(coordinator.error_code)
            .with_error_message(message)
            .with_node_id(coordinator.node_id)
            .with_host(coordinator.host)
            .with_port(coordinator.port)
    } else {
        base
    };
    Ok(Body::of(&response, version))
}

async fn find(session: &Session, kind: i8, key: &str) -> Result<(NodeId, Endpoint), RequestError> {
    let caller = &session.caller;
    let coordinator = match kind {
        GROUP => {
            caller.groups().authorize(Operation::Describe, key).await?;
            caller
                .metadata()
                .coordinator(&group_id_or_empty(key)?)
                .coordinator
        }
        TRANSACTION => {
            let authorization = caller
                .transactions()
                .authorize(Operation::Describe, key)
                .await;
            let name = authorization.map_err(|error| match error.code {
                ErrorCode::LeaderNotAvailable => {
                    RequestError::new(ErrorCode::CoordinatorNotAvailable, error.message)
                }
                // Use a code that clients treat as fatal. After most other codes, they would retry forever.
                ErrorCode::UnsupportedVersion => {
                    RequestError::new(ErrorCode::TransactionalIdAuthorizationFailed, error.message)
                }
                _ => error,
            })?;
            // Use the newest metadata, because this node's copy may not show yet that a transaction has begun.
            caller
                .newest_metadata()
                .await
                .transaction_coordinator(&name)
        }
        other => {
            let why = format!("coordinator type {other} is not supported");
            return Err(RequestError::invalid(why));
        }
    };

    let image = caller.metadata();
    let coordinator =
        coordinator.and_then(|node| Some((node, session.active_address(&image, node)?.clone())));
    let key_type = if kind == GROUP {
        "group"
    } else {
        "transactional id"
    };
    coordinator.ok_or_else(|| {
        RequestError::new(
            ErrorCode::CoordinatorNotAvailable,
            format!("the coordinator of the {key_type} is not available"),
        )
    })
}
