//! A client of one cluster. Its clones share the connections to nodes and the metadata cache. A
//! [`RetryBudget`] limits how long a call is retried.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::try_join_all;
use parking_lot::Mutex;
use quorate_macros::boxed;
use quorate_net::{Connector, Transport};
use quorate_types::{Endpoint, ErrorCode, Isolation, PartitionId, ProducerEpoch, ProducerId};
use quorate_wire::{ErrorInfo, NO_FORWARD, was_not_sent};
use tokio::time::{Instant, sleep};
use tonic::{Request, Status};

use crate::address_fallback::{AddressFallback, Route};
use crate::cluster_id::BoundCluster;
use crate::credentials::{Channel, Credentials};
use crate::error::ClientError;
use crate::foreign_server;
use crate::metadata::cache::MetadataCache;
use crate::metadata::{Metadata, TopicInfo};
use crate::waiting::{WaitReason, WaitReasons};

/// A topic counts as missing once nodes have reported it as unknown for this long.
const UNKNOWN_AFTER: Duration = Duration::from_secs(1);
/// Retries stop if no node has been reachable for this long. The delay allows for nodes that are still starting.
const UNREACHABLE_LIMIT: Duration = Duration::from_secs(2);

/// Timeouts of a [`Client`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClientOptions {
    /// How long connecting to a node may take before the next one is tried (default 500 ms).
    pub connect_timeout: Duration,
    /// How long calls about topics, groups and the cluster are retried (default 15 s).
    pub call_timeout: Duration,
}

impl Default for ClientOptions {
    fn default() -> Self {
        Self {
            connect_timeout: Duration::from_millis(500),
            call_timeout: Duration::from_secs(15),
        }
    }
}

struct ClientInner {
    bootstrap: Vec<Endpoint>,
    options: ClientOptions,
    credentials: Credentials,
    cluster: Arc<BoundCluster>,
    connector: Connector,
    metadata_cache: MetadataCache,
    rotation: AtomicUsize,
    fallback: Mutex<AddressFallback>,
    wait_reasons: Arc<WaitReasons>,
    idle_append_ids: Mutex<Vec<(ProducerId, ProducerEpoch)>>,
}

/// A client of one cluster. Clones are cheap and share connections and metadata.
///
/// A client stays with the cluster that it reaches first. If its addresses later lead to another cluster, including a
/// recovery of the first one, calls fail with [`ClientError::Unreachable`].
#[derive(Clone)]
pub struct Client {
    inner: Arc<ClientInner>,
    isolation: Isolation,
}

/// Builds a request for a partition's leader or a group's coordinator. On the direct route it is marked as not to be
/// forwarded, so that the client finds out when the leader has changed.
pub(crate) fn request_for_leader<T>(message: T, route: &Route) -> Request<T> {
    let mut request = Request::new(message);
    if route.is_direct() {
        let is_set = tonic::metadata::MetadataValue::from_static("1");
        request.metadata_mut().insert(NO_FORWARD, is_set);
    }
    request
}

/// Converts the status of a failed call to `node`. If there was no response, the error names the node and the root cause.
pub(crate) fn node_error(node: &Endpoint, status: Status) -> ClientError {
    let mut cause: &dyn std::error::Error = &status;
    while let Some(source) = cause.source() {
        cause = source;
    }

    let is_unsent = was_not_sent(&status);
    let reason = if cause.is::<Status>() {
        status.message().to_owned()
    } else {
        cause.to_string()
    };
    let message = format!("{node}: {reason}");

    match ClientError::from(status) {
        ClientError::Connection(_) if is_unsent => ClientError::Unreachable(message),
        ClientError::Connection(_) => ClientError::Connection(message),
        error => error,
    }
}

/// When to stop retrying a call: at its deadline, or earlier if no node can be reached.
pub(crate) struct RetryBudget {
    deadline: Instant,
    /// How long retries continue while no node can be reached.
    unreachable_limit: Duration,
    /// The start of the current period in which no node could be reached.
    unreachable_since: Option<Instant>,
    /// Whether [`Client::detect_foreign_server`] has already probed the bootstrap addresses for this call.
    servers_checked: bool,
}

impl RetryBudget {
    pub(crate) fn new(timeout: Duration) -> Self {
        Self {
            deadline: Instant::now() + timeout,
            unreachable_limit: UNREACHABLE_LIMIT,
            unreachable_since: None,
            servers_checked: false,
        }
    }

    pub(crate) fn on_response(&mut self) {
        self.unreachable_since = None;
    }

    /// A budget that lasts for the whole `timeout` even if no node can be reached. Group members use it to survive outages.
    pub(crate) fn despite_outages(timeout: Duration) -> Self {
        Self {
            unreachable_limit: timeout,
            ..Self::new(timeout)
        }
    }

