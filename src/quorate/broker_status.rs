//! Brokers in words, and why a node is not ready.

use std::time::Duration;

use quorate_client::{Client, ClientOptions, Credentials};
use quorate_proto::v1;
use quorate_types::Endpoint;
use tokio::time::timeout;

/// How long to wait for the reasons before leaving them out.
const REASONS: Duration = Duration::from_secs(2);

pub(crate) fn state_name(state: v1::BrokerState) -> &'static str {
    match state {
        v1::BrokerState::Fenced => "fenced",
        v1::BrokerState::Active => "active",
        v1::BrokerState::ShuttingDown => "shutting-down",
    }
}

pub(crate) fn mark_name(mark: v1::BrokerMark) -> &'static str {
    match mark {
        v1::BrokerMark::Stays => "stays",
        v1::BrokerMark::Drains => "drains",
        v1::BrokerMark::Leaves => "leaves",
    }
}

/// The mark as it reads after "the node is". JSON output uses [`mark_name`].
pub(crate) fn mark_text(mark: v1::BrokerMark) -> &'static str {
    match mark {
        v1::BrokerMark::Stays => "staying",
        v1::BrokerMark::Drains => "draining",
        v1::BrokerMark::Leaves => "being removed",
    }
}

pub(crate) fn state_and_mark(broker: &v1::BrokerDescription) -> String {
    match (state_name(broker.state()), broker.mark()) {
        (state, v1::BrokerMark::Stays) => state.to_owned(),
        (state, mark) => format!("{state}, {}", mark_text(mark)),
    }
}

pub(crate) fn address(endpoint: Option<&v1::Endpoint>) -> String {
    endpoint.map_or_else(|| "-".to_owned(), |at| format!("{}:{}", at.host, at.port))
}

/// Asks the node at an address why it is not ready. Returns its id and the reason, or `None` if it is ready or does not
/// answer.
pub(crate) async fn ask_why_not_ready(
    node: Endpoint,
    credentials: Credentials,
) -> Option<(u32, String)> {
    let client =
        Client::with_credentials(vec![node], ClientOptions::default(), credentials).ok()?;
    let answer = timeout(REASONS, client.describe_nodes()).await.ok()?.ok()?;
    Some((answer.node_id, answer.not_ready?))
}
