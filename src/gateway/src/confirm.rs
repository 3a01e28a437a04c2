//! Confirms final responses with the quorum (R18).
//!
//! A node answers clients from its metadata image, which may be stale. Before it gives a response that a client treats
//! as final, the quorum must confirm that the image was current after the request arrived. Otherwise, the client gets a
//! retriable error.

use std::sync::Arc;

use futures::future::BoxFuture;
use quorate_metadata::{MetadataImage, Shard};
use quorate_replication::Tenure;
use quorate_types::{ErrorCode, GroupId, RequestError};

use crate::caller::Caller;
use crate::calls::PartitionMetadata;
use crate::gateway::Gateway;

impl Caller {
    /// Runs the lookup of a topic or partition. If that finds nothing, repeats it on a fresh image, because a stale one
    /// cannot prove that something does not exist.
    ///
    /// # Errors
    /// Those of `look_up`; `LEADER_NOT_AVAILABLE` if the quorum cannot confirm the error.
    pub(crate) async fn confirm_missing<T>(
        &self,
        look_up: impl Fn() -> Result<T, RequestError>,
    ) -> Result<T, RequestError> {
        use ErrorCode::{InconsistentTopicId, UnknownTopicId, UnknownTopicOrPartition};

        let error = match self.confirm_refusal(&look_up).await {
            Err(error) => error,
            result => return result,
        };
        match error.code {
            UnknownTopicOrPartition | UnknownTopicId | InconsistentTopicId => {}
            _ => return Err(error),
        }

        // If nodes of a second cluster have been seen, the client may mean that cluster, where its topic still exists
        // (M33).
        if let Some(conflict) = self.gateway.quorum().second_cluster() {
            let message = format!("{} ({})", conflict.headline(), error.message);
            return Err(RequestError::new(ErrorCode::LeaderNotAvailable, message));
        }

        if self.fresh_metadata().await.is_some() {
            return look_up();
        }

        let message = format!(
            "{}, according to node {}, but the metadata quorum could not confirm this; try again",
            error.message,
            self.gateway.me()
        );
        Err(RequestError::new(ErrorCode::LeaderNotAvailable, message))
    }
}

/// Rejects a write if this cluster was probably formed by accident: it is new, and nodes of the original cluster still
/// exist (M33).
///
/// # Errors
/// `LEADER_NOT_AVAILABLE`, so that clients retry until the original cluster is back.
pub(crate) fn refuse_accidental_cluster(gateway: &Gateway) -> Result<(), RequestError> {
    match gateway.quorum().accidental_cluster() {
        Some(conflict) => Err(RequestError::new(
            ErrorCode::LeaderNotAvailable,
            conflict.headline(),
        )),
        None => Ok(()),
    }
}

impl Gateway {
    /// An image with every change that was committed before this call, or `None` if the quorum does not confirm one in
    /// time. The future is rarely needed, and is boxed so that it does not enlarge the futures of all requests.
    pub(crate) fn fresh_image(&self) -> BoxFuture<'_, Option<Arc<MetadataImage>>> {
        Box::pin(self.quorum().fresh_image())
    }

    /// Confirms that this node has led the partition since `partition` was looked up.
    ///
    /// # Errors
    /// `NOT_LEADER_OR_FOLLOWER` if another node is the leader or the quorum does not respond.
    pub(crate) async fn confirm_leading(
        &self,
        partition: &PartitionMetadata,
    ) -> Result<Arc<MetadataImage>, RequestError> {
        let Some(image) = self.fresh_image().await else {
            let message = format!(
                "node {} cannot confirm that it still leads {}-{} because the metadata quorum did not respond; \
                 try again",
                self.me(),
                partition.topic.name,
                partition.id.partition
            );
            return Err(RequestError::new(ErrorCode::NotLeaderOrFollower, message));
        };

        // The role that this node had at the lookup, which it must still have in the fresh image.
        let tenure = Tenure::Leader(partition.id, partition.registration.leader_epoch);
        if tenure.holds(self.me(), Some(&image)) {
            Ok(image)
        } else {
            Err(self.not_leader(partition))
        }
    }

    /// Confirms that this node has been the group's coordinator since `shard` was looked up.
    ///
    /// # Errors
    /// `NOT_COORDINATOR`; `COORDINATOR_NOT_AVAILABLE` if the quorum does not respond.
    pub(crate) async fn confirm_coordinating(
        &self,
        group: &GroupId,
        shard: Shard,
    ) -> Result<(), RequestError> {
        let image = self.fresh_image().await;
        let tenure = Tenure::Coordinator(group.clone(), shard);
        if tenure.holds(self.me(), image.as_deref()) {
            return Ok(());
        }

        let code = match image {
            Some(_) => ErrorCode::NotCoordinator,
            None => ErrorCode::CoordinatorNotAvailable,
        };
        Err(self.coordinator_error(group, code))
    }
}