    /// Records an attempt that ended with `error`, and returns whether to give up.
    pub(crate) fn give_up_after_error(&mut self, error: &ClientError) -> bool {
        self.give_up_after_attempt(!matches!(error, ClientError::Unreachable(_)))
    }

    /// Records an attempt, and returns whether to give up. `reached` says whether a node responded.
    pub(crate) fn give_up_after_attempt(&mut self, reached: bool) -> bool {
        let now = Instant::now();
        if reached {
            self.on_response();
            return now >= self.deadline;
        }

        let since = *self.unreachable_since.get_or_insert(now);
        now >= self.deadline.min(since + self.unreachable_limit)
    }
}

impl Client {
    /// Creates a client that finds the cluster through the `bootstrap` addresses. It connects at the
    /// first call, with [`Credentials::from_environment`].
    ///
    /// # Errors
    /// [`ClientError::Invalid`] if `bootstrap` is empty, or if the directory in `QUORATE_TLS_DIR` cannot be used.
    pub fn new(bootstrap: Vec<Endpoint>, options: ClientOptions) -> Result<Self, ClientError> {
        Self::with_credentials(bootstrap, options, Credentials::from_environment()?)
    }

    /// Like [`Self::new`], but with explicit credentials.
    ///
    /// # Errors
    /// [`ClientError::Invalid`] if `bootstrap` is empty.
    pub fn with_credentials(
        bootstrap: Vec<Endpoint>,
        options: ClientOptions,
        credentials: Credentials,
    ) -> Result<Self, ClientError> {
        if bootstrap.is_empty() {
            return Err(ClientError::Invalid(
                "at least one bootstrap address is required".into(),
            ));
        }

        let cluster = Arc::new(BoundCluster::new(credentials.cluster()));
        let connector = Connector::new(credentials.transport.clone(), options.connect_timeout);
        Ok(Self {
            isolation: Isolation::Committed,
            inner: Arc::new(ClientInner {
                bootstrap,
                options,
                connector: connector.expecting(cluster.clone()),
                cluster,
                credentials,
                metadata_cache: MetadataCache::default(),
                rotation: AtomicUsize::new(0),
                fallback: Mutex::default(),
                wait_reasons: Arc::default(),
                idle_append_ids: Mutex::default(),
            }),
        })
    }

    /// Returns a clone whose consumers, group members and offset lookups use this isolation level. By default they see
    /// only committed transactions, and read only up to the start of the oldest open transaction.
    pub fn with_isolation(&self, isolation: Isolation) -> Self {
        Self {
            isolation,
            ..self.clone()
        }
    }

    /// The isolation level in its protobuf encoding.
    pub(crate) fn isolation(&self) -> i32 {
        quorate_wire::isolation_to_proto(self.isolation)
    }

    pub(crate) fn bootstrap(&self) -> &[Endpoint] {
        &self.inner.bootstrap
    }

    /// See [`BoundCluster::choose`].
    #[boxed]
    pub(crate) async fn choose_cluster(&self) -> Result<(), ClientError> {
        let limit = self.options().connect_timeout;
        self.bound_cluster()
            .choose(self.bootstrap(), self.transport(), limit)
            .await
    }

    pub(crate) fn bound_cluster(&self) -> &BoundCluster {
        &self.inner.cluster
    }

    pub(crate) fn transport(&self) -> &Transport {
        &self.inner.credentials.transport
    }

    pub(crate) fn options(&self) -> &ClientOptions {
        &self.inner.options
    }

    /// Why a call, consumer or producer of this client is waiting longer than usual. The reason is either the latest
    /// failure that is being retried, or that a group member has no partitions. `None` if nothing is delayed.
    pub fn wait_reason(&self) -> Option<String> {
        self.inner
            .wait_reasons
            .latest()
            .map(|reason| self.explain(reason))
    }

    /// Prefixes a failure message with the cluster's description of the current outage, if there is one.
    pub(crate) fn explain(&self, message: String) -> String {
        match &self.metadata().outage {
            Some(outage) if !message.contains(outage) => format!("{outage} ({message})"),
            _ => message,
        }
    }

    /// Applies [`Self::explain`] to the error of a call whose retries are exhausted.
    pub(crate) fn explain_error(&self, error: ClientError) -> ClientError {
        match error {
            ClientError::Refused(info) => ClientError::Refused(ErrorInfo {
                message: self.explain(info.message),
                ..info
            }),
            ClientError::Connection(message) => ClientError::Connection(self.explain(message)),
            other => other,
        }
    }

    pub(crate) fn new_wait_reason(&self) -> WaitReason {
        self.inner.wait_reasons.new_reason()
    }

