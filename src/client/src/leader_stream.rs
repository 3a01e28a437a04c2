//! The gRPC streams of a producer or consumer. There is one stream to each leader, shared by all partitions that it leads.
//!
//! A *sender* here is the task of one partition: a `PartitionSender` or a `Fetcher`. One task reads each stream and
//! routes every response to the sender of its request. It never waits for a sender.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use quorate_net::MESSAGE_BYTES;
use quorate_proto::v1;
use quorate_proto::v1::consumer_client::ConsumerClient;
use quorate_proto::v1::producer_client::ProducerClient;
use quorate_types::PartitionId;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Request, Response, Status, Streaming};

use crate::address_fallback::Route;
use crate::client::{Client, request_for_leader};
use crate::credentials::Channel;
use crate::error::ClientError;

/// How long opening a stream may take.
const OPEN_TIMEOUT: Duration = Duration::from_secs(1);
/// If opening a stream takes this long, the client starts watching for a new leader.
const SLOW_OPENING: Duration = Duration::from_millis(20);
/// The maximum number of requests of one stream that wait for the connection.
const MAX_QUEUED_REQUESTS: usize = 16;
/// The maximum number of unread responses per sender. A sender that falls further behind must rejoin the stream.
const MAX_UNREAD: usize = 64;

/// A call that streams requests and their responses.
pub(crate) trait StreamCall: 'static {
    type Request: Send + 'static;
    type Response: Send + 'static;

    fn open(
        channel: Channel,
        requests: Request<ReceiverStream<Self::Request>>,
    ) -> impl Future<Output = Result<Response<Streaming<Self::Response>>, Status>> + Send;

    fn request_id(response: &Self::Response) -> u64;
}

pub(crate) enum ProduceCall {}

impl StreamCall for ProduceCall {
    type Request = v1::ProduceStreamRequest;
    type Response = v1::ProduceStreamResponse;

    async fn open(
        channel: Channel,
        requests: Request<ReceiverStream<Self::Request>>,
    ) -> Result<Response<Streaming<Self::Response>>, Status> {
        let client = ProducerClient::new(channel).max_decoding_message_size(MESSAGE_BYTES);
        let mut client = client.max_encoding_message_size(MESSAGE_BYTES);
        client.produce_stream(requests).await
    }

    fn request_id(response: &Self::Response) -> u64 {
        response.request_id
    }
}

pub(crate) enum FetchCall {}

impl StreamCall for FetchCall {
    type Request = v1::FetchStreamRequest;
    type Response = v1::FetchStreamResponse;

    async fn open(
        channel: Channel,
        requests: Request<ReceiverStream<Self::Request>>,
    ) -> Result<Response<Streaming<Self::Response>>, Status> {
        let mut client = ConsumerClient::new(channel).max_decoding_message_size(MESSAGE_BYTES);
        client.fetch_stream(requests).await
    }

    fn request_id(response: &Self::Response) -> u64 {
        response.request_id
    }
}

/// An attempt to open a stream. Clones wait for the same attempt.
type OpeningStream<C> = Shared<BoxFuture<'static, Result<Arc<LeaderStream<C>>, ClientError>>>;

/// The streams of one producer or consumer.
pub(crate) struct LeaderStreams<C: StreamCall> {
    client: Client,
    streams: Mutex<BTreeMap<Route, OpeningStream<C>>>,
}

impl<C: StreamCall> LeaderStreams<C> {
    pub(crate) fn new(client: Client) -> Self {
        Self {
            client,
            streams: Mutex::default(),
        }
    }

    /// Joins the stream on this route to a partition's leader, opening it if necessary. Gives up when the partition gets a
    /// leader with a higher epoch than `leader_epoch`.
    pub(crate) async fn join(
        &self,
        route: Route,
        topic: &str,
        partition: PartitionId,
        leader_epoch: i32,
    ) -> Result<PartitionStream<C>, ClientError> {
        let join = async {
            loop {
                let stream = self.stream_on(&route).await?;
                // The stream may already have ended because other senders joined and left it. Then open another one.
                if let Some(stream) = PartitionStream::join(stream)? {
                    return Ok(stream);
                }
            }
        };
        let leader_change = async {
            sleep(SLOW_OPENING).await;
            self.client
                .wait_for_new_leader(topic, partition, leader_epoch)
                .await;
        };

        tokio::select! {
            result = join => result,
            () = leader_change => {
                let message = format!("{}: another node leads the partition now", route.address());
                Err(ClientError::Connection(message))
            }
        }
    }

    /// Returns the stream on this route, or starts to open one. Also discards the streams that have ended.
    fn stream_on(&self, route: &Route) -> OpeningStream<C> {
        let mut streams = self.streams.lock();
        streams.retain(|_, opening| match opening.peek() {
            None => true,
            Some(result) => result.as_ref().is_ok_and(|stream| stream.is_open()),
        });

        let opening = streams.entry(route.clone()).or_insert_with(|| {
            let opening = open_stream(self.client.clone(), route.clone());
            opening.boxed().shared()
        });
        opening.clone()
    }
}

async fn open_stream<C: StreamCall>(
    client: Client,
    route: Route,
) -> Result<Arc<LeaderStream<C>>, ClientError> {
    let channel = client.channel(route.address())?;
    let (requests, queue) = mpsc::channel(MAX_QUEUED_REQUESTS);
    let outgoing = request_for_leader(ReceiverStream::new(queue), &route);
    let responses = timeout(OPEN_TIMEOUT, C::open(channel, outgoing))
        .await
        .map_err(|_| ClientError::Connection(format!("{}: no response in time", route.address())))
        .and_then(|response| Ok(response?.into_inner()));
    client.record_outcome(&route, &responses);

    let receivers = Arc::new(Mutex::new(Receivers {
        last_number: 0,
        by_number: BTreeMap::new(),
        last_response: None,
        state: StreamState::Open,
    }));
    let reader = read_responses::<C>(responses?, Arc::clone(&receivers));
    Ok(Arc::new(LeaderStream {
        requests,
        receivers,
        reader: AbortOnDropHandle::new(tokio::spawn(reader)),
    }))
}

