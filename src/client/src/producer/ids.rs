//! Obtains the producer ID that all senders of one producer share, and replaces it when its epochs are used up.

use std::time::Duration;

use quorate_proto::v1;
use quorate_proto::v1::producer_client::ProducerClient;
use quorate_types::{ProducerEpoch, ProducerId};
use tokio::sync::Mutex;
use tokio::time::timeout;

use crate::client::Client;
use crate::error::ClientError;

/// How long to wait for one node to assign an ID before asking the next.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The producer's ID. It is requested for the first batch, and again when a sender has used up its
/// epochs.
pub(crate) struct ProducerIds {
    client: Client,
    /// The ID and its initial epoch.
    current: Mutex<Option<(ProducerId, ProducerEpoch)>>,
}

impl ProducerIds {
    pub(crate) fn new(client: Client) -> Self {
        Self {
            client,
            current: Mutex::default(),
        }
    }

    /// Returns the current ID, and requests one if there is none yet.
    pub(crate) async fn current(&self) -> Result<(ProducerId, ProducerEpoch), ClientError> {
        self.current_or_replacement(None).await
    }

    /// Like [`Self::current`], but requests a new ID if the current one is `exhausted`, the ID whose epochs the caller has
    /// used up.
    pub(crate) async fn current_or_replacement(
        &self,
        exhausted: Option<ProducerId>,
    ) -> Result<(ProducerId, ProducerEpoch), ClientError> {
        let mut current = self.current.lock().await;
        if let Some(id_and_epoch) = current.filter(|(id, _)| Some(*id) != exhausted) {
            return Ok(id_and_epoch);
        }

        let id_and_epoch = self.request_id().await?;
        *current = Some(id_and_epoch);
        Ok(id_and_epoch)
    }

    async fn request_id(&self) -> Result<(ProducerId, ProducerEpoch), ClientError> {
        self.client.choose_cluster().await?;

        let mut last_error = ClientError::Connection("no node address is known".into());
        for node in self.client.nodes() {
            let mut client = ProducerClient::new(self.client.channel(&node)?);
            match timeout(
                RESPONSE_TIMEOUT,
                client.init_producer(v1::InitProducerRequest::default()),
            )
            .await
            {
                Ok(Ok(response)) => {
                    let response = response.into_inner();
                    let id = ProducerId::from_signed(response.producer_id)
                        .map_err(|error| ClientError::Protocol(error.to_string()))?;
                    let epoch = quorate_wire::producer_epoch_from_proto(response.producer_epoch)
                        .map_err(|error| ClientError::Protocol(error.to_string()))?;
                    return Ok((id, epoch));
                }
                Ok(Err(status)) => last_error = status.into(),
                Err(_) => {
                    last_error = ClientError::Connection(format!("{node}: no response in time"))
                }
            }
        }

        Err(last_error)
    }
}
