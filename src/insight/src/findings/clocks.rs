//! Findings about the nodes' wall clocks: one that is wrong, and a cluster time on which no majority agrees (R15).

use std::time::Duration;

use quorate_liveness::CLOCK_TOLERANCE;
use quorate_types::words::duration;

use super::{Evidence, Severity};
use crate::incidents::Subject;

/// A time that is unknown for less than this is normal while nodes start.
const LASTING_DISAGREEMENT: Duration = Duration::from_secs(10);

impl Evidence<'_> {
    pub(super) fn check_clocks(&mut self) {
        if self.insight.state.broker.clock_disagreement() >= LASTING_DISAGREEMENT {
            let what = "The cluster's time is unknown, so retention by age has stopped".to_owned();
            let why = format!(
                "A majority of all nodes must be running, with clocks that differ by at most {}. Until then, no records \
                 expire by age, so disks may fill up, and queues do not deliver records that have a delivery time.",
                duration(CLOCK_TOLERANCE)
            );
            let advice = "Correct the clocks, and start the nodes that are down or remove them from the cluster.";
            self.add(Severity::Critical, Subject::Cluster, what, why, advice);
        }

        for (node, report) in self.reports {
            let Some(offset_ms) = report.clock_offset_ms else {
                continue;
            };
            let error = Duration::from_millis(offset_ms.unsigned_abs());
            if error <= CLOCK_TOLERANCE {
                continue;
            }

            let direction = if offset_ms > 0 { "ahead" } else { "behind" };
            let what = format!("The clock of node {node} is wrong");
            let why = format!(
                "It is {} {direction}. The node uses the cluster's time instead, but retention by age stops if too few \
                 correct clocks remain for a majority.",
                duration(error)
            );
            let advice =
                "Synchronize the machine's clock, for example with NTP. The node needs no restart.";
            self.add(Severity::Warning, Subject::Node(*node), what, why, advice);
        }
    }
}
