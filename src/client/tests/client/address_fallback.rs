//! If a leader's advertised address cannot be reached, the client goes through a bootstrap address
//! and lets the node there forward the request.

use quorate_client::{
    Client, ConsumerOptions, ProducerOptions, ProducerRecord, TopicPartitionOffset,
};
use quorate_proto::v1;
use quorate_proto::v1::consumer_server::{Consumer, ConsumerServer};
use quorate_proto::v1::producer_server::{Producer, ProducerServer};
use quorate_types::{Offset, PartitionId};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tonic::{Request, Response, Status, Streaming};

use crate::fake::{
    Answers, DEADLINE, FakeCluster, LEADER, answer_fetches, client_of, unimplemented,
};

/// A node that forwards requests if they allow it.
struct ForwardingNode;

fn check_may_forward<T>(request: &Request<T>) -> Result<(), Status> {
    if request.metadata().contains_key("quorate-no-forward") {
        Err(Status::internal("marked: no other node may forward it"))
    } else {
        Ok(())
    }
}

#[tonic::async_trait]
impl Producer for ForwardingNode {
    async fn produce(
        &self,
        _: Request<v1::ProduceRequest>,
    ) -> Result<Response<v1::ProduceResponse>, Status> {
        unimplemented()
    }

    type ProduceStreamStream = Answers<v1::ProduceStreamResponse>;

    async fn produce_stream(
        &self,
        request: Request<Streaming<v1::ProduceStreamRequest>>,
    ) -> Result<Response<Self::ProduceStreamStream>, Status> {
        check_may_forward(&request)?;
        let mut requests = request.into_inner();
        let (answers, outgoing) = mpsc::channel(16);
        tokio::spawn(async move {
            while let Ok(Some(message)) = requests.message().await {
                use v1::produce_stream_response::Result as Answer;
                let answer = v1::ProduceStreamResponse {
                    request_id: message.request_id,
                    result: Some(Answer::Response(v1::ProduceResponse {
                        base_offset: Some(5),
                        ..v1::ProduceResponse::default()
                    })),
                };
                if answers.send(Ok(answer)).await.is_err() {
                    return;
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(outgoing))))
    }

    async fn init_producer(
        &self,
        _: Request<v1::InitProducerRequest>,
    ) -> Result<Response<v1::InitProducerResponse>, Status> {
        Ok(Response::new(v1::InitProducerResponse::default()))
    }
}

#[tonic::async_trait]
impl Consumer for ForwardingNode {
    async fn fetch(
        &self,
        _: Request<v1::FetchRequest>,
    ) -> Result<Response<v1::FetchResponse>, Status> {
        unimplemented()
    }

    type FetchStreamStream = Answers<v1::FetchStreamResponse>;

    async fn fetch_stream(
        &self,
        request: Request<Streaming<v1::FetchStreamRequest>>,
    ) -> Result<Response<Self::FetchStreamStream>, Status> {
        check_may_forward(&request)?;
        Ok(answer_fetches(request, async |_| v1::FetchResponse {
            high_watermark: 6,
            ..v1::FetchResponse::default()
        }))
    }

    type ConsumeStream = Answers<v1::ConsumeResponse>;

    async fn consume(
        &self,
        _: Request<v1::ConsumeRequest>,
    ) -> Result<Response<Self::ConsumeStream>, Status> {
        unimplemented()
    }

    async fn list_offsets(
        &self,
        _: Request<v1::ListOffsetsRequest>,
    ) -> Result<Response<v1::ListOffsetsResponse>, Status> {
        unimplemented()
    }
}

/// A client whose only bootstrap address is that of `node`. That node knows the leader by an
/// address where nobody listens.
async fn client_at(node: u32) -> Client {
    // A free port, on which nobody listens.
    let closed = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let cluster = FakeCluster::new(node, closed.local_addr().unwrap().port(), 1);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    drop(closed);
    let port = listener.local_addr().unwrap().port();
    let server = tonic::transport::Server::builder()
        .add_service(cluster.service())
        .add_service(ProducerServer::new(ForwardingNode))
        .add_service(ConsumerServer::new(ForwardingNode))
        .serve_with_incoming(TcpListenerStream::new(listener));
    tokio::spawn(server);
    client_of(port)
}

#[tokio::test]
async fn records_reach_a_leader_whose_advertised_address_is_unreachable() {
    // The bootstrap address is either another address of the leader, or that of a node that
    // forwards.
    for node in [LEADER, LEADER + 1] {
        let client = client_at(node).await;
        let producer = client.producer(ProducerOptions::default());
        let record = ProducerRecord {
            value: Some(b"value"),
            ..ProducerRecord::default()
        };
        let delivery = producer.send("t", record).await.unwrap();
        let answer = timeout(DEADLINE, delivery.wait()).await;
        let acked = answer.expect("a produce through the bootstrap address is answered");
        assert_eq!(acked.unwrap().offset, Some(5));
    }
}

#[tokio::test]
async fn a_consumer_reads_from_a_leader_whose_advertised_address_is_unreachable() {
    for node in [LEADER, LEADER + 1] {
        let client = client_at(node).await;
        let assigned = TopicPartitionOffset {
            topic: "t".into(),
            partition: PartitionId::new(0),
            offset: Offset::ZERO,
        };
        let mut consumer = client.consumer(vec![assigned], ConsumerOptions::default());
        let answer = timeout(DEADLINE, consumer.poll()).await;
        let consumed = answer.expect("a fetch through the bootstrap address is answered");
        assert_eq!(consumed.unwrap().unwrap().high_watermark.to_signed(), 6);
    }
}
