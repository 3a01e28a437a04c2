//! FindCoordinator: the broker that takes the commits of a group, or orders the ends of a producer's transactions.

use kafka_protocol::messages::find_coordinator_response::Coordinator;
use kafka_protocol::messages::{BrokerId, FindCoordinatorResponse};
use quorate_auth::Operation;
use quorate_types::{Endpoint, ErrorCode, NodeId, RequestError};

use crate::api::{for_each, group_id_or_empty, text};
use crate::reader::{Decoded, Reader};
use crate::response::Body;
use crate::session::{Session, node_number};

/// The kind of a key.
const GROUP: i8 = 0;
const TRANSACTION: i8 = 1;

pub(crate) async fn handle(
    session: &Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let single = match version {
        ..4 => Some(request.string()?),
        _ => None,
    };
    let kind = match version {
        1.. => request.i8()?,
        _ => GROUP,
    };
    let keys = match single {
        Some(key) => vec![key],
        None => request.list(Reader::string)?,
    };
    request.tags()?;
    let lookups = for_each(&keys, |key| find(session, kind, key)).await;
    let coordinators = keys.iter().zip(lookups).map(|(key, lookup)| {
        let (code, message, node, address) = match lookup {
            Ok((node, address)) => (0, None, Some(node), address),
            Err(error) => {
                let address = Endpoint {
                    host: String::new(),
                    port: 0,
                };
                (
                    error.code.number(),
                    Some(text(&error.message)),
                    None,
                    address,
                )
            }
        };
        let port = if node.is_some() {
            address.port.into()
        } else {
            -1
        };
        Coordinator::default()
            .with_key(text(key))
            .with_error_code(code)
            .with_error_message(message)
            .with_node_id(BrokerId(node_number(node)))
            .with_host(text(&address.host))
            .with_port(port)
    });
    let mut found: Vec<Coordinator> = coordinators.collect();
    let base = FindCoordinatorResponse::default();
    let response = match (version, found.pop()) {
        (4.., last) => {
            found.extend(last);
            base.with_coordinators(found)
        }
        (_, Some(only)) => base
            .with_error_code(only.error_code)
            .with_error_message(only.error_message.filter(|_| version >= 1))
            .with_node_id(only.node_id)
            .with_host(only.host)
            .with_port(only.port),
        (_, None) => base,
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
            let allowed = caller
                .transactions()
                .authorize(Operation::Describe, key)
                .await;
            let name = allowed.map_err(|error| match error.code {
                ErrorCode::LeaderNotAvailable => {
                    RequestError::new(ErrorCode::CoordinatorNotAvailable, error.message)
                }
                // Clients try again for ever after most other errors.
                ErrorCode::UnsupportedVersion => {
                    RequestError::new(ErrorCode::TransactionalIdAuthorizationFailed, error.message)
                }
                _ => error,
            })?;
            // An old image may not show that a transaction has begun.
            caller
                .newest_metadata()
                .await
                .transaction_coordinator(&name)
        }
        other => {
            let why = format!("coordinator type {other} is not supported");
            return Err(RequestError::new(ErrorCode::InvalidRequest, why));
        }
    };
    let image = caller.metadata();
    let known =
        coordinator.and_then(|node| Some((node, session.active_address(&image, node)?.clone())));
    let kinds = if kind == GROUP {
        "group"
    } else {
        "transactional id"
    };
    known.ok_or_else(|| {
        RequestError::new(
            ErrorCode::CoordinatorNotAvailable,
            format!("the coordinator of the {kinds} is not available"),
        )
    })
}
