//! DescribeCluster: lists the brokers with their addresses for the client's listener.

use kafka_protocol::ResponseError;
use kafka_protocol::messages::describe_cluster_response::DescribeClusterBroker;
use kafka_protocol::messages::{BrokerId, DescribeClusterResponse};
use quorate_auth::Resource;
use quorate_metadata::BrokerState;

use crate::api::metadata::OPERATIONS_OMITTED;
use crate::api::text;
use crate::reader::{Decoded, Reader};
use crate::response::Body;
use crate::session::{Session, node_number};

/// The endpoint types that a client can request (KIP-919).
const BROKERS: i8 = 1;
const CONTROLLERS: i8 = 2;

pub(crate) fn handle(session: &Session, version: i16, mut request: Reader<'_>) -> Decoded<Body> {
    let with_operations = request.bool()?;
    let kind = match version {
        1.. => request.i8()?,
        _ => BROKERS,
    };
    let with_fenced = match version {
        2.. => request.bool()?,
        _ => false,
    };
    request.tags()?;

    if kind != BROKERS {
        let why = "controller endpoints are not available to clients; connect to the brokers";
        let error = match kind {
            CONTROLLERS => ResponseError::MismatchedEndpointType,
            _ => ResponseError::UnsupportedEndpointType,
        };
        let response = DescribeClusterResponse::default()
            .with_error_code(error.code())
            .with_error_message(Some(text(why)));
        return Ok(Body::of(&response, version));
    }

    let image = session.caller.metadata();
    let brokers = image.brokers().values().filter_map(|broker| {
        let address = session.address(&image, broker.node)?;
        let is_fenced = broker.state == BrokerState::Fenced;
        let description = DescribeClusterBroker::default()
            .with_broker_id(BrokerId(node_number(Some(broker.node))))
            .with_host(text(&address.host))
            .with_port(address.port.into())
            .with_rack(broker.rack.as_deref().map(text))
            .with_is_fenced(is_fenced);
        (with_fenced || !is_fenced).then_some(description)
    });

    let cluster = image.cluster_id().map(|id| id.to_string());
    let operations = if with_operations {
        session.caller.operations_on(Resource::CLUSTER)
    } else {
        OPERATIONS_OMITTED
    };
    let response = DescribeClusterResponse::default()
        .with_cluster_id(text(&cluster.unwrap_or_default()))
        .with_controller_id(BrokerId(node_number(Some(session.gateway().me()))))
        .with_brokers(brokers.collect())
        .with_cluster_authorized_operations(operations);
    Ok(Body::of(&response, version))
}
