//! Findings about replica moves and drains that cannot make progress.

use std::collections::BTreeSet;

use quorate_balance::Outage;
use quorate_metadata::DiskState;
use quorate_types::words::sentence;

use super::{Evidence, Severity};
use crate::incidents::Subject;

impl Evidence<'_> {
    pub(super) fn check_moves(&mut self) {
        if self.missing.is_none()
            && let Some(outage) = Outage::of(self.image)
        {
            let what = "Lost replicas are not being replaced".to_owned();
            let why = format!(
                "{} This looks like an outage, and copying replicas would make it worse.",
                sentence(&outage.to_string())
            );
            let advice = "Start the nodes again. If a node is permanently lost, run `quorate broker remove NODE`.";
            self.add(Severity::Warning, Subject::Cluster, what, why, advice);
        }

        for drain in self.insight.drains(self.image) {
            if !drain.obstacles.is_empty() {
                let node = drain.node;
                let what = format!("The drain of node {node} cannot finish");
                let why: Vec<_> = drain
                    .obstacles
                    .iter()
                    .map(|obstacle| sentence(obstacle))
                    .collect();
                let advice = format!(
                    "Fix the cause, or cancel the drain with `quorate broker undrain {node}`."
                );
                self.add(
                    Severity::Warning,
                    Subject::Node(node),
                    what,
                    why.join(" "),
                    &advice,
                );
            }
        }

        let image = self.image;
        let moving = image.moves().iter().filter_map(|id| image.partition(id));
        let copies = moving.flat_map(|partition| {
            partition
                .nodes()
                .filter(|node| partition.is_added_copy(*node))
        });
        let lacks_space = |node: &_| {
            image
                .broker(*node)
                .is_some_and(|broker| broker.disk != DiskState::HasSpace)
        };
        for node in copies.filter(lacks_space).collect::<BTreeSet<_>>() {
            let what = format!("Moves to node {node} are waiting for disk space");
            let why = "Replicas are copied to a node only while its free disk space is at least twice the reserve.".to_owned();
            let advice = "Free some disk space, or move the partitions to another node. Run `quorate partition \
                 moves` to list them.";
            self.add(Severity::Warning, Subject::Node(node), what, why, advice);
        }
    }
}
