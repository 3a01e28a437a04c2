//! What the requests of one connection share.

use std::net::IpAddr;
use std::sync::Arc;

use quorate_broker::FetchSet;
use quorate_gateway::{Caller, Gateway, PartitionMetadata, TopicKey};
use quorate_metadata::{Broker, BrokerState, MetadataImage};
use quorate_net::OpenConnection;
use quorate_types::{Endpoint, ErrorCode, NodeId, PartitionId, RequestError};

use crate::all_topics::AllTopics;
use crate::conversion::Conversions;
use crate::refresh::RefreshPrompt;

/// A setting of this node by Kafka's name, for `DescribeConfigs`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BrokerSetting {
    /// Kafka's name.
    pub name: &'static str,
    /// The value in force.
    pub value: String,
    /// Whether it was set, and is not the default.
    pub is_set: bool,
    /// What it means, and the name that it has here.
    pub help: &'static str,
}

/// What all connections share.
pub(crate) struct Shared {
    pub(crate) auto_create_topics: bool,
    pub(crate) broker_settings: Vec<BrokerSetting>,
    pub(crate) all_topics: AllTopics,
    pub(crate) conversions: Conversions,
}

/// A client's connection.
pub(crate) struct Session {
    pub(crate) shared: Arc<Shared>,
    /// The client. Its requests are not passed on: Kafka clients look up leaders and coordinators themselves.
    pub(crate) caller: Caller,
    /// The name of the listener that the client connected to, or [`CLIENT_PORT`].
    pub(crate) listener: Arc<str>,
    pub(crate) peer: IpAddr,
    /// The name that the client gives itself.
    pub(crate) client_id: String,
    /// Whether the connection has carried a request, besides those for the API versions. On a new one, the client may
    /// have no other connection.
    pub(crate) is_established: bool,
    /// Present if the client is built on librdkafka.
    pub(crate) refresh: Option<RefreshPrompt>,
    /// The partitions that the client reads.
    pub(crate) fetching: FetchSet,
    /// The connection's place among all open ones.
    pub(crate) open: OpenConnection,
}

/// Stands for the port that gRPC clients and browsers use, too, among the names of listeners.
pub(crate) const CLIENT_PORT: &str = "";

/// The address of a broker for clients of a listener.
pub(crate) fn address_of<'a>(broker: &'a Broker, listener: &str) -> Option<&'a Endpoint> {
    match listener {
        CLIENT_PORT => Some(&broker.client),
        name => broker.listeners.get(name),
    }
}

impl Session {
    pub(crate) fn gateway(&self) -> &Gateway {
        self.caller.gateway()
    }

    /// Looks up a partition by the number that the client sent.
    ///
    /// # Errors
    /// Those of [`Topics::find_partition`](quorate_gateway::Topics::find_partition).
    pub(crate) async fn find_partition(
        &self,
        topic: TopicKey<'_>,
        signed: i32,
    ) -> Result<PartitionMetadata, RequestError> {
        let number = PartitionId::from_signed(signed).map_err(|error| {
            RequestError::new(ErrorCode::UnknownTopicOrPartition, error.to_string())
        })?;
        self.caller.topics().find_partition(topic, number).await
    }

    /// The address of a broker for clients of this listener; `None` if the broker does not have the listener.
    pub(crate) fn address<'a>(
        &self,
        image: &'a MetadataImage,
        node: NodeId,
    ) -> Option<&'a Endpoint> {
        address_of(image.broker(node)?, &self.listener)
    }

    /// [`Self::address`] of a broker that serves.
    pub(crate) fn active_address<'a>(
        &self,
        image: &'a MetadataImage,
        node: NodeId,
    ) -> Option<&'a Endpoint> {
        let broker = image.broker(node)?;
        (broker.state != BrokerState::Fenced)
            .then(|| address_of(broker, &self.listener))
            .flatten()
    }
}

/// The number of a node in responses, or −1 for none.
pub(crate) fn node_number(node: Option<NodeId>) -> i32 {
    node.and_then(|id| i32::try_from(id.get()).ok())
        .unwrap_or(-1)
}
