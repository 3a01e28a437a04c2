//! The producer against a fake leader, which records all batches and answers as the test says.

mod append;
mod deliveries;
mod epochs;
mod shared_streams;
mod too_large;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_client::{Client, Delivery, ProducerOptions, ProducerRecord};
use quorate_proto::v1;
use quorate_proto::v1::producer_server::{Producer, ProducerServer};
use quorate_record::Batch;
use quorate_types::{ErrorCode, PartitionId};
use tokio::sync::mpsc;
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tonic::{Request, Response, Status, Streaming};

use crate::fake::{self, Answers, EPOCH, FakeCluster, LEADER, client_of};

#[derive(Debug, Clone)]
struct ReceivedBatch {
    partition: i32,
    id: u64,
    epoch: u16,
    sequence: u32,
    /// The value of the first record.
    value: String,
    records: usize,
    /// Whether the value of any record is "large".
    large: bool,
    /// The leader epoch in the request.
    leader_epoch: Option<i32>,
    /// The expected end offset in the request.
    expected_end: Option<i64>,
}

impl ReceivedBatch {
    fn of(request: v1::ProduceRequest) -> Self {
        let Some(v1::produce_request::Payload::Batch(bytes)) = request.payload else {
            panic!("a client sends batches");
        };
        let batch = Batch::parse(bytes).unwrap();
        let tag = batch.header().producer.unwrap();
        let records = batch.records().unwrap();
        let first = records[0].value.clone().unwrap();
        Self {
            partition: request.partition.unwrap(),
            id: tag.id.get(),
            epoch: tag.epoch.get(),
            sequence: tag.base_sequence.get(),
            value: String::from_utf8(first.to_vec()).unwrap(),
            records: records.len(),
            large: records
                .iter()
                .any(|record| record.value.as_deref() == Some(b"large")),
            leader_epoch: request.current_leader_epoch,
            expected_end: request.expected_end_offset,
        }
    }
}

/// The answer to each batch, given its number and contents; `None`: no answer.
type Script = Box<dyn Fn(usize, &ReceivedBatch) -> Option<Result<i64, &'static str>> + Send + Sync>;

#[derive(Clone)]
struct FakeLeader {
    received: Arc<Mutex<Vec<ReceivedBatch>>>,
    /// The id and epoch that the next producer gets; none if the id is negative. Ids rise, and all but the first
    /// start at epoch 0.
    next_id: Arc<Mutex<(i64, i32)>>,
    script: Arc<Script>,
    /// The delay before a batch is accepted. Refusals are not delayed.
    accept_delay: Duration,
    /// How many streams were opened.
    streams: Arc<AtomicUsize>,
    /// The numbers of the batches whose answers are lost, together with their stream.
    broken_at: Arc<Mutex<BTreeSet<usize>>>,
}

#[tonic::async_trait]
impl Producer for FakeLeader {
    /// Serves conditional appends. If the script returns another offset than the expected one, the log ends there.
    async fn produce(
        &self,
        request: Request<v1::ProduceRequest>,
    ) -> Result<Response<v1::ProduceResponse>, Status> {
        let received = ReceivedBatch::of(request.into_inner());
        let number = self.received.lock().len();
        self.received.lock().push(received.clone());
        if self.broken_at.lock().remove(&number) {
            return Err(Status::unavailable("the connection broke"));
        }

        match (self.script)(number, &received) {
            None => std::future::pending().await,
            Some(Ok(end)) if received.expected_end != Some(end) => {
                let log = [("log_start", "0".to_owned()), ("log_end", end.to_string())];
                Err(fake::refused(ErrorCode::UnexpectedEndOffset, &log))
            }
            Some(Ok(offset)) => Ok(Response::new(v1::ProduceResponse {
                base_offset: Some(offset),
                ..v1::ProduceResponse::default()
            })),
            Some(Err(reason)) => Err(fake::refused(ErrorCode::from_name(reason).unwrap(), &[])),
        }
    }

    type ProduceStreamStream = Answers<v1::ProduceStreamResponse>;

