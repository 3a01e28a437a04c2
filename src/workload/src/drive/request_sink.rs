//! Sends each record in its own request, pipelined over one `ProduceStream` on one connection.
//!
//! The stream goes to one node, and records go in turn to the partitions that this node leads, so
//! that nothing is forwarded. If the stream breaks, its pending records fail: sending them again
//! could duplicate them. The next record opens another stream.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_client::{Client, ClientError};
use quorate_proto::v1;
use quorate_proto::v1::produce_request::Payload;
use quorate_proto::v1::produce_stream_response::Result as StreamResult;
use quorate_proto::v1::producer_client::ProducerClient;
use quorate_record::{BatchBuilder, Compression};
use quorate_types::{Acks, Endpoint, PartitionId, Timestamp};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use crate::drive::{PendingDelivery, Sink};

/// The maximum number of requests that are queued for the connection.
const QUEUE_REQUESTS: usize = 1_024;
/// The maximum time to open a stream.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause after a failed attempt.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Options of the requests.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RequestOptions {
    pub(crate) acks: Acks,
    pub(crate) compression: Compression,
    pub(crate) timeout: Duration,
}

/// The requests that await a response, by request ID. It is `None` once the stream has broken.
type PendingRequests = Arc<Mutex<Option<HashMap<u64, oneshot::Sender<Result<(), ClientError>>>>>>;

struct Stream {
    outgoing: mpsc::Sender<v1::ProduceStreamRequest>,
    pending: PendingRequests,
    reader: JoinHandle<()>,
    /// The partitions led by the node at the other end of the stream.
    led_partitions: Vec<u32>,
}

impl Drop for Stream {
    fn drop(&mut self) {
        self.reader.abort();
    }
}

pub(crate) struct RequestSink {
    client: Client,
    options: RequestOptions,
    topic: String,
    partitions: u32,
    /// The stream goes to this partition's leader.
    first_partition: u32,
    stream: Option<Stream>,
    next_id: u64,
}

impl RequestSink {
    /// Creates a sink whose stream goes to the leader of `first_partition`, or of the next partition that has a leader.
    pub(crate) fn new(
        client: &Client,
        options: RequestOptions,
        topic: &str,
        partitions: u32,
        first_partition: usize,
    ) -> Self {
        Self {
            client: client.clone(),
            options,
            topic: topic.to_owned(),
            partitions: partitions.max(1),
            first_partition: u32::try_from(first_partition).unwrap_or(0) % partitions.max(1),
            stream: None,
            next_id: 0,
        }
    }

    /// Opens the stream before the first record.
    ///
    /// # Errors
    /// [`ClientError::Connection`] if there is no leader, or it does not answer.
    pub(crate) async fn open(&mut self) -> Result<(), ClientError> {
        let metadata = self.client.refresh().await?;
        let leader = |partition| metadata.leader(&self.topic, PartitionId::new(partition));
        let partition_at = |offset| (self.first_partition + offset) % self.partitions;
        let first_leader = (0..self.partitions).find_map(|offset| leader(partition_at(offset)));
        let no_leader = || ClientError::Connection("no partition has a leader".into());
        let (node, _) = first_leader.ok_or_else(no_leader)?;
        let led_partitions = (0..self.partitions)
            .filter(|partition| leader(*partition).is_some_and(|(address, _)| address == node))
            .collect();

        let connection = timeout(OPEN_TIMEOUT, connect(&self.client, &node)).await;
        let (outgoing, responses) = connection
            .map_err(|_| ClientError::Connection(format!("{node}: no response in time")))??;
        let pending = PendingRequests::new(Mutex::new(Some(HashMap::new())));
        self.stream = Some(Stream {
            outgoing,
            reader: tokio::spawn(receive_responses(responses, Arc::clone(&pending))),
            pending,
            led_partitions,
        });
        Ok(())
    }

