//! Fake `Work` calls. The test receives each call, reads its requests and writes its responses.

use std::sync::Arc;

use quorate_proto::v1;
use quorate_proto::v1::{work_request, work_response};
use quorate_types::ErrorCode;
use tokio::sync::{Mutex, mpsc};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::{Answers, DEADLINE};

/// The calls that any node has received, in order.
#[derive(Clone)]
pub struct FakeWorkCalls {
    sender: mpsc::Sender<FakeWorkCall>,
    receiver: Arc<Mutex<mpsc::Receiver<FakeWorkCall>>>,
}

impl FakeWorkCalls {
    pub fn new() -> Self {
        let (sender, receiver) = mpsc::channel(16);
        Self {
            sender,
            receiver: Arc::new(Mutex::new(receiver)),
        }
    }

    pub async fn add(
        &self,
        port: u16,
        requests: Streaming<v1::WorkRequest>,
    ) -> Answers<v1::WorkResponse> {
        let (responses, outgoing) = mpsc::channel(16);
        let call = FakeWorkCall {
            port,
            requests,
            responses,
        };
        self.sender.send(call).await.unwrap();
        Box::pin(ReceiverStream::new(outgoing))
    }

    pub async fn next(&self) -> FakeWorkCall {
        let call = timeout(DEADLINE, self.receiver.lock().await.recv()).await;
        call.expect("a worker calls").unwrap()
    }
}

/// The node's side of a call. Dropping it ends the call.
pub struct FakeWorkCall {
    /// The port of the node.
    pub port: u16,
    requests: Streaming<v1::WorkRequest>,
    responses: mpsc::Sender<Result<v1::WorkResponse, Status>>,
}

impl FakeWorkCall {
    /// The next request, or `None` if the worker has closed its side.
    pub async fn request(&mut self) -> Option<work_request::Message> {
        let request = timeout(DEADLINE, self.requests.message()).await;
        request
            .expect("the worker sends a request")
            .unwrap()?
            .message
    }

    /// Confirms the first request, and returns it.
    pub async fn confirm_join(&mut self) -> work_request::Join {
        let Some(work_request::Message::Join(join)) = self.request().await else {
            panic!("the first request is not a join");
        };
        let member_id = format!("member-{}", self.port);
        self.respond(work_response::Message::Joined(work_response::Joined {
            member_id,
            missing_topics: join
                .topics
                .iter()
                .filter(|topic| *topic != "t")
                .cloned()
                .collect(),
        }))
        .await;
        join
    }

    /// Delivers records whose offsets equal their IDs.
    pub async fn deliver(&self, ids: &[u64]) {
        let deliveries = ids.iter().map(|&id| work_response::Delivery {
            id,
            topic: "t".into(),
            partition: 0,
            record: Some(v1::ConsumedRecord {
                offset: id as i64,
                ..v1::ConsumedRecord::default()
            }),
            delivery_count: 1,
        });
        let deliveries = work_response::Deliveries {
            deliveries: deliveries.collect(),
            lock_duration_ms: 30_000,
        };
        self.respond(work_response::Message::Deliveries(deliveries))
            .await;
    }

    pub async fn answer(&self, ids: &[u64], error: Option<ErrorCode>) {
        let answer = work_response::Confirmation {
            ids: ids.to_vec(),
            error: error.map(|code| v1::StreamError {
                reason: code.name().to_owned(),
                ..v1::StreamError::default()
            }),
        };
        self.respond(work_response::Message::Confirmation(answer))
            .await;
    }

    pub async fn confirm_drain(&self) {
        self.respond(work_response::Message::Drained(work_response::Drained {}))
            .await;
    }

    pub async fn fail(self, status: Status) {
        self.responses.send(Err(status)).await.unwrap();
    }

    async fn respond(&self, message: work_response::Message) {
        let response = v1::WorkResponse {
            message: Some(message),
        };
        self.responses.send(Ok(response)).await.unwrap();
    }
}
