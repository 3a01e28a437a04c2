//! Which part of the nodes' history to read, and the result.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_types::{GroupId, NodeId, TopicName};
use tokio::time::Instant;

use crate::history::{HistoryPart, HistorySpan, Quantity};

/// Which history to read.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct HistoryQuery {
    /// How far back.
    pub span: HistorySpan,
    /// These topics, besides the nodes' own quantities.
    pub topics: BTreeSet<TopicName>,
    /// These groups.
    pub groups: BTreeSet<GroupId>,
    /// All topics and groups instead, with their last sample only.
    pub latest: bool,
    /// With `latest`, also the present size of each topic.
    pub sizes: bool,
}

impl HistoryQuery {
    /// The history of the nodes alone.
    pub fn of_nodes(span: HistorySpan) -> Self {
        Self {
            span,
            topics: BTreeSet::new(),
            groups: BTreeSet::new(),
            latest: false,
            sizes: false,
        }
    }

    /// The last sample of every topic and group. NaN: unknown, because a partition has no leader.
    pub fn latest() -> Self {
        Self {
            latest: true,
            ..Self::of_nodes(HistorySpan::Hour)
        }
    }

    pub(crate) fn wants(&self, quantity: &Quantity) -> bool {
        match quantity {
            Quantity::TopicRecords(topic) | Quantity::TopicLag(topic) => {
                self.latest || self.topics.contains(topic)
            }
            Quantity::GroupLag(group) | Quantity::GroupBehind(group) => {
                self.latest || self.groups.contains(group)
            }
            _ => !self.latest,
        }
    }
}

/// The history of the cluster.
#[derive(Debug, Clone, Default)]
pub struct ClusterHistory {
    /// All nodes that have answered, added up.
    pub part: HistoryPart,
    /// Nodes that have not answered in time.
    pub missing: Vec<NodeId>,
}

/// The last histories, with the times at which they were read.
pub(crate) type CachedHistories = BTreeMap<HistoryQuery, (Instant, Arc<ClusterHistory>)>;
