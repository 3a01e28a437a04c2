//! R18: whether a node may give final answers. It may have been replaced without knowing it.

use quorate_metadata::{MetadataImage, Shard};
use quorate_types::{Bug, GroupId, LeaderEpoch, NodeId, TopicPartition, is_injected};

/// The role of a node when a request arrived, according to its own image. Final answers depend on
/// it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Tenure {
    /// It led this partition at this epoch.
    Leader(TopicPartition, LeaderEpoch),
    /// It coordinated this group, whose shard was in this state.
    Coordinator(GroupId, Shard),
}

impl Tenure {
    /// Whether the node still has the role and may give a final answer. `fresh` is an image that a
    /// quorum has confirmed to be at least as new as the request, or `None` if no quorum answered.
    pub fn holds(&self, node: NodeId, fresh: Option<&MetadataImage>) -> bool {
        if is_injected(Bug::JudgeByOldImage) {
            return true;
        }
        let Some(image) = fresh else {
            return false;
        };
        match self {
            Self::Leader(id, epoch) => image
                .partition(id)
                .is_some_and(|now| now.leader == Some(node) && now.leader_epoch == *epoch),
            Self::Coordinator(group, at) => image.coordinator(group) == *at,
        }
    }
}