    /// Probes the bootstrap addresses, at most once per call, to detect servers that are not Quorate nodes.
    ///
    /// # Errors
    /// [`ClientError::NotQuorate`] if none is a Quorate node. Retrying cannot help then.
    pub(crate) async fn detect_foreign_server(
        &self,
        budget: &mut RetryBudget,
        error: &ClientError,
    ) -> Result<(), ClientError> {
        let has_connected = matches!(error, ClientError::Connection(_));
        if !has_connected || budget.servers_checked {
            return Ok(());
        }
        budget.servers_checked = true;

        // The check ends as soon as one address turns out to be a Quorate node or refuses connections, so that it does
        // not wait for a frozen server.
        let probes = self.inner.bootstrap.iter().map(|address| async move {
            let kind = foreign_server::identify(address).await;
            kind.ok_or(()).map(|kind| (address, kind))
        });
        match try_join_all(probes).await.as_deref() {
            Ok([(address, kind), ..]) => Err(ClientError::NotQuorate {
                at: (*address).clone(),
                what: kind,
            }),
            _ => Ok(()),
        }
    }

    /// The producer IDs that no conditional append is using, each with its next unused epoch.
    pub(crate) fn idle_append_ids(&self) -> &Mutex<Vec<(ProducerId, ProducerEpoch)>> {
        &self.inner.idle_append_ids
    }

    pub(crate) fn metadata_cache(&self) -> &MetadataCache {
        &self.inner.metadata_cache
    }

    /// The metadata as of the last refresh.
    pub fn metadata(&self) -> Arc<Metadata> {
        self.metadata_cache().newest.borrow().clone()
    }

    /// The connection to a node. It is opened by the first call, and opened again after it breaks or
    /// another process has responded.
    pub(crate) fn channel(&self, node: &Endpoint) -> Result<Channel, ClientError> {
        let credentials = &self.inner.credentials;
        let id = self.metadata().node_at(node);
        match self.inner.connector.channel(credentials.address(node), id) {
            Ok(channel) => Ok(Channel::new(channel, credentials.clone())),
            Err(error) => Err(ClientError::Invalid(format!("{node}: {error}"))),
        }
    }

    /// Opens a dedicated connection to a node with this client's credentials, for use with the generated gRPC clients in
    /// [`v1`](crate::v1).
    ///
    /// # Errors
    /// [`ClientError::Connection`] if the node does not accept it within `limit`.
    #[boxed]
    pub async fn connect(&self, node: &Endpoint, limit: Duration) -> Result<Channel, ClientError> {
        let credentials = &self.inner.credentials;
        let connector = Connector::new(credentials.transport.clone(), limit)
            .expecting(self.inner.cluster.clone());
        let id = self.metadata().node_at(node);
        match connector.connect(credentials.address(node), id).await {
            Ok(channel) => Ok(Channel::new(channel, credentials.clone())),
            Err(error) => Err(ClientError::Connection(format!("{node}: {error}"))),
        }
    }

    /// All known nodes in the order to try them. The order rotates with each call, so that an
    /// unreachable node is not always first.
    pub(crate) fn nodes(&self) -> Vec<Endpoint> {
        let metadata = self.metadata();
        let mut nodes: Vec<Endpoint> = metadata.brokers.values().cloned().collect();
        for endpoint in &self.inner.bootstrap {
            if !nodes.contains(endpoint) {
                nodes.push(endpoint.clone());
            }
        }

        let first = self.next_rotation() % nodes.len();
        nodes.rotate_left(first);

        // Fenced nodes come last, even after those that recently failed to respond. A missed response is weaker evidence,
        // because even live nodes respond slowly while the active controller is being replaced.
        let fallback = self.inner.fallback.lock();
        let now = Instant::now();
        nodes.sort_by_key(|node| {
            (
                metadata.fenced.contains(node),
                fallback.should_avoid(node, now),
            )
        });
        nodes
    }

    /// A counter that increases with each call, to spread calls over nodes.
    fn next_rotation(&self) -> usize {
        self.inner.rotation.fetch_add(1, Ordering::Relaxed)
    }

    /// How to reach a leader: directly, or through a bootstrap address if its advertised address
    /// cannot be reached from here.
    pub(crate) fn route_to(&self, leader: &Endpoint) -> Route {
        let mut fallback = self.inner.fallback.lock();
        let bootstrap = &self.inner.bootstrap;
        fallback.route_to(leader, bootstrap, || self.next_rotation(), Instant::now())
    }

    /// Remembers whether a route reached a node.
    pub(crate) fn record_outcome<T>(&self, route: &Route, result: &Result<T, ClientError>) {
        let mut fallback = self.inner.fallback.lock();
        match result {
            Err(ClientError::Connection(_) | ClientError::Unreachable(_)) => {
                fallback.on_failure(route, Instant::now())
            }
            _ => fallback.on_success(route),
        }
    }

