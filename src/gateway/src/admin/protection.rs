//! Describes the copies of partitions outside the cluster, and uploads records and metadata on request (TS-33).

use std::time::Duration;

use quorate_auth::{Operation, Resource};
use quorate_broker::PartitionProtection;
use quorate_controller::back_up_to_store;
use quorate_macros::boxed;
use quorate_types::{RequestError, TopicPartition};

use crate::caller::Replicas;

/// How long the metadata quorum may take to confirm that this node's image is current.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);

impl<'a> Replicas<'a> {
    /// Describes the copies of the partitions that this node leads, in the order of their IDs.
    ///
    /// # Errors
    /// `CLUSTER_AUTHORIZATION_FAILED`.
    #[boxed('a)]
    pub async fn own_protection(
        self,
    ) -> Result<Vec<(TopicPartition, PartitionProtection)>, RequestError> {
        self.caller
            .authorize(Operation::Describe, Resource::CLUSTER)
            .await?;

        let image = self.caller.metadata();
        let broker = self.gateway.broker();
        let partitions = image.partitions().keys();
        Ok(partitions
            .filter_map(|id| Some((*id, broker.protection(id)?)))
            .collect())
    }

    /// Starts uploading all committed records of the remote logs that this node leads.
    ///
    /// # Errors
    /// `CLUSTER_AUTHORIZATION_FAILED`.
    #[boxed('a)]
    pub async fn upload_own_records(self) -> Result<(), RequestError> {
        self.caller
            .authorize(Operation::Alter, Resource::CLUSTER)
            .await?;

        self.gateway.broker().request_uploads();
        Ok(())
    }

    /// Writes a backup to the object store that has every change from before this call. Returns its path.
    ///
    /// # Errors
    /// `CLUSTER_AUTHORIZATION_FAILED`; `REQUEST_TIMED_OUT` if the quorum does not confirm that the metadata is current;
    /// `KAFKA_STORAGE_ERROR` if this node cannot write to the store.
    #[boxed('a)]
    pub async fn upload_metadata(self) -> Result<String, RequestError> {
        self.caller
            .authorize(Operation::Alter, Resource::CLUSTER)
            .await?;

        self.caller.catch_up(QUORUM_TIMEOUT).await?;
        back_up_to_store(self.gateway.quorum(), self.gateway.broker().store()).await
    }
}
