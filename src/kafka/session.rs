//! What the requests of one connection share.

use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_auth::{Login, Operation, ScramMechanism, SecurityChange, Tenant};
use quorate_broker::FetchSet;
use quorate_gateway::{Caller, Gateway, Logins, PartitionMetadata, ScramLogin, TopicKey};
use quorate_metadata::{Broker, BrokerState, MetadataImage};
use quorate_net::{LogLimit, OpenConnection, Peer};
use quorate_replication::ClientConnection;
use quorate_types::{Endpoint, ErrorCode, NodeId, PartitionId, RequestError};

use crate::all_topics::AllTopics;
use crate::batch_order::BatchOrder;
use crate::conversion::Conversions;
use crate::refresh::RefreshPrompt;
use crate::skipping::SkippedBatches;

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
    pub(crate) log_limit: LogLimit,
}

/// The SASL message that a connection waits for.
pub(crate) enum SaslState {
    /// None: there is no login in progress.
    Idle,
    Plain,
    Bearer,
    ScramFirst(ScramMechanism),
    ScramFinal(Box<ScramLogin>),
    /// A login has failed.
    Failed,
}

/// How often the gateway is told that a connection is still in use.
const NOTE_INTERVAL: Duration = Duration::from_secs(1);
/// Characters of a client id that count.
const MAX_CLIENT_ID: usize = 255;

/// A client's connection.
pub(crate) struct Session {
    pub(crate) shared: Arc<Shared>,
    /// The client. Its requests are not passed on: Kafka clients look up leaders and coordinators themselves.
    pub(crate) caller: Caller,
    /// The name of the listener that the client connected to, or [`CLIENT_PORT`].
    pub(crate) listener: Arc<str>,
    pub(crate) peer: Peer,
    /// The tenant that requests are charged to. `None` while the client has the limits of one that has not logged in.
    pub(crate) tenant: Option<Tenant>,
    pub(crate) logins: Logins,
    pub(crate) sasl: SaslState,
    /// Whether the messages of the present login come without headers.
    pub(crate) has_bare_sasl: bool,
    /// When the gateway was last told of this caller.
    pub(crate) noted: Option<Instant>,
    /// Whether the connection has carried a request, besides those for the API versions. On a new one, the client may
    /// have no other connection.
    pub(crate) is_established: bool,
    /// Present if the client is built on librdkafka.
    pub(crate) refresh: Option<RefreshPrompt>,
    /// The batches of idempotent producers that are not acknowledged yet.
    pub(crate) batch_order: Arc<BatchOrder>,
    /// The batches without records that the client's last fetch has skipped.
    pub(crate) skipped: SkippedBatches,
    /// Orders the client's connections (TX-13).
    pub(crate) connection: ClientConnection,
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

    /// Takes the name that the client gives itself in a request.
    pub(crate) fn set_client_id(&mut self, given: &str) {
        let end = given
            .char_indices()
            .nth(MAX_CLIENT_ID)
            .map_or(given.len(), |(at, _)| at);
        if *self.caller.login().client_id != given[..end] {
            let login = Login {
                client_id: given[..end].into(),
                ..self.caller.login().clone()
            };
            self.caller = self.gateway().caller(login, false);
        }
    }

    /// Lifts the limits of a client that has not logged in, if the caller has a permission and room for the connection.
    pub(crate) fn claim_connection(&mut self) {
        self.tenant = self.caller.on(&self.peer).claim().unwrap_or_default();
    }

    /// Checks that the connection may make requests besides those for a login.
    pub(crate) async fn admit(&mut self) -> Result<(), RequestError> {
        if !matches!(self.sasl, SaslState::Idle) {
            return Err(RequestError::new(
                ErrorCode::IllegalSaslState,
                "authentication has failed or is not complete",
            ));
        }
        self.caller.check_login().await?;
        if self.tenant.is_none() || self.noted.is_none_or(|at| at.elapsed() > NOTE_INTERVAL) {
            self.tenant = self.caller.on(&self.peer).arrive()?;
            self.noted = Some(Instant::now());
        }
        Ok(())
    }

    /// Makes or only checks groups of changes, and returns the outcome of each. A group with a change that would be refused
    /// is left out as a whole.
    pub(crate) async fn alter_security(
        &self,
        mut groups: Vec<Result<Vec<SecurityChange>, RequestError>>,
        validate_only: bool,
    ) -> Vec<Result<(), RequestError>> {
        for is_check in [true, validate_only] {
            let changes: Vec<_> = groups.iter().flatten().flatten().cloned().collect();
            let answer = match is_check {
                _ if changes.is_empty() => break,
                true => self.caller.check_security_changes(&changes).await,
                false => self.caller.alter_security(&changes).await,
            };
            let mut outcomes = answer
                .unwrap_or_else(|error| vec![Err(error); changes.len()])
                .into_iter();
            for group in &mut groups {
                let own = outcomes.by_ref().take(group.as_ref().map_or(0, Vec::len));
                if let Some(error) = own.filter_map(Result::err).reduce(|first, _| first) {
                    *group = Err(error);
                }
            }
        }
        groups.into_iter().map(|group| group.map(drop)).collect()
    }

    /// Looks up a partition by the number that the client sent.
    ///
    /// # Errors
    /// Those of [`Topics::find_partition`](quorate_gateway::Topics::find_partition).
    pub(crate) async fn find_partition(
        &self,
        operation: Operation,
        topic: TopicKey<'_>,
        signed: i32,
    ) -> Result<PartitionMetadata, RequestError> {
        let number = PartitionId::from_signed(signed).map_err(|error| {
            RequestError::new(ErrorCode::UnknownTopicOrPartition, error.to_string())
        })?;
        self.caller
            .topics()
            .to(operation)
            .find_partition(topic, number)
            .await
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