async fn read_responses<C: StreamCall>(
    mut responses: Streaming<C::Response>,
    receivers: Arc<Mutex<Receivers<C>>>,
) {
    let error = loop {
        match responses.message().await {
            Ok(Some(response)) => receivers.lock().on_response(response),
            Ok(None) => break ClientError::Connection("the leader closed the stream".into()),
            Err(status) => break status.into(),
        }
    };
    receivers.lock().fail(&error);
}

/// A stream to a leader. It ends when the last sender leaves it.
struct LeaderStream<C: StreamCall> {
    requests: mpsc::Sender<C::Request>,
    receivers: Arc<Mutex<Receivers<C>>>,
    reader: AbortOnDropHandle<()>,
}

impl<C: StreamCall> LeaderStream<C> {
    fn is_open(&self) -> bool {
        matches!(self.receivers.lock().state, StreamState::Open)
    }
}

enum StreamState {
    Open,
    /// All senders have left it.
    Unused,
    Failed(ClientError),
}

/// The channels through which the senders that have joined a stream receive their responses.
struct Receivers<C: StreamCall> {
    /// The number of the sender that joined last. A sender's number is the upper 32 bits of its request IDs.
    last_number: u32,
    by_number: BTreeMap<u32, mpsc::Sender<Result<C::Response, ClientError>>>,
    last_response: Option<Instant>,
    state: StreamState,
}

impl<C: StreamCall> Receivers<C> {
    fn on_response(&mut self, response: C::Response) {
        self.last_response = Some(Instant::now());
        let number = u32::try_from(C::request_id(&response) >> 32).unwrap_or_default();
        if let Entry::Occupied(receiver) = self.by_number.entry(number)
            && receiver.get().try_send(Ok(response)).is_err()
        {
            receiver.remove();
        }
    }

    fn fail(&mut self, error: &ClientError) {
        self.state = StreamState::Failed(error.clone());
        for receiver in std::mem::take(&mut self.by_number).into_values() {
            // If the channel is full, the sender reads the queued responses and then finds it closed.
            let _full = receiver.try_send(Err(error.clone()));
        }
    }
}

/// One sender's handle to a shared stream.
pub(crate) struct PartitionStream<C: StreamCall> {
    pub(crate) requests: mpsc::Sender<C::Request>,
    /// The responses to this sender's requests. An error means that the stream has ended.
    pub(crate) responses: mpsc::Receiver<Result<C::Response, ClientError>>,
    pub(crate) request_ids: RequestIds,
    stream: Arc<LeaderStream<C>>,
}

/// Generates the request IDs of one sender on a stream.
pub(crate) struct RequestIds {
    /// The sender's number, which is the upper half of its IDs. Never 0.
    sender: u32,
    /// The lower half of the last ID.
    last: u32,
}

impl RequestIds {
    /// Returns an ID that is not in use. Never 0.
    pub(crate) fn next_id(&mut self) -> u64 {
        self.last = self.last.wrapping_add(1);
        (u64::from(self.sender) << 32) | u64::from(self.last)
    }
}

impl<C: StreamCall> PartitionStream<C> {
    /// Joins a stream. Returns `None` if it has ended because all of its senders left.
    fn join(stream: Arc<LeaderStream<C>>) -> Result<Option<Self>, ClientError> {
        let (sender, responses) = mpsc::channel(MAX_UNREAD);
        let mut receivers = stream.receivers.lock();
        match &receivers.state {
            StreamState::Open => {}
            StreamState::Unused => return Ok(None),
            StreamState::Failed(error) => return Err(error.clone()),
        }

        let number = receivers.last_number.checked_add(1).unwrap_or(1);
        receivers.last_number = number;
        receivers.by_number.insert(number, sender);
        drop(receivers);

        Ok(Some(Self {
            requests: stream.requests.clone(),
            responses,
            request_ids: RequestIds {
                sender: number,
                last: 0,
            },
            stream,
        }))
    }

    /// Sends a request and waits for its response. No other request of this sender may be in flight.
    pub(crate) async fn call(&mut self, request: C::Request) -> Result<C::Response, ClientError> {
        // If the stream has ended, the reason arrives in place of the response.
        let _closed = self.requests.send(request).await;
        self.responses.recv().await.unwrap_or_else(|| {
            Err(ClientError::Connection(
                "the stream to the leader was closed".into(),
            ))
        })
    }

    /// Ends the stream for all senders if the leader has sent no response on it since `time`.
    pub(crate) fn end_if_silent_since(&self, time: Instant) {
        let mut receivers = self.stream.receivers.lock();
        if receivers.last_response.is_none_or(|last| last < time) {
            receivers.fail(&ClientError::Connection(
                "the leader did not respond".into(),
            ));
        }
    }
}

impl<C: StreamCall> Drop for PartitionStream<C> {
    fn drop(&mut self) {
        let mut receivers = self.stream.receivers.lock();
        receivers.by_number.remove(&self.request_ids.sender);
        if receivers.by_number.is_empty() && matches!(receivers.state, StreamState::Open) {
            receivers.state = StreamState::Unused;
            self.stream.reader.abort();
        }
    }
}
