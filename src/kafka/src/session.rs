//! The state that the requests of one connection share.

pub(crate) mod fetches;
pub(crate) mod layout;
pub(crate) mod members;
pub(crate) mod shares;
pub(crate) mod software;
mod workers;

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorate_auth::{Login, Operation, ScramMechanism, SecurityChange, Tenant};
use quorate_gateway::{
    Caller, ChangeMode, Clients, Gateway, Logins, PartitionMetadata, PartitionSet, ScramLogin,
    TopicKey, client_span,
};
use quorate_metadata::{Broker, BrokerState, MetadataImage};
use quorate_net::{LogLimit, OpenConnection, Peer, SharedLimit};
use quorate_replication::ClientConnection;
use quorate_types::{Endpoint, ErrorCode, NodeId, PartitionId, RequestError};
use tracing::Span;

use crate::all_topics::AllTopicsCache;
use crate::batch_order::BatchOrder;
use crate::conversion::Conversions;
use crate::redirects::RedirectHistory;
use crate::refresh::RefreshPrompt;
use crate::session::fetches::{FetchState, SessionIds};
use crate::session::layout::LayoutTracker;
use crate::session::members::Members;
use crate::session::shares::ShareSessions;
use crate::session::software::ClientSoftware;

/// A setting of this node as `DescribeConfigs` reports it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BrokerSetting {
    /// The setting's name in Kafka.
    pub name: &'static str,
    /// The effective value.
    pub value: String,
    /// Whether the value was set explicitly.
    pub is_set: bool,
    /// The setting's description, including its name in Quorate.
    pub help: &'static str,
}

/// The state that all connections share.
pub(crate) struct Shared {
    pub(crate) auto_create_topics: bool,
    pub(crate) broker_settings: Vec<BrokerSetting>,
    pub(crate) all_topics: AllTopicsCache,
    pub(crate) conversions: Conversions,
    pub(crate) layout: LayoutTracker,
    pub(crate) fetch_session_ids: SessionIds,
    pub(crate) log_limit: LogLimit,
    pub(crate) members: Mutex<Members>,
    /// The memory for `members`.
    pub(crate) member_memory: SharedLimit,
    pub(crate) share_sessions: Mutex<ShareSessions>,
}

/// The SASL message that a connection expects next.
pub(crate) enum SaslState {
    /// No authentication is in progress.
    Idle,
    Plain,
    Bearer,
    ScramFirst(ScramMechanism),
    ScramFinal(Box<ScramLogin>),
    /// Authentication has failed.
    Failed,
}

/// The interval at which a connection in use is reported again to the gateway, which lists the recently seen clients.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Client IDs are truncated to this many characters.
const MAX_CLIENT_ID: usize = 255;

/// A client's connection.
pub(crate) struct Session {
    pub(crate) shared: Arc<Shared>,
    /// The client's identity. Its requests are never forwarded, because Kafka clients find leaders and coordinators
    /// themselves.
    pub(crate) caller: Caller,
    /// Names `caller` in the log.
    pub(crate) span: Span,
    /// The name of the listener that the client connected to, or [`CLIENT_PORT`].
    pub(crate) listener: Arc<str>,
    pub(crate) peer: Peer,
    /// The account, usually the client's principal, to which the connection and its requests are charged. `None` while
    /// the limits for unauthenticated clients apply.
    pub(crate) tenant: Option<Tenant>,
    pub(crate) logins: Logins,
    pub(crate) sasl: SaslState,
    /// Whether the messages of the current SASL exchange have no headers (SaslHandshake version 0).
    pub(crate) has_bare_sasl: bool,
    /// The time at which this caller was last reported to the gateway as a recently seen client.
    pub(crate) last_reported: Option<Instant>,
    /// Whether the connection has carried a request other than ApiVersions and SASL. Until then, it may be the client's
    /// only connection.
    pub(crate) has_served_request: bool,
    /// The ApiVersions and SASL requests so far.
    pub(crate) login_requests: u8,
    /// Makes the client refresh its metadata after a broker has become unreachable. Present only if the client is based
    /// on librdkafka.
    pub(crate) refresh: Option<RefreshPrompt>,
    /// The batches of idempotent producers that are not acknowledged yet.
    pub(crate) batch_order: Arc<BatchOrder>,
    /// Tells which of a transactional client's connections is the newest, so that a delayed request on an older
    /// connection is kept out of the next transaction (TX-13).
    pub(crate) connection: ClientConnection,
    /// The partitions that the client is fetching, and its fetch session.
    pub(crate) fetches: FetchState,
    /// The partitions of `fetches` that are read on this node.
    pub(crate) fetch_set: PartitionSet,
    /// The partitions that a client with a rack was recently told to read from another node.
    pub(crate) redirects: RedirectHistory,
    pub(crate) software: ClientSoftware,
    /// The name and version from ApiVersions, for the list of clients.
    pub(crate) software_name: String,
    /// When the last request was started, or answered if that happens before the next one is read.
    pub(crate) last_request_at: Instant,
    /// The connection's slot in the connection quota.
    pub(crate) open: OpenConnection,
}