    async fn produce_stream(
        &self,
        request: Request<Streaming<v1::ProduceStreamRequest>>,
    ) -> Result<Response<Self::ProduceStreamStream>, Status> {
        assert!(request.metadata().contains_key("quorate-no-forward"));
        self.streams.fetch_add(1, Ordering::Relaxed);
        let mut requests = request.into_inner();
        let (answers, outgoing) = mpsc::channel(16);
        let fake = self.clone();
        tokio::spawn(async move {
            while let Ok(Some(message)) = requests.message().await {
                let received = ReceivedBatch::of(message.request.unwrap());
                let number = fake.received.lock().len();
                fake.received.lock().push(received.clone());
                use v1::produce_stream_response::Result as Answer;
                let outcome = (fake.script)(number, &received);
                if fake.broken_at.lock().remove(&number) {
                    return;
                }
                let result = match outcome {
                    None => continue,
                    Some(Ok(offset)) => Answer::Response(v1::ProduceResponse {
                        base_offset: Some(offset),
                        ..v1::ProduceResponse::default()
                    }),
                    Some(Err(reason)) => Answer::Error(v1::StreamError {
                        reason: reason.to_owned(),
                        retriable: ErrorCode::from_name(reason).unwrap().is_retriable(),
                        ..v1::StreamError::default()
                    }),
                };
                let is_accepted = matches!(result, Answer::Response(_));
                let answer = v1::ProduceStreamResponse {
                    request_id: message.request_id,
                    result: Some(result),
                };
                if is_accepted && !fake.accept_delay.is_zero() {
                    let (sender, after) = (answers.clone(), fake.accept_delay);
                    tokio::spawn(async move {
                        tokio::time::sleep(after).await;
                        let _gone = sender.send(Ok(answer)).await;
                    });
                    continue;
                }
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
        let mut next = self.next_id.lock();
        let (producer_id, producer_epoch) = *next;
        if producer_id < 0 {
            return Err(Status::unavailable("no leader"));
        }
        *next = (producer_id + 1, 0);
        Ok(Response::new(v1::InitProducerResponse {
            producer_id,
            producer_epoch,
        }))
    }
}

async fn serve(script: Script) -> (FakeLeader, Client) {
    serve_with_delay(script, Duration::ZERO).await
}

async fn serve_with_delay(script: Script, accept_delay: Duration) -> (FakeLeader, Client) {
    let (fake, client, _known) = serve_partitions(script, accept_delay, 1).await;
    (fake, client)
}

async fn serve_partitions(
    script: Script,
    accept_delay: Duration,
    partitions: usize,
) -> (FakeLeader, Client, FakeCluster) {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let fake = FakeLeader {
        received: Arc::default(),
        next_id: Arc::new(Mutex::new((42, 0))),
        script: Arc::new(script),
        accept_delay,
        streams: Arc::default(),
        broken_at: Arc::default(),
    };
    let metadata = FakeCluster::new(LEADER, port, partitions);
    let server = tonic::transport::Server::builder()
        .add_service(metadata.clone().service())
        .add_service(ProducerServer::new(fake.clone()))
        .serve_with_incoming(TcpListenerStream::new(listener));
    tokio::spawn(server);
    (fake, client_of(port), metadata)
}

/// Options that send each record as a batch of its own.
fn options(delivery_timeout: Duration) -> ProducerOptions {
    ProducerOptions {
        linger: Duration::ZERO,
        batch_bytes: 1,
        delivery_timeout,
        ..ProducerOptions::default()
    }
}

async fn send(producer: &quorate_client::Producer, value: &str) -> Delivery {
    let record = ProducerRecord {
        value: Some(value.as_bytes()),
        ..ProducerRecord::default()
    };
    producer.send("t", record).await.unwrap()
}

async fn send_to(producer: &quorate_client::Producer, partition: u32, value: &str) -> Delivery {
    let record = ProducerRecord {
        value: Some(value.as_bytes()),
        partition: Some(PartitionId::new(partition)),
        ..ProducerRecord::default()
    };
    producer.send("t", record).await.unwrap()
}

/// The received batches, as (producer id, epoch, sequence, value).
fn received_batches(fake: &FakeLeader) -> Vec<(u64, u16, u32, String)> {
    let received = fake.received.lock().clone().into_iter();
    received
        .map(|it| (it.id, it.epoch, it.sequence, it.value))
        .collect()
}

fn batch(id: u64, epoch: u16, sequence: u32, value: &str) -> (u64, u16, u32, String) {
    (id, epoch, sequence, value.to_owned())
}
