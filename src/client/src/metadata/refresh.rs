//! Fetches the cluster's metadata, and watches for new leaders while any request is waiting for one.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use quorate_macros::boxed;
use quorate_net::{ExpectedCluster, MESSAGE_BYTES};
use quorate_proto::v1;
use quorate_proto::v1::cluster_client::ClusterClient;
use quorate_types::{Endpoint, ErrorCode, NodeId, PartitionId};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::client::{Client, node_error};
use crate::error::ClientError;
use crate::failed_attempts::FailedAttempts;
use crate::metadata::Metadata;

/// How long one node may take to respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(750);
/// If no node has responded for this long, the request is also sent to the next one.
const ASK_NEXT_AFTER: Duration = Duration::from_millis(200);
/// How long a node holds a request for newer leaders if there are none.
const ELECTION_WAIT: Duration = Duration::from_secs(1);
/// A refresh reuses the result of another one that ended at most this long before it started.
const REFRESH_SHARED_FOR: Duration = Duration::from_millis(10);
/// The bounds of the backoff between two requests for newer leaders. It grows while nodes respond immediately without
/// any change.
const MIN_BACKOFF: Duration = Duration::from_millis(10);
const MAX_BACKOFF: Duration = Duration::from_millis(250);
/// If a leader or coordinator has not responded for this long, the client asks other nodes whether it has been replaced.
pub(crate) const SUSPECT_AFTER: Duration = Duration::from_millis(300);

impl Client {
    /// Fetches the metadata again, to learn the current leaders. Concurrent calls share one result, so
    /// that thousands of partitions do not wait for each other.
    ///
    /// # Errors
    /// [`ClientError::Unreachable`] or [`ClientError::Connection`] if no node answers.
    #[boxed]
    pub async fn refresh(&self) -> Result<Arc<Metadata>, ClientError> {
        let start = Instant::now();
        let mut last_refresh = self.metadata_cache().last_refresh.lock().await;
        let result = match &*last_refresh {
            Some((end, result)) if start < *end + REFRESH_SHARED_FOR => result.clone(),
            _ => {
                let result = self.fetch_metadata(None).await;
                *last_refresh = Some((Instant::now(), result.clone()));
                result
            }
        };
        result.map(|()| self.metadata())
    }

    /// Waits until the partition has a leader with a higher leader epoch than `epoch`.
    pub(crate) async fn wait_for_new_leader(
        &self,
        topic: &str,
        partition: PartitionId,
        epoch: i32,
    ) {
        self.wait_for_metadata(|metadata| {
            let leader = metadata.leader(topic, partition);
            leader.is_some_and(|(_, leader_epoch)| leader_epoch > epoch)
        })
        .await;
    }

    /// Waits until any leader or coordinator has changed since the metadata with this [`Metadata::epochs_hash`].
    pub(crate) async fn wait_for_leadership_change(&self, epochs_hash: u64) {
        self.wait_for_metadata(|metadata| metadata.epochs_hash != epochs_hash)
            .await;
    }

    async fn wait_for_metadata(&self, condition: impl Fn(&Metadata) -> bool) {
        let mut receiver = self.metadata_cache().newest.subscribe();
        self.start_leader_watcher();
        // This cannot fail, because the sender lives as long as this client.
        let _metadata = receiver.wait_for(|metadata| condition(metadata)).await;
    }

    /// Starts the task that polls for new leaders, unless it is already running.
    fn start_leader_watcher(&self) {
        let mut watcher = self.metadata_cache().leader_watcher.lock();
        if watcher.as_ref().is_none_or(JoinHandle::is_finished) {
            let client = self.clone();
            *watcher = Some(tokio::spawn(async move {
                let mut backoff = MIN_BACKOFF;
                while client.keep_watching() {
                    let start = Instant::now();
                    let metadata = client.metadata();
                    // The error can be ignored, because the waiting requests report their own reasons.
                    let _failed = client
                        .fetch_metadata(Some(metadata.leaders_version()))
                        .await;

                    let has_changed = client.metadata().epochs_hash != metadata.epochs_hash;
                    if has_changed || start.elapsed() >= ELECTION_WAIT {
                        backoff = MIN_BACKOFF;
                    }
                    sleep(backoff).await;
                    backoff = (backoff * 2).min(MAX_BACKOFF);
                }
            }));
        }
    }

