//! Describes an outage in which too many nodes are down to elect a controller. The metadata cannot change then, so it
//! still shows those nodes as active, leading and in sync (M16).

use quorate_types::NodeId;
use quorate_types::words::{counted, nodes};

use crate::handle::QuorumHandle;

/// The controllers that are down, when too few remain to elect a leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MissingNodes {
    /// The controllers that are down, sorted by id.
    pub down: Vec<NodeId>,
    /// The number of controllers.
    controller_count: usize,
    /// Whether the cluster also has nodes that are not controllers.
    has_other_nodes: bool,
    /// Whether a missing controller may be frozen or cut off instead of stopped.
    may_be_frozen: bool,
    /// The missing controllers at whose address a node of another cluster responds (M33).
    pub foreign: Vec<NodeId>,
    /// The missing controllers that run on a different data directory, or on an outdated copy of their own (M1, M2).
    pub wrong_directory: Vec<NodeId>,
    /// The missing controllers that are running, but reject this node's certificate (SEC-11).
    pub rejecting: Vec<NodeId>,
}

impl MissingNodes {
    /// `None` if the controllers that are up can elect a leader.
    pub fn new(down: Vec<NodeId>, controller_count: usize, cluster_size: usize) -> Option<Self> {
        let has_majority = controller_count.saturating_sub(down.len()) > controller_count / 2;
        (!has_majority && !down.is_empty()).then_some(Self {
            down,
            controller_count,
            has_other_nodes: cluster_size > controller_count,
            may_be_frozen: false,
            foreign: Vec::new(),
            wrong_directory: Vec::new(),
            rejecting: Vec::new(),
        })
    }

    /// Sets whether a missing controller may be frozen or cut off instead of stopped.
    #[must_use]
    pub fn with_may_be_frozen(self, may_be_frozen: bool) -> Self {
        Self {
            may_be_frozen,
            ..self
        }
    }

    /// A short message for users, such as `2 of 3 nodes are down. Start one of them`.
    pub fn describe(&self) -> String {
        if !self.rejecting.is_empty() {
            let rejecting = nodes(self.rejecting.iter().copied(), "and");
            return format!("This node's certificate is rejected by {rejecting}. Replace it");
        }

        if !self.foreign.is_empty() {
            let foreign = nodes(self.foreign.iter().copied(), "and");
            return format!(
                "Another cluster responds in place of {foreign}, so there is no active controller"
            );
        }

        if !self.wrong_directory.is_empty() {
            let affected = nodes(self.wrong_directory.iter().copied(), "and");
            return format!(
                "There is no active controller, because the current data directory is missing on {affected}"
            );
        }

        let down = self.down.len();
        let majority = self.controller_count / 2 + 1;
        let tolerated_down = self.controller_count - majority;
        let to_start = down - tolerated_down;
        let kind = if self.has_other_nodes {
            "controller"
        } else {
            "node"
        };
        let (state, remedy) = match (self.may_be_frozen, down) {
            (false, 1) => ("is down", "Start"),
            (false, _) => ("are down", "Start"),
            (true, 1) => ("is not responding", "Start or resume"),
            (true, _) => ("are not responding", "Start or resume"),
        };
        let start = match (to_start, &self.down[..]) {
            (_, [node]) => format!("node {node}"),
            (1, _) => "one of them".to_owned(),
            (count, _) if count == down => "them".to_owned(),
            (count, _) => format!("{count} of them"),
        };

        let total = counted(self.controller_count as u64, kind, &format!("{kind}s"));
        format!("{down} of {total} {state}. {remedy} {start}")
    }

    /// Like [`Self::describe`], but prefixed with the effect if all writes have stopped. In a cluster that also has
    /// other nodes, or that only rejects this node, some partitions may still accept writes.
    pub fn headline(&self) -> String {
        let effect = if self.has_other_nodes || !self.rejecting.is_empty() {
            ""
        } else {
            "No writes: "
        };
        format!("{effect}{}", self.describe())
    }
}

impl QuorumHandle {
    /// The active controller, as far as this node knows. `None` during an election.
    pub fn controller(&self) -> Option<NodeId> {
        let leader = self.leadership().borrow().leader;
        // During an outage, the leader that Raft reports may be the node that is gone.
        if self.outage().is_some() {
            None
        } else {
            leader
        }
    }

    /// The missing nodes that prevent the election of a controller, if they have been down for several seconds.
    pub fn missing_nodes(&self) -> Option<MissingNodes> {
        let outage = self.outage()?;
        let voters = self.describe().voters.len();
        let mut down = outage.silent;
        let mut wrong_directory = outage.wrong_directory;

        // If the voters with a correct data directory form a majority, report only those of them that are down. Once they
        // have elected a leader, it readmits the nodes that have a wrong directory.
        if voters.saturating_sub(wrong_directory.len()) > voters / 2 {
            down.retain(|node| !wrong_directory.contains(node));
            wrong_directory.clear();
        }

        let missing = MissingNodes::new(down, voters, self.image().brokers().len());
        missing.map(|missing| MissingNodes {
            foreign: outage.foreign,
            rejecting: outage.rejecting,
            wrong_directory,
            ..missing.with_may_be_frozen(outage.may_be_frozen)
        })
    }

    /// One sentence for operators if this node cannot serve clients properly. Either too many controllers are missing, or
    /// this node has bootstrapped a new cluster at an address where an existing cluster expects one of its members (M33).
    pub fn outage_headline(&self) -> Option<String> {
        match self.second_cluster() {
            Some(conflict) => Some(conflict.headline()),
            None => self.missing_nodes().map(|missing| missing.headline()),
        }
    }

    /// Like [`Self::outage_headline`], but without the effect on writes, because clients also explain failed reads with it.
    pub fn outage_reason(&self) -> Option<String> {
        match self.second_cluster() {
            Some(conflict) => Some(conflict.headline()),
            None => self.missing_nodes().map(|missing| missing.describe()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn as_many_nodes_have_to_start_as_an_election_needs() {
        let describe = |numbers: &[u32], all, nodes| {
            let down = numbers.iter().map(|node| NodeId::new(*node)).collect();
            MissingNodes::new(down, all, nodes).map(|missing| missing.describe())
        };
        assert_eq!(describe(&[2], 3, 3), None);
        assert_eq!(describe(&[], 1, 1), None);
        for (down, all, nodes, text) in [
            (
                &[1, 2][..],
                3,
                3,
                "2 of 3 nodes are down. Start one of them",
            ),
            (&[2], 2, 2, "1 of 2 nodes is down. Start node 2"),
            (
                &[1, 2],
                3,
                9,
                "2 of 3 controllers are down. Start one of them",
            ),
            (
                &[1, 2, 3, 4],
                5,
                5,
                "4 of 5 nodes are down. Start 2 of them",
            ),
        ] {
            assert_eq!(describe(down, all, nodes).as_deref(), Some(text));
        }
        let frozen = MissingNodes::new(vec![NodeId::new(1), NodeId::new(2)], 3, 3);
        let text = "2 of 3 nodes are not responding. Start or resume one of them";
        assert_eq!(frozen.unwrap().with_may_be_frozen(true).describe(), text);
    }
}
