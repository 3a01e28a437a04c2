//! What the fake servers of these tests share: a cluster of one broker, which leads all partitions
//! of the topic `t`, and a client that only knows its address.

pub mod groups;
pub mod log;
pub mod work;

use std::collections::{HashMap, VecDeque};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicI32, AtomicUsize, Ordering};
use std::time::Duration;

use futures::Stream;
use parking_lot::Mutex;
use quorate_client::{Client, ClientOptions};
use quorate_proto::v1;
use quorate_proto::v1::cluster_server::{Cluster, ClusterServer};
use quorate_types::{Endpoint, ErrorCode};
use quorate_wire::DOMAIN;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Response, Status, Streaming};
use tonic_types::{ErrorDetails, StatusExt};

/// The leader, and its leader epoch.
pub const LEADER: u32 = 1;
pub const EPOCH: i32 = 7;
pub const TOPIC_ID: [u8; 16] = [1; 16];
/// Tests fail if something takes longer.
pub const DEADLINE: Duration = Duration::from_secs(20);

/// A timeout or wait that no test outlasts.
pub const FOREVER: Duration = Duration::from_secs(3_600);

pub type Answers<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// Answers requests for metadata.
#[derive(Clone)]
pub struct FakeCluster {
    /// The id of the answering node.
    pub node: u32,
    /// The port that the leader advertises.
    pub leader_port: u16,
    /// The topic's partition count.
    pub partitions: Arc<AtomicUsize>,
    pub leader_epoch: Arc<AtomicI32>,
    /// The errors with which the next calls of `DescribePartitions` fail.
    pub describe_errors: Arc<Mutex<VecDeque<Status>>>,
}

impl FakeCluster {
    pub fn new(node: u32, leader_port: u16, partitions: usize) -> Self {
        Self {
            node,
            leader_port,
            partitions: Arc::new(AtomicUsize::new(partitions)),
            leader_epoch: Arc::new(AtomicI32::new(EPOCH)),
            describe_errors: Arc::default(),
        }
    }

    pub fn service(self) -> ClusterServer<Self> {
        ClusterServer::new(self)
    }
}

/// A client whose only bootstrap address is this port.
pub fn client_of(port: u16) -> Client {
    let host = "127.0.0.1".to_owned();
    Client::new(vec![Endpoint { host, port }], ClientOptions::default()).unwrap()
}

/// A refusal with this error code.
pub fn refused(code: ErrorCode, metadata: &[(&str, String)]) -> Status {
    let pairs = metadata.iter();
    let fields = pairs.map(|(key, value)| ((*key).to_owned(), value.clone()));
    let details =
        ErrorDetails::with_error_info(code.name(), DOMAIN, fields.collect::<HashMap<_, _>>());
    Status::with_error_details(Code::FailedPrecondition, "refused by the test", details)
}

pub fn unimplemented<T>() -> Result<T, Status> {
    Err(Status::unimplemented("not in this test"))
}

/// Answers each fetch of a stream as soon as `answer` is done.
pub fn answer_fetches<F>(
    requests: Request<Streaming<v1::FetchStreamRequest>>,
    answer: impl Fn(v1::FetchRequest) -> F + Send + 'static,
) -> Response<Answers<v1::FetchStreamResponse>>
where
    F: Future<Output = v1::FetchResponse> + Send + 'static,
{
    let mut messages = requests.into_inner();
    let (answers, outgoing) = mpsc::channel(16);
    tokio::spawn(async move {
        while let Ok(Some(message)) = messages.message().await {
            let answered = answer(message.request.unwrap());
            let sender = answers.clone();
            tokio::spawn(async move {
                let response = v1::FetchStreamResponse {
                    request_id: message.request_id,
                    result: Some(v1::fetch_stream_response::Result::Response(answered.await)),
                };
                let _gone = sender.send(Ok(response)).await;
            });
        }
    });
    Response::new(Box::pin(ReceiverStream::new(outgoing)))
}