    fn request(&self, partition: usize, value: &[u8]) -> v1::ProduceRequest {
        let mut batch = BatchBuilder::new(self.options.compression);
        batch.push(Timestamp::now(), None, Some(value), &[]);
        let timeout = self.options.timeout.as_millis();
        v1::ProduceRequest {
            topic: self.topic.clone(),
            partition: i32::try_from(partition).ok(),
            acks: quorate_wire::acks_to_proto(self.options.acks),
            payload: Some(Payload::Batch(batch.build().bytes().clone())),
            timeout_ms: u32::try_from(timeout).unwrap_or(u32::MAX),
            ..v1::ProduceRequest::default()
        }
    }
}

impl Sink for RequestSink {
    type Delivery = oneshot::Receiver<Result<(), ClientError>>;

    fn next_queue(&mut self) -> usize {
        let request_count = usize::try_from(self.next_id).unwrap_or(0);
        match &self.stream {
            Some(stream) if !stream.led_partitions.is_empty() => {
                stream.led_partitions[request_count % stream.led_partitions.len()] as usize
            }
            _ => self.first_partition as usize,
        }
    }

    fn queue_count(&self) -> usize {
        self.partitions as usize
    }

    async fn send(
        &mut self,
        partition: usize,
        value: &[u8],
    ) -> Result<Self::Delivery, ClientError> {
        self.next_id += 1;
        let request_id = self.next_id;
        let message = v1::ProduceStreamRequest {
            request_id,
            request: Some(self.request(partition, value)),
        };

        if self.stream.is_none()
            && let Err(error) = self.open().await
        {
            sleep(RETRY_PAUSE).await;
            return Err(error);
        }
        let broken = || ClientError::Connection("the stream was interrupted".into());
        let Some(stream) = &self.stream else {
            return Err(broken());
        };

        let (sender, delivery) = oneshot::channel();
        let is_pending = match stream.pending.lock().as_mut() {
            Some(pending) => pending.insert(request_id, sender).is_none(),
            None => false,
        };
        if !is_pending || stream.outgoing.send(message).await.is_err() {
            self.stream = None;
            return Err(broken());
        }
        Ok(delivery)
    }
}

impl PendingDelivery for oneshot::Receiver<Result<(), ClientError>> {
    async fn wait(self) -> Result<(), ClientError> {
        match self.await {
            Ok(result) => result,
            Err(_) => Err(ClientError::Connection("the stream was interrupted".into())),
        }
    }
}

type ProduceStream = (
    mpsc::Sender<v1::ProduceStreamRequest>,
    Streaming<v1::ProduceStreamResponse>,
);

/// Opens a dedicated connection instead of using the client's, because each sink simulates a separate application.
async fn connect(client: &Client, node: &Endpoint) -> Result<ProduceStream, ClientError> {
    let channel = client.connect(node, OPEN_TIMEOUT).await?;
    let (outgoing, requests) = mpsc::channel(QUEUE_REQUESTS);
    let responses = ProducerClient::new(channel)
        .produce_stream(ReceiverStream::new(requests))
        .await?
        .into_inner();
    Ok((outgoing, responses))
}

async fn receive_responses(
    mut responses: Streaming<v1::ProduceStreamResponse>,
    pending: PendingRequests,
) {
    while let Ok(Some(response)) = responses.message().await {
        let result = match response.result {
            Some(StreamResult::Response(_)) => Ok(()),
            Some(StreamResult::Error(error)) => Err(ClientError::Connection(format!(
                "{}: {}",
                error.reason, error.message
            ))),
            None => Err(ClientError::Connection("the response is empty".into())),
        };

        let delivery = pending
            .lock()
            .as_mut()
            .and_then(|deliveries| deliveries.remove(&response.request_id));
        if let Some(delivery) = delivery {
            // The receiver is gone if the load has ended.
            let _ = delivery.send(result);
        }
    }

    // Dropping the senders tells all pending records that the stream broke.
    drop(pending.lock().take());
}
