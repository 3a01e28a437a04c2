//! Queries for the nodes' history, and their results.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_types::{GroupId, NodeId, TopicName};
use tokio::time::Instant;

use crate::history::{HistoryPart, HistorySpan, Quantity};

/// Selects the series and the time span to read.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct HistoryQuery {
    /// How far back to read.
    pub span: HistorySpan,
    /// The topics to include, in addition to the node-level quantities.
    pub topics: BTreeSet<TopicName>,
    /// The groups to include.
    pub groups: BTreeSet<GroupId>,
    /// Selects only the last sample of every topic and group, and nothing else. `topics` and `groups` are ignored.
    pub latest: bool,
    /// With `latest`, also includes the current size of each topic.
    pub sizes: bool,
}

impl HistoryQuery {
    /// Selects only the node-level quantities.
    pub fn of_nodes(span: HistorySpan) -> Self {
        Self {
            span,
            topics: BTreeSet::new(),
            groups: BTreeSet::new(),
            latest: false,
            sizes: false,
        }
    }

    /// Selects the last sample of every topic and group. A sample is NaN if a leaderless partition makes it unknown.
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
    /// The sum of the histories of all nodes that responded.
    pub combined: HistoryPart,
    /// The nodes that did not respond in time.
    pub missing: Vec<NodeId>,
}

/// Recent query results, each with the time at which it was read.
pub(crate) type CachedHistories = BTreeMap<HistoryQuery, (Instant, Arc<ClusterHistory>)>;
