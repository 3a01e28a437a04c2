//! The producer id that all senders of one producer share, and its successors.

use std::time::Duration;

use quorate_proto::v1;
use quorate_proto::v1::producer_client::ProducerClient;
use quorate_types::{ProducerEpoch, ProducerId};
use tokio::sync::Mutex;
use tokio::time::timeout;

use crate::client::Client;
use crate::error::ClientError;

/// How long to wait for one node to assign an id before asking the next.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// The producer's id. It is requested at the first batch, and again when a sender has used up its
/// epochs.
pub(crate) struct ProducerIds {
    client: Client,
    /// The id, and the epoch that it starts with.
    current: Mutex<Option<(ProducerId, ProducerEpoch)>>,
}

impl ProducerIds {
    pub(crate) fn new(client: Client) -> Self {
        Self {
            client,
            current: Mutex::default(),
        }
    }

    /// The current id; a new one if the caller has used up all epochs of the current one.
    pub(crate) async fn other_than(
        &self,
        exhausted: Option<ProducerId>,
    ) -> Result<(ProducerId, ProducerEpoch), ClientError> {
        let mut current = self.current.lock().await;
        if let Some(assigned) = current.filter(|(id, _)| Some(*id) != exhausted) {
            return Ok(assigned);
        }
        let assigned = self.request_id().await?;
        *current = Some(assigned);
        Ok(assigned)
    }

    async fn request_id(&self) -> Result<(ProducerId, ProducerEpoch), ClientError> {
        let mut last = ClientError::Connection("no node address is known".into());
        for node in self.client.nodes() {
            let mut client = ProducerClient::new(self.client.channel(&node)?);
            match timeout(
                ANSWER_TIMEOUT,
                client.init_producer(v1::InitProducerRequest::default()),
            )
            .await
            {
                Ok(Ok(response)) => {
                    let answer = response.into_inner();
                    let id = ProducerId::from_signed(answer.producer_id)
                        .map_err(|error| ClientError::Protocol(error.to_string()))?;
                    let epoch = quorate_wire::producer_epoch(answer.producer_epoch)
                        .map_err(|error| ClientError::Protocol(error.to_string()))?;
                    return Ok((id, epoch));
                }
                Ok(Err(status)) => last = status.into(),
                Err(_) => last = ClientError::Connection(format!("{node}: no response in time")),
            }
        }
        Err(last)
    }
}
