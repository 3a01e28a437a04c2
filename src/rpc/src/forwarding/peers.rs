//! The client side of calls to other nodes, both for forwarded requests and for this node's own.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::{Stream, StreamExt};
use http::uri::PathAndQuery;
use prost::Message;
use quorate_auth::Login;
use quorate_broker::{
    FetchLimits, FetchPosition, Fetched, ListedOffset, LogDescription, OffsetPosition,
    PartitionTransaction,
};
use quorate_config::Retention;
use quorate_gateway::{Forward, ForwardError, OffsetLookup, PartitionMetadata};
use quorate_group::QueueStatus;
use quorate_insight::{HistoryPart, HistoryQuery, NodeReport, OtherNodes};
use quorate_macros::boxed_methods;
use quorate_metadata::{BrokerState, MetadataImage};
use quorate_net::{Channel, Connector, MESSAGE_BYTES};
use quorate_proto::{internal, v1};
use quorate_quorum::{QuorumDescription, QuorumHandle};
use quorate_record::Batch;
use quorate_types::{
    Endpoint, ErrorCode, GroupId, LeaderEpoch, MemberId, NodeId, Offset, RequestError, Timestamp,
    TopicPartition,
};
use quorate_wire::{FORWARDED, FORWARDED_LOGIN, isolation_to_proto, was_not_sent};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;
use tonic::client::Grpc;
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Response, Status};
use tonic_prost::ProstCodec;

use crate::convert::describe;
use crate::convert::history;
use crate::convert::open_transactions::partitions_of;
use crate::convert::queues::partition_status_from_proto;
use crate::convert::status::from_status;
use crate::messages::{self, Messages, WORKER_SESSION};

/// The methods that nodes also call on their own behalf.
pub(crate) const FETCH: &str = "/quorate.v1.Consumer/Fetch";
pub(crate) const LIST_OFFSETS: &str = "/quorate.v1.Consumer/ListOffsets";
pub(crate) const DESCRIBE_LOG: &str = "/quorate.v1.Cluster/DescribeLog";
const DESCRIBE: &str = "/quorate.v1.Cluster/Describe";
const DESCRIBE_NODE: &str = "/quorate.v1.Cluster/DescribeNode";
const LIST_TRANSACTIONS: &str = "/quorate.v1.Transactions/List";
const APPEND_DEAD_LETTERS: &str = "/quorate.internal.v1.Queues/AppendDeadLetters";
const DESCRIBE_QUEUE: &str = "/quorate.internal.v1.Queues/Describe";
const RESERVE_WORKERS: &str = "/quorate.internal.v1.Queues/ReserveWorkers";
const WAIT_FOR_RECORDS: &str = "/quorate.internal.v1.Queues/WaitForRecords";
const READ_HISTORY: &str = "/quorate.v1.Cluster/ReadHistory";

/// The error message for a request whose target node was fenced before it responded.
pub(crate) const NODE_FENCED: &str = "the node did not respond, and another node has taken over";

/// The time allowed for the network, in addition to the time that a request may wait at the other node.
pub(crate) const NETWORK_TIMEOUT: Duration = Duration::from_secs(5);

type Addresses = BTreeSet<Endpoint>;

/// Connections to the internal addresses of other nodes, for the requests of clients.
pub struct Peers {
    quorum: QuorumHandle,
    connector: Connector,
    /// Separate connections for the sessions of workers, so that they cannot use up the streams for other requests.
    session_connector: Connector,
    leader_changes: watch::Receiver<()>,
    /// The addresses of the nodes that are not fenced.
    serving: watch::Receiver<Addresses>,
    _image_watcher: AbortOnDropHandle<()>,
}

/// The error for a response that contains an out-of-range value.
fn malformed(error: impl std::fmt::Display) -> ForwardError {
    let message = format!("the other node's response is malformed: {error}");
    ForwardError::Refused(RequestError::new(ErrorCode::UnknownServerError, message))
}

pub(crate) fn milliseconds(duration: Duration) -> u32 {
    u32::try_from(duration.as_millis()).unwrap_or(u32::MAX)
}

fn saturating_u32(number: usize) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

