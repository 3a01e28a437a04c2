//! Findings about addresses that a node advertises to clients, but that do not work (OPS-50).

use quorate_types::words::sentence;

use super::{Evidence, Severity};
use crate::incidents::Subject;

impl Evidence<'_> {
    pub(super) fn check_addresses(&mut self) {
        for (node, report) in self.reports {
            for problem in &report.address_problems {
                let what = format!("Node {node} advertises an address that does not work");
                let why = format!(
                    "{} Clients can bootstrap, but then fail to connect to this node.",
                    sentence(problem)
                );
                let advice = "Correct the setting and restart the node. If a proxy should be at that address, start the proxy.";
                self.add(Severity::Warning, Subject::Node(*node), what, why, advice);
            }
        }
    }
}
