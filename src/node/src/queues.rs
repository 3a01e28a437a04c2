//! Shows the queues of the gateway to the insight service. Neither of the two crates may depend on the other.

use quorate_gateway::{Gateway, QueueInspector};
use quorate_insight::LocalQueues;
use quorate_queue::{QueueProblem, QueueStatus};
use quorate_types::{GroupId, TopicPartition};

pub(crate) struct GatewayQueues(pub(crate) Gateway);

impl LocalQueues for GatewayQueues {
    fn statuses(&self) -> Vec<(GroupId, TopicPartition, QueueStatus)> {
        QueueInspector::new(&self.0).statuses(None)
    }

    fn problems(&self) -> Vec<QueueProblem> {
        QueueInspector::new(&self.0).problems()
    }
}