/// Marks a request as forwarded on behalf of a client. The receiving node must not forward it again.
pub(crate) fn mark_forwarded<T>(request: &mut Request<T>, client: &Login) {
    let metadata = request.metadata_mut();
    metadata.insert(FORWARDED, MetadataValue::from_static("1"));
    metadata.insert_bin(
        FORWARDED_LOGIN,
        quorate_wire::encode_forwarded_login(client),
    );
}

/// Converts the status of a failed call to another node.
pub(crate) fn forward_error(status: &Status) -> ForwardError {
    match from_status(status) {
        Some(error) => ForwardError::Refused(error.into()),
        None => ForwardError::Unanswered {
            was_sent: !was_not_sent(status),
            why: status.message().to_owned(),
        },
    }
}

/// The addresses of the brokers that are not fenced.
fn serving(image: &MetadataImage) -> Addresses {
    let brokers = image.brokers().values();
    let unfenced = brokers.filter(|broker| broker.state != BrokerState::Fenced);
    unfenced.map(|broker| broker.internal.clone()).collect()
}

impl Peers {
    /// Creates the pool without connecting to any node. It follows the images of `quorum` to learn which nodes are
    /// fenced.
    pub fn new(quorum: QuorumHandle) -> Self {
        let mut images = quorum.images();
        let (sender, receiver) = watch::channel(Addresses::default());
        let (leaders_sender, leader_changes) = watch::channel(());
        let follow = async move {
            let mut partitions = images.borrow().partitions().clone();
            loop {
                let image = images.borrow_and_update().clone();
                if !partitions.ptr_eq(image.partitions()) {
                    partitions = image.partitions().clone();
                    leaders_sender.send_replace(());
                }

                let newest = serving(&image);
                drop(image);
                sender.send_if_modified(|addresses| {
                    let is_new = *addresses != newest;
                    *addresses = newest;
                    is_new
                });
                if images.changed().await.is_err() {
                    return;
                }
            }
        };

        Self {
            connector: quorum.new_connector(),
            session_connector: quorum.new_connector(),
            quorum,
            leader_changes,
            serving: receiver,
            _image_watcher: AbortOnDropHandle::new(tokio::spawn(follow)),
        }
    }

    /// The node that is expected at an address. A fenced node may have left its address to another one.
    fn node_at(&self, address: &Endpoint) -> Option<NodeId> {
        let image = self.quorum.image();
        let brokers = image.brokers().values();
        let broker = brokers
            .filter(|broker| broker.internal == *address)
            .max_by_key(|broker| (broker.state != BrokerState::Fenced, broker.epoch));
        broker.map(|broker| broker.node)
    }

    /// Resolves when the node goes from active to fenced. A fenced node may never respond, and other nodes have taken
    /// over its partitions and groups, so there is no point in waiting for it.
    pub(crate) fn fenced(&self, node: &Endpoint) -> impl Future<Output = ()> + Send + use<> {
        let address = node.clone();
        let mut addresses = self.serving.clone();
        async move {
            // First wait until the node is serving, then until it no longer is.
            for is_serving in [true, false] {
                let change =
                    addresses.wait_for(|addresses| addresses.contains(&address) == is_serving);
                if change.await.is_err() {
                    std::future::pending::<()>().await;
                }
            }
        }
    }

    /// Notifies the receiver whenever a partition is created or deleted, or its leader may have changed.
    pub(crate) fn leader_changes(&self) -> watch::Receiver<()> {
        self.leader_changes.clone()
    }

    /// Opens a worker's session at another node (Q13).
    pub(crate) fn worker_session<S>(
        &self,
        to: &Endpoint,
        requests: S,
        client: &Login,
    ) -> impl Future<Output = Result<Messages<internal::WorkerSessionResponse>, Status>> + Send + use<S>
    where
        S: Stream<Item = internal::WorkerSessionRequest> + Send + 'static,
    {
        let channel = self.session_connector.channel(to, self.node_at(to));
        let mut request = Request::new(requests.boxed());
        mark_forwarded(&mut request, client);
        async move {
            let channel = channel.map_err(|error| Status::unavailable(error.to_string()))?;
            messages::call(channel, WORKER_SESSION, request).await
        }
    }

