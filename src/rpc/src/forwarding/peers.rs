//! The client side of calls to other nodes, both for forwarded requests and for this node's own.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::{Stream, StreamExt};
use http::uri::PathAndQuery;
use prost::Message;
use quorate_auth::Login;
use quorate_gateway::ForwardError;
use quorate_metadata::{BrokerState, MetadataImage};
use quorate_net::{Channel, Connector, MESSAGE_BYTES};
use quorate_proto::internal;
use quorate_quorum::QuorumHandle;
use quorate_types::{Endpoint, ErrorCode, NodeId, RequestError};
use quorate_wire::{FORWARDED, FORWARDED_LOGIN, was_not_sent};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;
use tonic::client::Grpc;
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Response, Status};
use tonic_prost::ProstCodec;

use crate::convert::status::from_status;
use crate::messages::{self, Messages, WORKER_SESSION};

/// The error message for a request whose target node was fenced before it responded.
pub(crate) const NODE_FENCED: &str = "the node did not respond, and another node has taken over";

/// The time allowed for the network, in addition to the time that a request may wait at the other node.
pub(crate) const NETWORK_TIMEOUT: Duration = Duration::from_secs(5);
/// The same for a batch. It is just long enough to let the leader's own timeout fire first.
pub(crate) const PRODUCE_NETWORK_TIMEOUT: Duration = Duration::from_millis(500);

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
