//! The administrative call that lists a cluster's clients.

use quorate_macros::boxed;
use quorate_net::MESSAGE_BYTES;
use quorate_proto::v1;
use quorate_proto::v1::cluster_client::ClusterClient;

use crate::admin::Resend;
use crate::client::Client;
use crate::error::ClientError;

impl Client {
    /// Lists the clients and principals of all nodes with their load, busiest first.
    ///
    /// # Errors
    /// [`ClientError::Refused`] without permission to describe the cluster.
    #[boxed]
    pub async fn list_clients(
        &self,
        request: &v1::ListClientsRequest,
    ) -> Result<v1::ListClientsResponse, ClientError> {
        self.call(Resend::Allowed, |channel| async move {
            let mut client = ClusterClient::new(channel).max_decoding_message_size(MESSAGE_BYTES);
            client.list_clients(request.clone()).await
        })
        .await
    }
}