    /// The connection to a node, which is opened on first use.
    pub(crate) fn channel(&self, to: &Endpoint) -> Result<Channel, ForwardError> {
        self.connector
            .channel(to, self.node_at(to))
            .map_err(|error| ForwardError::Unanswered {
                was_sent: false,
                why: error.to_string(),
            })
    }

    /// Like [`Self::call`], for a request about `node` itself, which the successor at its address must not answer.
    pub(crate) async fn call_node<M: Message + 'static, R: Message + Default + 'static>(
        &self,
        node: NodeId,
        to: &Endpoint,
        method: &'static str,
        message: M,
        client: &Login,
    ) -> Result<R, RequestError> {
        let result = match self.node_at(to) {
            Some(successor) if successor != node => Err(ForwardError::Unanswered {
                was_sent: false,
                why: format!("its address {to} now belongs to node {successor}"),
            }),
            _ => {
                self.call(to, method, message, NETWORK_TIMEOUT, client)
                    .await
            }
        };
        result.map_err(|error| error.into_node_error(node))
    }

    /// Calls a unary method on another node. The call fails after `timeout`, or as soon as the node is fenced.
    pub(crate) async fn call<M: Message + 'static, R: Message + Default + 'static>(
        &self,
        to: &Endpoint,
        method: &'static str,
        message: M,
        timeout: Duration,
        client: &Login,
    ) -> Result<R, ForwardError> {
        let mut connection = Grpc::new(self.channel(to)?).max_decoding_message_size(MESSAGE_BYTES);
        let readiness = connection.ready().await;
        readiness.map_err(|error| ForwardError::Unanswered {
            was_sent: false,
            why: error.to_string(),
        })?;

        let mut request = Request::new(message);
        mark_forwarded(&mut request, client);
        request.set_timeout(timeout);
        let path = PathAndQuery::from_static(method);

        let result = tokio::select! {
            result = connection.unary(request, path, ProstCodec::default()) => result,
            () = self.fenced(to) => Err(Status::unavailable(NODE_FENCED)),
        };
        result
            .map(Response::into_inner)
            .map_err(|status| match status.code() {
                Code::Unimplemented => {
                    let why = format!(
                        "the node at {to} runs an older version that does not support {method}"
                    );
                    ForwardError::Refused(RequestError::new(ErrorCode::UnsupportedVersion, why))
                }
                _ => forward_error(&status),
            })
    }
}

#[boxed_methods]
impl Forward for Peers {
    async fn fetch(
        &self,
        to: &Endpoint,
        partition: &PartitionMetadata,
        position: FetchPosition,
        limits: FetchLimits,
        client: &Login,
    ) -> Result<Fetched, ForwardError> {
        let message = v1::FetchRequest {
            topic: partition.topic.name.to_string(),
            topic_id: Some(partition.id.topic_id.as_bytes().to_vec().into()),
            partition: partition.id.partition.to_signed(),
            offset: position.offset.to_signed(),
            // 0 would select the default.
            max_bytes: saturating_u32(position.max_bytes).max(1),
            min_bytes: saturating_u32(limits.min_bytes),
            max_wait_ms: milliseconds(limits.max_wait),
            current_leader_epoch: position.current_epoch.map(LeaderEpoch::to_signed),
            last_fetched_epoch: position.last_fetched_epoch.map(LeaderEpoch::to_signed),
            seen_leader_epoch: position.seen_epoch.map(LeaderEpoch::to_signed),
            isolation: isolation_to_proto(position.isolation),
        };

        let response: v1::FetchResponse = self
            .call(
                to,
                FETCH,
                message,
                limits.max_wait + NETWORK_TIMEOUT,
                client,
            )
            .await?;

        let offset = |number| Offset::from_signed(number).map_err(malformed);
        let epoch = |number| LeaderEpoch::from_signed(number).map_err(malformed);
        let diverging = response
            .diverging
            .map(|common| Ok((epoch(common.epoch)?, offset(common.end_offset)?)));
        Ok(Fetched {
            bytes: response.batches,
            next: offset(response.next_offset)?,
            last_epoch: response.last_epoch.map(epoch).transpose()?,
            high_watermark: offset(response.high_watermark)?,
            // The leader has already filtered out the records that this reader may not see.
            last_stable: offset(response.high_watermark)?,
            aborted: None,
            log_start: offset(response.log_start_offset)?,
            leader_epoch: epoch(response.leader_epoch)?,
            diverging: diverging.transpose()?,
        })
    }

