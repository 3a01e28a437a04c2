//! The data of `quorate top`, and the lists in which it is shown.

use quorate_proto::v1;

use crate::commands::latest::Latest;

/// The lists that the screen can show.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum View {
    Nodes,
    Topics,
    Groups,
    Events,
}

pub(super) const VIEWS: [(View, &str); 4] = [
    (View::Nodes, "Nodes"),
    (View::Topics, "Topics"),
    (View::Groups, "Groups"),
    (View::Events, "Events"),
];

/// The state of the cluster at the last refresh.
#[derive(Debug, Default)]
pub(super) struct Snapshot {
    pub(super) cluster: v1::DescribeClusterResponse,
    pub(super) topics: Vec<v1::TopicSummary>,
    pub(super) groups: Vec<v1::GroupSummary>,
    pub(super) incidents: Vec<v1::Incident>,
    pub(super) latest: Latest,
}
