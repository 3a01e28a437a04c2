//! Collects the state of links from the nodes that run them.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_link::{LinkDescription, NodeStatus};
use quorate_macros::boxed;
use quorate_metadata::MetadataImage;
use quorate_types::{LinkName, NodeId};

use crate::gateway::Gateway;
use crate::links::peers::{PeerRequest, ask_all};

/// How long a description waits for a node's status.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// Describes links for the node's own findings and metrics. It checks no permissions.
#[derive(Clone, Copy)]
pub struct LinkInspector<'a> {
    gateway: &'a Gateway,
}

impl<'a> LinkInspector<'a> {
    /// Creates an inspector.
    pub fn new(gateway: &'a Gateway) -> Self {
        Self { gateway }
    }

    /// This node's part in each link. It asks no other node.
    pub fn statuses(self) -> Vec<(LinkName, NodeStatus)> {
        self.gateway.links().statuses(None)
    }

    /// Describes all links, with one call to each active node. Those that do not respond within a second are left out.
    /// Without links, it returns at once.
    #[boxed('a)]
    pub async fn describe_all(self) -> Vec<LinkDescription> {
        self.describe(&self.gateway.image(), None).await
    }

    pub(super) async fn describe(
        self,
        image: &MetadataImage,
        name: Option<&LinkName>,
    ) -> Vec<LinkDescription> {
        if image.links().all().next().is_none() {
            return Vec::new();
        }

        let request = PeerRequest::Statuses(name.cloned());
        let mut statuses: BTreeMap<LinkName, BTreeMap<NodeId, NodeStatus>> = BTreeMap::new();
        for (node, response) in ask_all::<Vec<_>>(self.gateway, &request, STATUS_TIMEOUT).await {
            for (link, status) in response.unwrap_or_default() {
                statuses.entry(link).or_default().insert(node, status);
            }
        }

        let time = self.gateway.time();
        let links = image.links().all();
        links
            .filter(|link| name.is_none_or(|name| *name == link.name))
            .map(|link| {
                let statuses = statuses.remove(&link.name).unwrap_or_default();
                LinkDescription::new(image, link, &statuses, time)
            })
            .collect()
    }
}