    async fn list_offset(
        &self,
        to: &Endpoint,
        partition: &PartitionMetadata,
        lookup: OffsetLookup,
        client: &Login,
    ) -> Result<ListedOffset, ForwardError> {
        use v1::list_offsets_request::{
            Earliest, EarliestLocal, Latest, LatestRemote, MaxTimestamp, Position, RecordsEnd,
        };
        let position = match lookup.position {
            OffsetPosition::Earliest => Position::Earliest(Earliest {}),
            OffsetPosition::EarliestLocal => Position::EarliestLocal(EarliestLocal {}),
            OffsetPosition::LatestRemote => Position::LatestRemote(LatestRemote {}),
            OffsetPosition::Latest => Position::Latest(Latest {}),
            OffsetPosition::RecordsEnd => Position::RecordsEnd(RecordsEnd {}),
            OffsetPosition::MaxTimestamp => Position::MaxTimestamp(MaxTimestamp {}),
            OffsetPosition::Timestamp(time) => Position::TimestampMs(time.millis()),
        };

        let message = v1::ListOffsetsRequest {
            topic: partition.topic.name.to_string(),
            topic_id: Some(partition.id.topic_id.as_bytes().to_vec().into()),
            partition: partition.id.partition.to_signed(),
            current_leader_epoch: lookup.current_epoch.map(LeaderEpoch::to_signed),
            position: Some(position),
            unconfirmed: !lookup.needs_leader_confirmation,
            isolation: isolation_to_proto(lookup.isolation),
        };

        let response: v1::ListOffsetsResponse = self
            .call(to, LIST_OFFSETS, message, NETWORK_TIMEOUT, client)
            .await?;
        let offset = response.offset.map(Offset::from_signed).transpose();
        Ok(ListedOffset {
            offset: offset.map_err(malformed)?,
            timestamp: response.timestamp_ms.map(Timestamp::from_millis),
            leader_epoch: LeaderEpoch::from_signed(response.leader_epoch).map_err(malformed)?,
        })
    }

    async fn describe_log(
        &self,
        to: &Endpoint,
        partition: &PartitionMetadata,
        retention: Option<Retention>,
        client: &Login,
    ) -> Result<LogDescription, ForwardError> {
        let message = v1::DescribeLogRequest {
            topic: partition.topic.name.to_string(),
            topic_id: Some(partition.id.topic_id.as_bytes().to_vec().into()),
            partition: partition.id.partition.to_signed(),
            retention: retention.map(|limits| v1::RetentionLimits {
                ms: limits.ms,
                bytes: limits.bytes,
            }),
        };
        let call = self.call(to, DESCRIBE_LOG, message, NETWORK_TIMEOUT, client);
        describe::log_from_proto(&call.await?).map_err(malformed)
    }

    async fn open_transactions(
        &self,
        to: &Endpoint,
    ) -> Result<Vec<PartitionTransaction>, ForwardError> {
        let message = v1::ListTransactionsRequest { local: true };
        let login = &Login::node();
        let response: v1::ListTransactionsResponse = self
            .call(to, LIST_TRANSACTIONS, message, NETWORK_TIMEOUT, login)
            .await?;
        Ok(response
            .transactions
            .iter()
            .flat_map(partitions_of)
            .collect())
    }

    async fn append_dead_letters(
        &self,
        to: &Endpoint,
        partition: TopicPartition,
        batch: &Batch,
        timeout: Duration,
    ) -> Result<(), ForwardError> {
        let message = internal::AppendDeadLettersRequest {
            topic_id: partition.topic_id.as_bytes().to_vec().into(),
            partition: partition.partition.to_signed(),
            batch: batch.bytes().clone(),
        };
        let login = &Login::node();
        let call = self.call(
            to,
            APPEND_DEAD_LETTERS,
            message,
            timeout + NETWORK_TIMEOUT,
            login,
        );
        call.await.map(|_: internal::AppendDeadLettersResponse| ())
    }

