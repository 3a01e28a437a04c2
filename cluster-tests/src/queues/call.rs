//! One `Groups.Work` call.

use std::collections::VecDeque;
use std::time::Duration;

use quorate_client::Client;
use quorate_proto::v1;
use quorate_proto::v1::groups_client::GroupsClient;
use quorate_proto::v1::work_request::Message as Request;
use quorate_proto::v1::work_response::{Delivery, Message as Response};
use quorate_types::Endpoint;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Status, Streaming};

/// The longest wait for a response that must come.
const PATIENCE: Duration = Duration::from_secs(60);

/// A call on its own connection. Dropping it is like killing the worker.
#[derive(Debug)]
pub struct WorkCall {
    requests: mpsc::UnboundedSender<v1::WorkRequest>,
    responses: Streaming<v1::WorkResponse>,
    /// Deliveries that have arrived, but that [`Self::delivery`] has not returned yet.
    deliveries: VecDeque<Delivery>,
}

impl WorkCall {
    /// Connects to `node` with the credentials of `client`, sends `first`, and waits for `joined`.
    ///
    /// # Errors
    /// The node's response.
    pub async fn open(client: &Client, node: &Endpoint, first: Request) -> Result<Self, Status> {
        let channel = client.connect(node, PATIENCE).await;
        let channel = channel.map_err(|error| Status::unavailable(error.to_string()))?;

        let (requests, outgoing) = mpsc::unbounded_channel();
        let message = Some(first);
        let sent = requests.send(v1::WorkRequest { message });
        sent.expect("the receiver exists");
        let mut groups = GroupsClient::new(channel);
        let responses = groups.work(UnboundedReceiverStream::new(outgoing)).await?;

        let mut call = Self {
            requests,
            responses: responses.into_inner(),
            deliveries: VecDeque::new(),
        };
        match call.next_in_time().await? {
            Response::Joined(_) => Ok(call),
            response => panic!("the first response is {response:?}"),
        }
    }

    /// Sends a message. If the call has ended, the next read reports that.
    pub fn send(&self, message: Request) {
        let message = Some(message);
        let _has_ended = self.requests.send(v1::WorkRequest { message });
    }

    /// The next response of any kind, however long it takes. This is cancel safe.
    ///
    /// # Errors
    /// The reason why the call has ended.
    pub async fn next(&mut self) -> Result<Response, Status> {
        let response = self.responses.message().await?;
        let message = response.and_then(|response| response.message);
        message.ok_or_else(|| Status::cancelled("the call ended without a reason"))
    }

    async fn next_in_time(&mut self) -> Result<Response, Status> {
        let response = timeout(PATIENCE, self.next()).await;
        response.expect("the node responds in time")
    }

    /// The next delivery. No outcome may be unanswered.
    ///
    /// # Errors
    /// The reason why the call has ended.
    pub async fn delivery(&mut self) -> Result<Delivery, Status> {
        loop {
            if let Some(delivery) = self.deliveries.pop_front() {
                return Ok(delivery);
            }
            match self.next_in_time().await? {
                Response::Deliveries(response) => self.deliveries.extend(response.deliveries),
                response => panic!("{response:?} instead of a delivery"),
            }
        }
    }

    /// Sends an outcome for one delivery, and returns the error in its answer.
    ///
    /// # Errors
    /// The reason why the call has ended.
    pub async fn ask(&mut self, outcome: Request) -> Result<Option<v1::StreamError>, Status> {
        self.send(outcome);
        loop {
            match self.next_in_time().await? {
                Response::Deliveries(response) => self.deliveries.extend(response.deliveries),
                Response::Confirmation(answer) => return Ok(answer.error),
                response => panic!("{response:?} instead of an answer"),
            }
        }
    }
}