    /// Records that `address` did not respond.
    pub(crate) fn note_no_response(&self, address: &Endpoint) {
        let now = Instant::now();
        self.inner.fallback.lock().on_no_response(address, now);
    }

    /// Records that the node that advertises `advertised` has responded at `address`.
    pub(crate) fn note_node_identified(&self, advertised: &Endpoint, address: &Endpoint) {
        self.inner
            .fallback
            .lock()
            .on_node_identified(advertised, address);
    }

    /// Returns a topic's partitions, from the metadata cache if possible. A lagging node may not know a new topic yet, so
    /// a topic counts as missing only after nodes have reported it as unknown for a second.
    ///
    /// # Errors
    /// [`ClientError::Refused`] if there is no such topic, [`ClientError::Unreachable`] or
    /// [`ClientError::Connection`] if no node answers.
    pub async fn topic(&self, name: &str) -> Result<TopicInfo, ClientError> {
        if let Some(topic) = self.metadata().topics.get(name) {
            return Ok(topic.clone());
        }

        self.metadata_cache().topics.lock().insert(name.to_owned());
        let mut budget = RetryBudget::new(self.inner.options.call_timeout);
        let mut unknown_since = None;
        let mut wait_reason = self.new_wait_reason();
        loop {
            match self.refresh().await {
                Ok(metadata) => {
                    if let Some(topic) = metadata.topics.get(name) {
                        return Ok(topic.clone());
                    }

                    if let Some(reason) = metadata.refused_topics.get(name) {
                        self.metadata_cache().topics.lock().remove(name);
                        return Err(ClientError::Refused(ErrorInfo::new(
                            ErrorCode::TopicAuthorizationFailed,
                            reason,
                        )));
                    }

                    let since = *unknown_since.get_or_insert_with(Instant::now);
                    if since.elapsed() >= UNKNOWN_AFTER {
                        let code = ErrorCode::UnknownTopicOrPartition;
                        let message = format!("there is no topic {name}");
                        return Err(ClientError::Refused(ErrorInfo::new(code, message)));
                    }
                }
                Err(error) => {
                    self.detect_foreign_server(&mut budget, &error).await?;
                    if !error.is_retriable() || budget.give_up_after_error(&error) {
                        return Err(error);
                    }
                    wait_reason.set(error);
                }
            }

            sleep(Duration::from_millis(50)).await;
        }
    }

    /// Like [`Self::topic`], but fails with [`ClientError::Invalid`] if the topic does not have this partition.
    pub(crate) async fn topic_with_partition(
        &self,
        name: &str,
        partition: PartitionId,
    ) -> Result<TopicInfo, ClientError> {
        let mut topic = self.topic(name).await?;
        if partition.get() >= topic.partition_count() {
            // The partition may have been added since the last refresh.
            self.refresh().await?;
            topic = self.topic(name).await?;
        }

        let count = topic.partition_count();
        if partition.get() >= count {
            return Err(ClientError::Invalid(partition.missing_message(name, count)));
        }
        Ok(topic)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fenced_node_is_asked_after_nodes_that_answered_late() {
        let nodes = [1, 2, 3].map(|port| Endpoint {
            host: "127.0.0.1".to_owned(),
            port,
        });
        let client = Client::new(nodes.to_vec(), ClientOptions::default()).unwrap();
        let mut metadata = Metadata::default();
        metadata.fenced = vec![nodes[0].clone()];
        client
            .metadata_cache()
            .newest
            .send_replace(Arc::new(metadata));
        nodes.iter().for_each(|node| client.note_no_response(node));
        for _each_rotation in &nodes {
            assert_eq!(client.nodes().last(), nodes.first());
        }
    }

    #[test]
    fn the_error_of_a_retried_call_begins_with_the_outage() {
        let host = "127.0.0.1".to_owned();
        let client =
            Client::new(vec![Endpoint { host, port: 1 }], ClientOptions::default()).unwrap();
        let outage = "2 of 3 nodes are down";
        let mut metadata = Metadata::default();
        metadata.outage = Some(outage.to_owned());
        client
            .metadata_cache()
            .newest
            .send_replace(Arc::new(metadata));
        let undecided = ErrorInfo::new(ErrorCode::RequestTimedOut, "undecided".to_owned());
        let refused = client.explain_error(ClientError::Refused(undecided));
        assert_eq!(refused.code(), Some(ErrorCode::RequestTimedOut));
        let silent = client.explain_error(ClientError::Connection("a:1: no answer".to_owned()));
        for error in [refused, silent] {
            let message = error.to_string();
            assert!(message.contains(&format!("{outage} (")), "{message}");
        }
    }
}
