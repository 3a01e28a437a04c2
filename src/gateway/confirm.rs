//! R18: a node answers clients from its metadata image, which may be out of date. Before it gives an
//! answer that a client treats as final, a quorum must confirm that the image was current after the
//! request arrived. Otherwise the client gets a retriable error.

use std::sync::Arc;

use futures::future::BoxFuture;
use quorate_metadata::{MetadataImage, Shard};
use quorate_replication::Tenure;
use quorate_types::{ErrorCode, GroupId, RequestError};

use crate::caller::Caller;
use crate::calls::PartitionMetadata;
use crate::gateway::Gateway;

impl Caller {
    /// Looks up a topic or partition. If it is missing, this node's image may be old: only a fresh
    /// one can tell that it does not exist.
    ///
    /// # Errors
    /// Those of `look_up`; `LEADER_NOT_AVAILABLE` if no quorum confirms them.
    pub(crate) async fn confirm_missing<T>(
        &self,
        look_up: impl Fn() -> Result<T, RequestError>,
    ) -> Result<T, RequestError> {
        use ErrorCode::{InconsistentTopicId, UnknownTopicId, UnknownTopicOrPartition};
        let missing = match self.confirm_refusal(&look_up).await {
            Err(error) => error,
            found => return found,
        };
        match missing.code {
            UnknownTopicOrPartition | UnknownTopicId | InconsistentTopicId => {}
            _ => return Err(missing),
        }
        // M33: the client probably means the other cluster, where its topic still exists.
        if let Some(conflict) = self.gateway.quorum().second_cluster() {
            let message = format!("{} ({})", conflict.headline(), missing.message);
            return Err(RequestError::new(ErrorCode::LeaderNotAvailable, message));
        }
        if self.fresh_metadata().await.is_some() {
            return look_up();
        }
        let message = format!(
            "{}, according to node {}, but the metadata quorum could not confirm this; try again",
            missing.message,
            self.gateway.me()
        );
        Err(RequestError::new(ErrorCode::LeaderNotAvailable, message))
    }
}

/// Refuses a write to a second cluster that was founded by accident (M33).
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
    /// An image with all changes that the quorum decided before this call; `None` if no quorum confirms one in time.
    /// Rarely needed. It is boxed so that it does not enlarge the futures of all requests.
    pub(crate) fn fresh_image(&self) -> BoxFuture<'_, Option<Arc<MetadataImage>>> {
        Box::pin(self.quorum().fresh_image())
    }

    /// Confirms that this node has led the partition since `partition` was looked up.
    ///
    /// # Errors
    /// `NOT_LEADER_OR_FOLLOWER`: another node leads, or no quorum confirms that this one does.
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
        let tenure = Tenure::Leader(partition.id, partition.registration.leader_epoch);
        if tenure.holds(self.me(), Some(&image)) {
            Ok(image)
        } else {
            Err(self.not_leader(partition))
        }
    }

    /// Confirms that this node has coordinated the group since its shard was in this state.
    ///
    /// # Errors
    /// `NOT_COORDINATOR`, or `COORDINATOR_NOT_AVAILABLE` if no quorum confirms it.
    pub(crate) async fn confirm_coordinating(
        &self,
        group: &GroupId,
        shard: Shard,
    ) -> Result<(), RequestError> {
        let fresh = self.fresh_image().await;
        let tenure = Tenure::Coordinator(group.clone(), shard);
        if tenure.holds(self.me(), fresh.as_deref()) {
            return Ok(());
        }
        let code = match fresh {
            Some(_) => ErrorCode::NotCoordinator,
            None => ErrorCode::CoordinatorNotAvailable,
        };
        Err(self.coordinator_error(group, code))
    }
}
