//! Shows the queues and links of the gateway to the insight service. Neither of the two crates may depend on the other.

use quorate_gateway::{Gateway, LinkInspector, QueueInspector};
use quorate_insight::{LinkStatuses, LocalQueues};
use quorate_link::{LinkDescription, NodeStatus};
use quorate_macros::boxed_methods;
use quorate_queue::{QueueProblem, QueueStatus};
use quorate_types::{GroupId, LinkName, TopicPartition};

#[derive(Clone)]
pub(crate) struct GatewayInspector(pub(crate) Gateway);

impl LocalQueues for GatewayInspector {
    fn statuses(&self) -> Vec<(GroupId, TopicPartition, QueueStatus)> {
        QueueInspector::new(&self.0).statuses(None)
    }

    fn problems(&self) -> Vec<QueueProblem> {
        QueueInspector::new(&self.0).problems()
    }
}

#[boxed_methods]
impl LinkStatuses for GatewayInspector {
    fn own_statuses(&self) -> Vec<(LinkName, NodeStatus)> {
        LinkInspector::new(&self.0).statuses()
    }

    async fn describe(&self) -> Vec<LinkDescription> {
        LinkInspector::new(&self.0).describe_all().await
    }
}