/// The listener name for the client port, which Kafka clients share with gRPC clients and browsers.
pub(crate) const CLIENT_PORT: &str = "";

/// Returns a broker's address for the clients of a listener.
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

    /// Updates the caller with the client ID from a request header.
    pub(crate) fn set_client_id(&mut self, client_id: &str) {
        let end = client_id
            .char_indices()
            .nth(MAX_CLIENT_ID)
            .map_or(client_id.len(), |(index, _)| index);
        if *self.caller.login().client_id != client_id[..end] {
            let login = Login {
                client_id: client_id[..end].into(),
                ..self.caller.login().clone()
            };
            self.set_login(login);
        }
    }

    pub(crate) fn set_login(&mut self, login: Login) {
        self.caller = self.gateway().caller(login);
        self.span = client_span(&self.caller, "kafka", None);
    }

    /// Lifts the limits for unauthenticated clients, if the caller has any permission and is within its connection
    /// quota.
    pub(crate) fn claim_connection(&mut self) {
        self.tenant = self
            .caller
            .on_connection(&self.peer)
            .claim()
            .unwrap_or_default();
    }

    /// Counts a request for the client. Its login must have been checked.
    pub(crate) fn count_request(&mut self) {
        if !self.caller.usage.is_tracked() {
            let clients = Clients::new(self.caller.gateway());
            let login = self.caller.login();
            self.caller.usage = clients.track(&self.peer, login, "kafka", &self.software_name);
        }
        self.caller.usage.count_requests(1);
    }

    /// Checks that the connection may send requests other than those for authentication.
    pub(crate) async fn admit(&mut self) -> Result<(), RequestError> {
        if !matches!(self.sasl, SaslState::Idle) {
            return Err(RequestError::new(
                ErrorCode::IllegalSaslState,
                "authentication has failed or is not complete",
            ));
        }

        self.caller.check_login().await?;
        self.count_request();
        if self.tenant.is_none()
            || self
                .last_reported
                .is_none_or(|at| at.elapsed() > REPORT_INTERVAL)
        {
            self.tenant = self.caller.on_connection(&self.peer).arrive()?;
            self.last_reported = Some(Instant::now());
        }
        Ok(())
    }

    /// Applies or only validates groups of changes, and returns the outcome of each group. The changes are validated
    /// first, and a group is skipped entirely if any of its changes is invalid.
    pub(crate) async fn alter_security(
        &self,
        mut groups: Vec<Result<Vec<SecurityChange>, RequestError>>,
        mode: ChangeMode,
    ) -> Vec<Result<(), RequestError>> {
        // The first pass only validates. The second pass applies the groups that passed, if `mode` says so.
        for pass in [ChangeMode::ValidateOnly, mode] {
            let changes: Vec<_> = groups.iter().flatten().flatten().cloned().collect();
            let result = match pass {
                _ if changes.is_empty() => break,
                ChangeMode::ValidateOnly => self.caller.check_security_changes(&changes).await,
                ChangeMode::Apply => self.caller.alter_security(&changes).await,
            };

            let mut outcomes = result
                .unwrap_or_else(|error| vec![Err(error); changes.len()])
                .into_iter();
            for group in &mut groups {
                let group_outcomes = outcomes.by_ref().take(group.as_ref().map_or(0, Vec::len));
                // Unlike `find`, `reduce` consumes all outcomes of this group, so the next group starts at its own.
                if let Some(error) = group_outcomes
                    .filter_map(Result::err)
                    .reduce(|first, _| first)
                {
                    *group = Err(error);
                }
            }
        }
        groups.into_iter().map(|group| group.map(drop)).collect()
    }

    /// Looks up a partition by the index in a request.
    ///
    /// # Errors
    /// Those of [`Topics::find_partition`](quorate_gateway::Topics::find_partition).
    pub(crate) async fn find_partition(
        &self,
        operation: Operation,
        topic: TopicKey<'_>,
        index: i32,
    ) -> Result<PartitionMetadata, RequestError> {
        let partition = PartitionId::from_signed(index).map_err(|error| {
            RequestError::new(ErrorCode::UnknownTopicOrPartition, error.to_string())
        })?;
        self.caller
            .topics()
            .for_operation(operation)
            .find_partition(topic, partition)
            .await
    }

    /// Returns a broker's address for this connection's listener, or `None` if the broker does not have that listener.
    pub(crate) fn address<'a>(
        &self,
        image: &'a MetadataImage,
        node: NodeId,
    ) -> Option<&'a Endpoint> {
        address_of(image.broker(node)?, &self.listener)
    }

    /// Like [`Self::address`], but returns `None` for a fenced broker.
    pub(crate) fn active_address<'a>(
        &self,
        image: &'a MetadataImage,
        node: NodeId,
    ) -> Option<&'a Endpoint> {
        let broker = image.broker(node)?;
        if broker.state == BrokerState::Fenced {
            return None;
        }
        address_of(broker, &self.listener)
    }
}

/// Converts a node ID to the broker ID in a response, where -1 means none.
pub(crate) fn node_number(node: Option<NodeId>) -> i32 {
    node.and_then(|id| i32::try_from(id.get()).ok())
        .unwrap_or(-1)
}