#[tonic::async_trait]
impl Cluster for FakeCluster {
    async fn describe(
        &self,
        _: Request<v1::DescribeClusterRequest>,
    ) -> Result<Response<v1::DescribeClusterResponse>, Status> {
        let broker = v1::BrokerDescription {
            node_id: LEADER,
            state: v1::BrokerState::Active.into(),
            endpoint: Some(v1::Endpoint {
                host: "127.0.0.1".into(),
                port: u32::from(self.leader_port),
            }),
            ..v1::BrokerDescription::default()
        };
        let partition = v1::PartitionDescription {
            leader: Some(LEADER),
            leader_epoch: self.leader_epoch.load(Ordering::Relaxed),
            ..v1::PartitionDescription::default()
        };
        let topic = v1::TopicDescription {
            name: "t".into(),
            topic_id: TOPIC_ID.to_vec().into(),
            partitions: vec![partition; self.partitions.load(Ordering::Relaxed)],
            ..v1::TopicDescription::default()
        };
        Ok(Response::new(v1::DescribeClusterResponse {
            node_id: self.node,
            brokers: vec![broker],
            topics: vec![topic],
            ..v1::DescribeClusterResponse::default()
        }))
    }

    async fn describe_partitions(
        &self,
        _: Request<v1::DescribePartitionsRequest>,
    ) -> Result<Response<v1::DescribePartitionsResponse>, Status> {
        match self.describe_errors.lock().pop_front() {
            Some(status) => Err(status),
            None => unimplemented(),
        }
    }

    async fn describe_node(
        &self,
        _: Request<v1::DescribeNodeRequest>,
    ) -> Result<Response<v1::NodeDescription>, Status> {
        unimplemented()
    }

    async fn read_history(
        &self,
        _: Request<v1::ReadHistoryRequest>,
    ) -> Result<Response<v1::History>, Status> {
        unimplemented()
    }

    async fn list_incidents(
        &self,
        _: Request<v1::ListIncidentsRequest>,
    ) -> Result<Response<v1::ListIncidentsResponse>, Status> {
        unimplemented()
    }

    async fn list_clients(
        &self,
        _: Request<v1::ListClientsRequest>,
    ) -> Result<Response<v1::ListClientsResponse>, Status> {
        unimplemented()
    }

    async fn set_voters(
        &self,
        _: Request<v1::SetVotersRequest>,
    ) -> Result<Response<v1::QuorumDescription>, Status> {
        unimplemented()
    }

    async fn describe_log(
        &self,
        _: Request<v1::DescribeLogRequest>,
    ) -> Result<Response<v1::PartitionLog>, Status> {
        unimplemented()
    }

    async fn set_feature(
        &self,
        _: Request<v1::SetFeatureRequest>,
    ) -> Result<Response<v1::SetFeatureResponse>, Status> {
        unimplemented()
    }

    async fn log_level(
        &self,
        _: Request<v1::LogLevelRequest>,
    ) -> Result<Response<v1::LogLevelResponse>, Status> {
        unimplemented()
    }

    type BackupStream = Answers<v1::BackupChunk>;

    async fn backup(
        &self,
        _: Request<v1::BackupRequest>,
    ) -> Result<Response<Self::BackupStream>, Status> {
        unimplemented()
    }

    async fn describe_protection(
        &self,
        _: Request<v1::DescribeProtectionRequest>,
    ) -> Result<Response<v1::Protection>, Status> {
        unimplemented()
    }

    async fn upload_records(
        &self,
        _: Request<v1::UploadRecordsRequest>,
    ) -> Result<Response<v1::Protection>, Status> {
        unimplemented()
    }

    async fn upload_metadata(
        &self,
        _: Request<v1::UploadMetadataRequest>,
    ) -> Result<Response<v1::UploadMetadataResponse>, Status> {
        unimplemented()
    }

    type WatchEventsStream = Answers<v1::ClusterEvent>;

    async fn watch_events(
        &self,
        _: Request<v1::WatchEventsRequest>,
    ) -> Result<Response<Self::WatchEventsStream>, Status> {
        unimplemented()
    }
}
