//! Checks that all nodes have built the same metadata image from the same log, by comparing their rolling hashes at the
//! same log index. Once two hashes differ, they differ at every later index.
//!
//! A node that differs from the active controller must stop. If most nodes differ from the controller, the controller
//! itself must stop, so that one faulty node cannot take down all the others. Therefore no node is told to stop until a
//! majority of the live nodes agrees with the controller, a majority differs from it, or all have been compared.

use std::collections::BTreeMap;

use quorate_types::{NodeId, RaftIndex};

/// Two rolling hashes that should be equal and are not.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Difference {
    /// The index in the metadata log at which the hashes were compared.
    pub index: RaftIndex,
    /// Hash of the controller's image.
    pub controller: u64,
    /// Hash of the broker's image.
    pub broker: u64,
}

/// The node that must stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// No node is known to be wrong.
    None,
    /// The broker that was just compared.
    BrokerIsWrong,
    ControllerIsWrong,
}

/// The comparisons made during one leadership term, at most one for each broker that was ever registered.
#[derive(Debug)]
pub(crate) struct ImageChecker {
    me: NodeId,
    comparisons: BTreeMap<NodeId, Comparison>,
}

/// The last comparison with a node.
#[derive(Debug, Clone, Copy)]
enum Comparison {
    /// The hashes were equal at this index. Later entries have not been compared yet.
    Same(RaftIndex),
    /// The hashes differ. This is the lowest index at which the difference was observed.
    Differs(RaftIndex),
}

impl ImageChecker {
    /// Starts without comparisons. `me` is the controller's own node.
    pub(crate) fn new(me: NodeId) -> Self {
        Self {
            me,
            comparisons: BTreeMap::new(),
        }
    }

    /// Records the result of a comparison at `index`, and decides whether a node must stop. `live_nodes` are the brokers
    /// that are not gone, including those that are starting.
    pub(crate) fn compare(
        &mut self,
        node: NodeId,
        index: RaftIndex,
        agrees: bool,
        live_nodes: &[NodeId],
    ) -> Verdict {
        // Forget the nodes that are gone, except those that differed: they remain evidence against the controller.
        self.comparisons.retain(|node, comparison| {
            live_nodes.contains(node) || matches!(comparison, Comparison::Differs(_))
        });

        let comparison = match self.comparisons.get(&node) {
            _ if agrees => Comparison::Same(index),
            Some(Comparison::Differs(first)) => Comparison::Differs(index.min(*first)),
            _ => Comparison::Differs(index),
        };
        self.comparisons.insert(node, comparison);
        self.comparisons.remove(&self.me);
        if agrees {
            return Verdict::None;
        }

        let differing = self
            .comparisons
            .values()
            .filter_map(|comparison| match comparison {
                Comparison::Differs(first) => Some(*first),
                Comparison::Same(_) => None,
            });
        let differing_count = differing.clone().count();
        let diverged_at = differing.min().unwrap_or(index);

        // A node that agreed only before the images diverged may agree or differ by now, so it is in neither count.
        let still_agrees = |comparison: &&Comparison| matches!(comparison, Comparison::Same(index) if *index >= diverged_at);
        // The 1 here and in `total` is the controller itself.
        let agreeing_count = 1 + self.comparisons.values().filter(still_agrees).count();

        let not_compared =
            |node: &&NodeId| **node != self.me && !self.comparisons.contains_key(*node);
        let total = 1 + self.comparisons.len() + live_nodes.iter().filter(not_compared).count();

        if differing_count * 2 > total {
            Verdict::ControllerIsWrong
        } else if agreeing_count * 2 > total || agreeing_count + differing_count == total {
            Verdict::BrokerIsWrong
        } else {
            Verdict::None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: NodeId = NodeId::new(1);
    const TWO: NodeId = NodeId::new(2);
    const THREE: NodeId = NodeId::new(3);
    const ALL: [NodeId; 3] = [ONE, TWO, THREE];

    fn at(index: u64) -> RaftIndex {
        RaftIndex::new(index)
    }

    #[test]
    fn a_comparison_from_before_the_images_diverged_counts_for_neither_side() {
        let mut agreement = ImageChecker::new(ONE);
        for index in [990, 995, 998] {
            for node in ALL {
                let verdict = agreement.compare(node, at(index), true, &ALL);
                assert_eq!(verdict, Verdict::None);
            }
        }
        let verdict = agreement.compare(TWO, at(1_000), false, &ALL);
        assert_eq!(verdict, Verdict::None);
        // Gone or not, node 2 counts as different.
        for living in [&ALL[..], &[ONE, THREE]] {
            let verdict = agreement.compare(THREE, at(1_001), false, living);
            assert_eq!(verdict, Verdict::ControllerIsWrong, "{living:?}");
        }
        // Node 3 has applied the entry at which node 2 differs, and agrees with the controller.
        let mut agreement = ImageChecker::new(ONE);
        agreement.compare(THREE, at(998), true, &ALL);
        agreement.compare(TWO, at(1_000), false, &ALL);
        agreement.compare(THREE, at(1_000), true, &ALL);
        let verdict = agreement.compare(TWO, at(1_003), false, &ALL);
        assert_eq!(verdict, Verdict::BrokerIsWrong);
    }

    #[test]
    fn one_broker_of_three_that_differs_stops() {
        let mut agreement = ImageChecker::new(ONE);
        assert_eq!(agreement.compare(THREE, at(9), false, &ALL), Verdict::None);
        assert_eq!(agreement.compare(TWO, at(9), true, &ALL), Verdict::None);
        let verdict = agreement.compare(THREE, at(9), false, &ALL);
        assert_eq!(verdict, Verdict::BrokerIsWrong);
        // After a restart node 3 agrees again, and counts like any other.
        assert_eq!(agreement.compare(THREE, at(9), true, &ALL), Verdict::None);
        let verdict = agreement.compare(TWO, at(9), false, &ALL);
        assert_eq!(verdict, Verdict::BrokerIsWrong);
    }

    #[test]
    fn a_controller_that_differs_from_most_nodes_stops_and_they_go_on() {
        let mut agreement = ImageChecker::new(ONE);
        assert_eq!(agreement.compare(TWO, at(9), false, &ALL), Verdict::None);
        let verdict = agreement.compare(THREE, at(9), false, &ALL);
        assert_eq!(verdict, Verdict::ControllerIsWrong);
    }

    #[test]
    fn the_first_comparison_never_stops_the_controller() {
        // The controller's own broker, and others, may be gone or not registered yet.
        for living in [&[THREE][..], &[TWO, THREE], &[ONE, TWO, THREE]] {
            let mut agreement = ImageChecker::new(ONE);
            let verdict = agreement.compare(THREE, at(9), false, living);
            assert_ne!(verdict, Verdict::ControllerIsWrong, "{living:?}");
        }
        // The verdict waits for a silent node until it is gone.
        let mut agreement = ImageChecker::new(ONE);
        assert_eq!(agreement.compare(THREE, at(9), false, &ALL), Verdict::None);
        let verdict = agreement.compare(THREE, at(9), false, &[ONE, THREE]);
        assert_eq!(verdict, Verdict::BrokerIsWrong);
    }

    #[test]
    fn with_two_nodes_the_broker_stops() {
        let mut agreement = ImageChecker::new(ONE);
        let verdict = agreement.compare(TWO, at(9), false, &[ONE, TWO]);
        assert_eq!(verdict, Verdict::BrokerIsWrong);
    }
}
