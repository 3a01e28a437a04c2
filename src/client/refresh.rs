//! Fetches the cluster's metadata, and follows the leaders while something waits for a new one.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use quorate_macros::boxed;
use quorate_net::MESSAGE_BYTES;
use quorate_proto::v1;
use quorate_proto::v1::cluster_client::ClusterClient;
use quorate_types::{Endpoint, ErrorCode, NodeId, PartitionId};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::client::{Client, node_error};
use crate::error::ClientError;
use crate::failed_tries::FailedTries;
use crate::metadata::Metadata;

/// How long one node may take to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(750);
/// If no node has answered for this long, another one is asked, too.
const ASK_NEXT_AFTER: Duration = Duration::from_millis(200);
/// A node that is asked for newer leaders waits for them for this long.
const ELECTION_WAIT: Duration = Duration::from_secs(1);
/// A refresh shares the outcome of another one that ended up to this long before it.
const REFRESH_SHARED_FOR: Duration = Duration::from_millis(10);
/// The shortest and the longest pause between two requests for newer leaders. The pause grows while
/// nodes answer or refuse at once without news.
const FOLLOW_PAUSE: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(250));
/// A node that has not answered a request for this long may be gone: the client asks others whether it
/// was replaced.
pub(crate) const PATIENCE: Duration = Duration::from_millis(300);

impl Client {
    /// Fetches the metadata again, to learn the present leaders. Concurrent calls share one outcome, so
    /// that thousands of partitions do not wait for each other.
    ///
    /// # Errors
    /// [`ClientError::Unreachable`] or [`ClientError::Connection`] if no node answers.
    #[boxed]
    pub async fn refresh(&self) -> Result<Arc<Metadata>, ClientError> {
        let asked = Instant::now();
        let mut last = self.metadata_cache().last_refresh.lock().await;
        let outcome = match &*last {
            Some((ended, outcome)) if asked < *ended + REFRESH_SHARED_FOR => outcome.clone(),
            _ => {
                let outcome = self.fetch_metadata(None).await;
                *last = Some((Instant::now(), outcome.clone()));
                outcome
            }
        };
        outcome.map(|()| self.metadata())
    }

    /// Returns when the metadata has a newer leader of the partition than that with `epoch`.
    pub(crate) async fn newer_leader(&self, topic: &str, partition: PartitionId, epoch: i32) {
        let leader = |known: &Metadata| known.leader(topic, partition);
        self.follow_until(|known| leader(known).is_some_and(|(_, newest)| newest > epoch))
            .await;
    }

    /// Returns when a leader or a coordinator has changed since the metadata with these
    /// [`Metadata::epochs`].
    pub(crate) async fn newer_epochs(&self, epochs: u64) {
        self.follow_until(|known| known.epochs != epochs).await;
    }

    async fn follow_until(&self, is_newer: impl Fn(&Metadata) -> bool) {
        let mut newest = self.metadata_cache().newest.subscribe();
        self.follow_leaders();
        // The sender lives as long as this client.
        let _found = newest.wait_for(|known| is_newer(known)).await;
    }

    /// Starts the task that asks for newer leaders, unless it runs.
    fn follow_leaders(&self) {
        let mut follower = self.metadata_cache().follower.lock();
        if follower.as_ref().is_none_or(JoinHandle::is_finished) {
            let client = self.clone();
            *follower = Some(tokio::spawn(async move {
                let mut pause = FOLLOW_PAUSE.0;
                while client.is_waiting() {
                    let began = Instant::now();
                    let known = client.metadata();
                    // Those who wait report why.
                    let _failed = client.fetch_metadata(Some(known.leaders())).await;
                    let is_new = client.metadata().epochs != known.epochs;
                    if is_new || began.elapsed() >= ELECTION_WAIT {
                        pause = FOLLOW_PAUSE.0;
                    }
                    sleep(pause).await;
                    pause = (pause * 2).min(FOLLOW_PAUSE.1);
                }
            }));
        }
    }

    /// Whether something waits for a new leader. If not, the next one that does starts another task.
    fn is_waiting(&self) -> bool {
        let cache = self.metadata_cache();
        let mut follower = cache.follower.lock();
        let is_waiting = cache.newest.receiver_count() > 0;
        if !is_waiting {
            *follower = None;
        }
        is_waiting
    }

    /// Asks one node after the other, without waiting long for a silent one; for newer leaders than
    /// `known`, two at once. In a box, so that it is not compiled again into every call.
    fn fetch_metadata(
        &self,
        known: Option<v1::LeadersVersion>,
    ) -> BoxFuture<'_, Result<(), ClientError>> {
        Box::pin(async move {
            let mut nodes = self.nodes().into_iter();
            let ask = |node| self.ask_node(node, known);
            let at_once = if known.is_some() { 2 } else { 1 };
            let mut asked: FuturesUnordered<_> = nodes.by_ref().take(at_once).map(ask).collect();
            let mut failures = FailedTries::default();
            while !asked.is_empty() {
                match timeout(ASK_NEXT_AFTER, asked.next()).await {
                    Ok(Some((_, Ok(())))) => return Ok(()),
                    // Every node would say the same, and count a wrong password once more.
                    Ok(Some((_, Err(error))))
                        if error.code().is_some_and(ErrorCode::is_access_refused) =>
                    {
                        return Err(error);
                    }
                    Ok(Some((node, Err(error)))) => failures.add(&node, error),
                    Ok(None) | Err(_) => {}
                }
                asked.extend(nodes.next().map(ask));
            }
            Err(failures.into_error())
        })
    }

    /// Asks one node for the metadata, and keeps it if it is newer.
    async fn ask_node(
        &self,
        node: Endpoint,
        known: Option<v1::LeadersVersion>,
    ) -> (Endpoint, Result<(), ClientError>) {
        let outcome = self.try_describe(&node, known).await;
        if outcome.is_err() {
            self.note_no_answer(&node);
        }
        (node, outcome)
    }

    async fn try_describe(
        &self,
        node: &Endpoint,
        known: Option<v1::LeadersVersion>,
    ) -> Result<(), ClientError> {
        let request = v1::DescribeClusterRequest {
            topics: self
                .metadata_cache()
                .topics
                .lock()
                .iter()
                .cloned()
                .collect(),
            newer_than: known,
            ..v1::DescribeClusterRequest::default()
        };
        let wait = if known.is_some() {
            ELECTION_WAIT
        } else {
            Duration::ZERO
        };
        let mut client =
            ClusterClient::new(self.channel(node)?).max_decoding_message_size(MESSAGE_BYTES);
        let answered = timeout(wait + ANSWER_TIMEOUT, client.describe(request)).await;
        let late = |_| ClientError::Connection(format!("{node}: no response in time"));
        let response = answered.map_err(late)?;
        let answer = response
            .map_err(|status| node_error(node, status))?
            .into_inner();
        let answering_node = NodeId::new(answer.node_id);
        let mut metadata = Metadata::from_proto(answer);
        if let Some(advertised) = metadata.brokers.get(&answering_node) {
            self.note_described(advertised, node);
        }
        self.metadata_cache().newest.send_modify(|newest| {
            metadata.keep_newer(newest);
            *newest = Arc::new(metadata);
        });
        Ok(())
    }
}
