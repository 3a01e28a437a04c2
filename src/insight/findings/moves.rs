//! Moves and drains that cannot go on.

use std::collections::BTreeSet;

use quorate_balance::Outage;
use quorate_metadata::DiskState;
use quorate_types::words::sentence;

use super::{Evidence, Severity};
use crate::incidents::Subject;

impl Evidence<'_> {
    pub(super) fn check_moves(&mut self) {
        if let Some(outage) = Outage::of(self.image).filter(|_| self.missing.is_none()) {
            let what = "Lost replicas are not replaced".to_owned();
            let why = format!(
                "{} That looks like an outage, and copying would make it worse.",
                sentence(&outage.to_string())
            );
            let advice = "Start the nodes again. For one that is lost for good, run `quorate broker remove NODE`.";
            self.add(
                Severity::Warning,
                Subject::Cluster,
                (what, None),
                why,
                advice,
            );
        }
        for drain in self.insight.drains(self.image) {
            if !drain.obstacles.is_empty() {
                let node = drain.node;
                let what = format!("The drain of node {node} cannot end");
                let why: Vec<_> = drain.obstacles.iter().map(|it| sentence(it)).collect();
                let advice = format!(
                    "Remove the cause, or end the drain with `quorate broker undrain {node}`."
                );
                self.add(
                    Severity::Warning,
                    Subject::Node(node),
                    (what, None),
                    why.join(" "),
                    &advice,
                );
            }
        }
        let image = self.image;
        let moving = image.moves().iter().filter_map(|id| image.partition(id));
        let copies = moving.flat_map(|it| it.nodes().filter(|node| it.is_added_copy(*node)));
        let lacks_space = |node: &_| {
            image
                .broker(*node)
                .is_some_and(|it| it.disk != DiskState::HasSpace)
        };
        for node in copies.filter(lacks_space).collect::<BTreeSet<_>>() {
            let what = format!("Moves to node {node} wait for disk space");
            let why = "Copies leave twice the reserve of its disk free.".to_owned();
            let advice = "Free some space, or give the partitions another target. `quorate partition moves` lists them.";
            self.add(
                Severity::Warning,
                Subject::Node(node),
                (what, None),
                why,
                advice,
            );
        }
    }
}