    async fn describe_queue(
        &self,
        to: &Endpoint,
        group: &GroupId,
    ) -> Result<Vec<(TopicPartition, QueueStatus)>, ForwardError> {
        let group = group.to_string();
        let message = internal::DescribeQueueRequest { group };
        let response: internal::DescribeQueueResponse = self
            .call(to, DESCRIBE_QUEUE, message, NETWORK_TIMEOUT, &Login::node())
            .await?;
        let statuses = response
            .partitions
            .into_iter()
            .map(partition_status_from_proto);
        statuses
            .collect::<Option<_>>()
            .ok_or_else(|| malformed("a partition's state is incomplete"))
    }

    async fn reserve_workers(
        &self,
        to: &Endpoint,
        group: &GroupId,
        node: NodeId,
        workers: &BTreeSet<MemberId>,
    ) -> Result<BTreeSet<MemberId>, ForwardError> {
        let message = internal::ReserveWorkersRequest {
            group: group.to_string(),
            node_id: node.get(),
            member_ids: workers.iter().map(MemberId::to_string).collect(),
        };
        let response: internal::ReserveWorkersResponse = self
            .call(
                to,
                RESERVE_WORKERS,
                message,
                NETWORK_TIMEOUT,
                &Login::node(),
            )
            .await?;
        let busy = response.busy_member_ids.iter().map(|id| MemberId::new(id));
        busy.collect::<Result<_, _>>().map_err(malformed)
    }

    async fn wait_for_records(
        &self,
        to: &Endpoint,
        group: &GroupId,
        member: &MemberId,
    ) -> Result<bool, ForwardError> {
        let message = internal::WaitForRecordsRequest {
            group: group.to_string(),
            member_id: member.to_string(),
        };
        // The other node waits for less than one network timeout.
        let timeout = 2 * NETWORK_TIMEOUT;
        let response: internal::WaitForRecordsResponse = self
            .call(to, WAIT_FOR_RECORDS, message, timeout, &Login::node())
            .await?;
        Ok(response.has_records)
    }

    async fn describe_quorum(
        &self,
        to: &Endpoint,
        client: &Login,
    ) -> Result<QuorumDescription, ForwardError> {
        let message = v1::DescribeClusterRequest::default();
        let response: v1::DescribeClusterResponse = self
            .call(to, DESCRIBE, message, NETWORK_TIMEOUT, client)
            .await?;
        describe::quorum_from_proto(response.quorum.unwrap_or_default()).map_err(malformed)
    }
}

#[boxed_methods]
impl OtherNodes for Peers {
    async fn open_transactions(&self, endpoint: &Endpoint) -> Option<Vec<PartitionTransaction>> {
        Forward::open_transactions(self, endpoint).await.ok()
    }

    async fn describe_node(
        &self,
        node: NodeId,
        endpoint: &Endpoint,
    ) -> Result<NodeReport, RequestError> {
        let message = v1::DescribeNodeRequest::default();
        let login = &Login::node();
        let call = self.call_node(node, endpoint, DESCRIBE_NODE, message, login);
        Ok(describe::node_from_proto(call.await?))
    }

    async fn read_history(
        &self,
        node: NodeId,
        endpoint: &Endpoint,
        query: &HistoryQuery,
    ) -> Result<HistoryPart, RequestError> {
        let message = history::request(query);
        let login = &Login::node();
        let call = self.call_node(node, endpoint, READ_HISTORY, message, login);
        Ok(history::part(call.await?))
    }
}

#[cfg(test)]
mod tests {
    use quorate_gateway::Retry;
    use quorate_proto::v1::InitProducerRequest;
    use quorate_proto::v1::producer_client::ProducerClient;
    use quorate_types::ErrorCode;

    use super::*;

    #[tokio::test]
    async fn a_request_that_no_connection_took_did_nothing() {
        // The kernel chose this port, and nothing listens on it any longer.
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        drop(listener);
        let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{address}"));
        let mut client = ProducerClient::new(endpoint.unwrap().connect_lazy());
        let refused = client
            .init_producer(InitProducerRequest::default())
            .await
            .unwrap_err();
        let code = |status| forward_error(&status).into_leader_error(Retry::Unsafe).code;
        assert_eq!(code(refused), ErrorCode::NotLeaderOrFollower);
        let lost = Status::unavailable("broken pipe");
        assert_eq!(code(lost), ErrorCode::RequestTimedOut);
    }
}
