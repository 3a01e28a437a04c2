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
    /// With `latest`, leaves out the lag in records, which each node would have to measure for the query.
    pub without_lag: bool,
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
            without_lag: false,
        }
    }

    /// Selects the last sample of every topic and group, and their current lag. A sample is NaN if it is unknown, for
    /// example because a partition has no leader or its leader has not responded.
    pub fn latest() -> Self {
        Self {
            latest: true,
            ..Self::of_nodes(HistorySpan::Hour)
        }
    }

    /// Whether the nodes measure the lag for this query. A sample could be from before a change of leaders, in which case
    /// no node would report the affected partitions.
    pub(crate) fn measures_lag(&self) -> bool {
        self.latest && !self.without_lag
    }

    pub(crate) fn wants(&self, quantity: &Quantity) -> bool {
        match quantity {
            _ if self.latest && quantity.is_lag() => false,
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
