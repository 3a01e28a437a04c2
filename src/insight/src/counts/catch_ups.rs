//! Tracks the number of each node's replicas that are not in sync, over time (R6).
//!
//! A node that is merely catching up looks the same in the image as one that never will, so each node watches for how long
//! the others make no progress.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_types::{BrokerEpoch, NodeId};

/// A node is stuck when it has had replicas outside their ISRs for this many seconds without getting any of them in.
const STUCK_SECONDS: u64 = 15;
/// A node has recovered when all its replicas have been in sync for this many seconds. One that falls out sooner continues
/// where it was.
const RECOVERED_SECONDS: u64 = 60;

/// One process's attempt to get its replicas in sync.
struct CatchUp {
    epoch: BrokerEpoch,
    /// The lowest number of replicas outside their ISRs so far, other than zero.
    fewest_behind: u32,
    /// The seconds with such replicas since that number last fell.
    seconds_behind: u64,
    /// The seconds since the node last had such replicas.
    seconds_in_sync: u64,
}

/// The nodes that have recently had replicas outside their ISRs.
#[derive(Default)]
pub(crate) struct CatchUps(BTreeMap<NodeId, CatchUp>);

impl CatchUps {
    /// Counts a second in which an active node had this many replicas outside their ISRs.
    pub(crate) fn add_second(&mut self, node: NodeId, epoch: BrokerEpoch, behind: u32) {
        let Some(catch_up) = self
            .0
            .get_mut(&node)
            .filter(|catch_up| catch_up.epoch == epoch)
        else {
            self.0.remove(&node);
            if behind > 0 {
                let catch_up = CatchUp {
                    epoch,
                    fewest_behind: behind,
                    seconds_behind: 0,
                    seconds_in_sync: 0,
                };
                self.0.insert(node, catch_up);
            }
            return;
        };

        if behind == 0 {
            catch_up.seconds_in_sync += 1;
            if catch_up.seconds_in_sync >= RECOVERED_SECONDS {
                self.0.remove(&node);
            }
            return;
        }

        catch_up.seconds_in_sync = 0;
        catch_up.seconds_behind += 1;
        if behind < catch_up.fewest_behind {
            catch_up.fewest_behind = behind;
            catch_up.seconds_behind = 0;
        }
    }

    /// Forgets the nodes for which `is_registered` does not hold.
    pub(crate) fn retain(&mut self, is_registered: impl Fn(NodeId) -> bool) {
        self.0.retain(|node, _| is_registered(*node));
    }

    /// The nodes that are stuck whenever they have replicas outside their ISRs, each with the time for which it has made no progress.
    pub(crate) fn stuck(&self) -> impl Iterator<Item = (NodeId, Duration)> {
        let stuck = self
            .0
            .iter()
            .filter(|(_, catch_up)| catch_up.seconds_behind >= STUCK_SECONDS);
        stuck.map(|(node, catch_up)| (*node, Duration::from_secs(catch_up.seconds_behind)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether a node is stuck after these numbers of replicas were behind, each for a number of seconds.
    fn is_stuck_after(periods: &[(u32, u64)]) -> bool {
        let mut catch_ups = CatchUps::default();
        for (behind, seconds) in periods {
            for _ in 0..*seconds {
                catch_ups.add_second(NodeId::new(3), BrokerEpoch::ZERO, *behind);
            }
        }
        catch_ups.stuck().count() == 1
    }

    #[test]
    fn a_node_is_stuck_if_it_makes_no_progress_or_keeps_falling_out() {
        assert!(is_stuck_after(&[(1, 16)]));
        assert!(!is_stuck_after(&[(3, 10), (2, 10), (1, 10)]));
        assert!(is_stuck_after(&[(1, 10), (0, 5), (1, 10)]));
        assert!(!is_stuck_after(&[(1, 100), (0, 60), (1, 10)]));
    }
}
