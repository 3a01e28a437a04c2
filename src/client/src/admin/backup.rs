//! The call that downloads a backup of the cluster's metadata.

use quorate_macros::boxed;
use quorate_proto::v1;
use quorate_proto::v1::cluster_client::ClusterClient;

use crate::admin::Resend;
use crate::client::Client;
use crate::error::ClientError;

impl Client {
    /// Returns a backup of the cluster's metadata, as the content of a file for `quorate recover --image`. It includes
    /// the users' credentials, but no records.
    ///
    /// # Errors
    /// [`ClientError::Refused`] if the caller is not a super user or the metadata quorum has no leader, or another
    /// error if no node answers or the transfer breaks off.
    #[boxed]
    pub async fn backup(&self) -> Result<Vec<u8>, ClientError> {
        let start = |channel| async move {
            ClusterClient::new(channel)
                .backup(v1::BackupRequest {})
                .await
        };
        let mut chunks = self.call(Resend::Allowed, start).await?;

        let mut file = Vec::new();
        while let Some(chunk) = chunks.message().await? {
            file.extend_from_slice(&chunk.data);
        }
        Ok(file)
    }
}