    /// Whether any request is still waiting for a new leader. If none is, this unregisters the watcher task, so that the
    /// next request to wait starts a new one.
    fn keep_watching(&self) -> bool {
        let cache = self.metadata_cache();
        let mut watcher = cache.leader_watcher.lock();
        let has_waiters = cache.newest.receiver_count() > 0;
        if !has_waiters {
            *watcher = None;
        }
        has_waiters
    }

    /// Requests the metadata from one node after another, without waiting long for an unresponsive one. With `newer_than`,
    /// it asks two nodes at once. The future is boxed so that it is not compiled again into every caller.
    fn fetch_metadata(
        &self,
        newer_than: Option<v1::LeadersVersion>,
    ) -> BoxFuture<'_, Result<(), ClientError>> {
        Box::pin(async move {
            self.choose_cluster().await?;

            let mut nodes = self.nodes().into_iter();
            let ask = |node| self.ask_node(node, newer_than);
            let concurrency = if newer_than.is_some() { 2 } else { 1 };
            let mut requests: FuturesUnordered<_> =
                nodes.by_ref().take(concurrency).map(ask).collect();

            let mut failures = FailedAttempts::default();
            while !requests.is_empty() {
                match timeout(ASK_NEXT_AFTER, requests.next()).await {
                    Ok(Some((_, Ok(())))) => return Ok(()),
                    // Every node would refuse too, and each attempt would count as another failed login.
                    Ok(Some((_, Err(error))))
                        if error.code().is_some_and(ErrorCode::is_access_refused) =>
                    {
                        return Err(error);
                    }
                    Ok(Some((node, Err(error)))) => failures.add(&node, error),
                    Ok(None) | Err(_) => {}
                }
                requests.extend(nodes.next().map(ask));
            }
            Err(failures.into_error())
        })
    }

    /// Asks one node for the metadata, and keeps it if it is newer.
    async fn ask_node(
        &self,
        node: Endpoint,
        newer_than: Option<v1::LeadersVersion>,
    ) -> (Endpoint, Result<(), ClientError>) {
        let result = self.try_describe(&node, newer_than).await;
        if result.is_err() {
            self.note_no_response(&node);
        }
        (node, result)
    }

    async fn try_describe(
        &self,
        node: &Endpoint,
        newer_than: Option<v1::LeadersVersion>,
    ) -> Result<(), ClientError> {
        let request = v1::DescribeClusterRequest {
            topics: self
                .metadata_cache()
                .topics
                .lock()
                .iter()
                .cloned()
                .collect(),
            newer_than,
            ..v1::DescribeClusterRequest::default()
        };

        let wait = if newer_than.is_some() {
            ELECTION_WAIT
        } else {
            Duration::ZERO
        };
        let mut client =
            ClusterClient::new(self.channel(node)?).max_decoding_message_size(MESSAGE_BYTES);
        let response = timeout(wait + RESPONSE_TIMEOUT, client.describe(request))
            .await
            .map_err(|_| ClientError::Connection(format!("{node}: no response in time")))?
            .map_err(|status| node_error(node, status))?
            .into_inner();

        // The request may have been sent before a concurrent one bound the client to a cluster.
        if let Some(cluster) = self.bound_cluster().id()
            && !response.cluster_id.is_empty()
            && response.cluster_id != cluster.to_string()
        {
            let message = format!("{node}: it does not belong to cluster {cluster}");
            return Err(ClientError::Unreachable(message));
        }

        let responder = NodeId::new(response.node_id);
        let mut metadata = Metadata::from_proto(response);

        if let Some(advertised) = metadata.brokers.get(&responder) {
            self.note_node_identified(advertised, node);
        }

        self.metadata_cache().newest.send_modify(|newest| {
            metadata.keep_newer(newest);
            *newest = Arc::new(metadata);
        });
        Ok(())
    }
}
