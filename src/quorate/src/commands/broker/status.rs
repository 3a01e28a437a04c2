//! Formats the state of brokers for output, and asks a node why it is not ready.
//!
//! A broker's *mark* is its decommissioning state: whether it stays in service, is being drained, or is being removed.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_client::{Client, ClientOptions, Credentials};
use quorate_proto::v1;
use quorate_types::Endpoint;
use tokio::time::timeout;

/// The maximum time to wait for a node to say why it is not ready.
const NOT_READY_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) fn state_name(state: v1::BrokerState) -> &'static str {
    match state {
        v1::BrokerState::Fenced => "fenced",
        v1::BrokerState::Active => "active",
        v1::BrokerState::ShuttingDown => "shutting-down",
    }
}

pub(crate) fn mark_name(mark: v1::BrokerMark) -> &'static str {
    match mark {
        v1::BrokerMark::Unmarked => "unmarked",
        v1::BrokerMark::Draining => "draining",
        v1::BrokerMark::Leaving => "leaving",
    }
}

/// The mark as it reads after "the node is". JSON output uses [`mark_name`].
pub(crate) fn mark_text(mark: v1::BrokerMark) -> &'static str {
    match mark {
        v1::BrokerMark::Unmarked => "staying",
        v1::BrokerMark::Draining => "draining",
        v1::BrokerMark::Leaving => "being removed",
    }
}

pub(crate) fn state_and_mark(broker: &v1::BrokerDescription) -> String {
    match (state_name(broker.state()), broker.mark()) {
        (state, v1::BrokerMark::Unmarked) => state.to_owned(),
        (state, mark) => format!("{state}, {}", mark_text(mark)),
    }
}

pub(crate) fn address(endpoint: Option<&v1::Endpoint>) -> String {
    endpoint.map_or_else(
        || "-".to_owned(),
        |endpoint| format!("{}:{}", endpoint.host, endpoint.port),
    )
}

/// The addresses that a broker advertises to Kafka clients, by listener name.
pub(crate) fn kafka_addresses(broker: &v1::BrokerDescription) -> BTreeMap<&str, String> {
    let endpoints = broker.kafka_endpoints.iter();
    endpoints
        .map(|(name, endpoint)| (name.as_str(), address(Some(endpoint))))
        .collect()
}

/// Asks the node at an address why it is not ready. Returns its ID and the reason, or `None` if it is ready or does not
/// respond.
pub(crate) async fn ask_why_not_ready(
    node: Endpoint,
    credentials: Credentials,
) -> Option<(u32, String)> {
    let client =
        Client::with_credentials(vec![node], ClientOptions::default(), credentials).ok()?;
    let response = timeout(NOT_READY_TIMEOUT, client.describe_nodes())
        .await
        .ok()?
        .ok()?;
    Some((response.node_id, response.not_ready?))
}
