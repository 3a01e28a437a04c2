//! The calls that back up a cluster: downloading its metadata, and uploading records and metadata to its object store.

use quorate_macros::boxed;
use quorate_net::MESSAGE_BYTES;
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

    /// Describes how much of each topic has a copy in the object store or at a standby cluster.
    ///
    /// # Errors
    /// [`ClientError::Refused`] without the Describe permission on the cluster, or another error if no node answers.
    #[boxed]
    pub async fn describe_protection(&self) -> Result<v1::Protection, ClientError> {
        self.call(Resend::Allowed, |channel| async move {
            ClusterClient::new(channel)
                .max_decoding_message_size(MESSAGE_BYTES)
                .describe_protection(v1::DescribeProtectionRequest {})
                .await
        })
        .await
    }

    /// Starts uploading all records that wait for the object store. [`Self::describe_protection`] shows the progress.
    ///
    /// # Errors
    /// [`ClientError::Refused`] without the Alter permission on the cluster, or another error if no node answers.
    #[boxed]
    pub async fn upload_records(&self) -> Result<v1::Protection, ClientError> {
        self.call(Resend::Allowed, |channel| async move {
            ClusterClient::new(channel)
                .max_decoding_message_size(MESSAGE_BYTES)
                .upload_records(v1::UploadRecordsRequest {})
                .await
        })
        .await
    }

    /// Writes a backup of the current metadata to the object store, and returns its path there.
    ///
    /// # Errors
    /// [`ClientError::Refused`] without the Alter permission on the cluster, or another error if no node can write it.
    #[boxed]
    pub async fn upload_metadata(&self) -> Result<String, ClientError> {
        let upload = |channel| async move {
            ClusterClient::new(channel)
                .upload_metadata(v1::UploadMetadataRequest {})
                .await
        };
        Ok(self.call(Resend::Allowed, upload).await?.path)
    }
}
