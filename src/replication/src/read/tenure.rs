//! Decides whether a node may send a response that clients treat as final and do not retry (R18). That requires that
//! its *tenure* as the leader or coordinator has not ended. A node with a stale image may have been replaced without
//! knowing it.

use quorate_metadata::{MetadataImage, Shard};
use quorate_types::{Bug, GroupId, LeaderEpoch, NodeId, TopicPartition, is_injected};

/// The role that a node had when a request arrived, according to its own image. A final response is valid only if the
/// node still has that role.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Tenure {
    /// The node led this partition in this epoch.
    Leader(TopicPartition, LeaderEpoch),
    /// The node coordinated this group, whose shard was in this state.
    Coordinator(GroupId, Shard),
}

impl Tenure {
    /// Whether the node still has the role, and may therefore send a final response. `confirmed_image` is an image that
    /// a quorum has confirmed to be at least as new as the request, or `None` if no quorum responded.
    pub fn holds(&self, node: NodeId, confirmed_image: Option<&MetadataImage>) -> bool {
        if is_injected(Bug::JudgeByOldImage) {
            return true;
        }
        let Some(image) = confirmed_image else {
            return false;
        };

        match self {
            Self::Leader(id, epoch) => image.partition(id).is_some_and(|registration| {
                registration.leader == Some(node) && registration.leader_epoch == *epoch
            }),
            Self::Coordinator(group, shard) => image.coordinator(group) == *shard,
        }
    }
}
