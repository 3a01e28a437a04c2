//! Reports the states and the problems of a node's queues.

use std::collections::BTreeMap;

use quorate_types::words::counted;
use quorate_types::{GroupId, TopicPartition};

use crate::dead_letters::dead_reason;
use crate::dispatcher::Dispatcher;
use crate::status::{QueueProblem, QueueProblemKind, QueueStatus};

impl Dispatcher {
    /// The state of a queue in each partition in which it is loaded.
    pub fn statuses(&self, group: &GroupId) -> BTreeMap<TopicPartition, QueueStatus> {
        let Some(queue) = self.queues.get(group) else {
            return BTreeMap::new();
        };
        let ids = queue.partitions.keys();
        ids.filter_map(|id| Some((*id, queue.status(&self.shared, id)?)))
            .collect()
    }

    /// The problems of queues in the partitions that this node leads.
    pub fn problems(&mut self) -> Vec<QueueProblem> {
        let mut problems = Vec::new();
        let mut add = |group: &GroupId, partition, kind, detail| {
            let group = group.clone();
            problems.push(QueueProblem {
                group,
                partition,
                kind,
                detail,
            });
        };

        let shared = &mut self.shared;
        for (group, queue) in &self.queues {
            for (id, partition) in &queue.partitions {
                if let Some(error) = partition.dead_letter_error() {
                    add(
                        group,
                        *id,
                        QueueProblemKind::DeadLettersBlocked,
                        error.to_string(),
                    );
                } else if partition.is_stalled(shared, &queue.config)
                    && let Some((offset, reason)) =
                        queue.status(shared, id).and_then(|status| status.oldest)
                {
                    let detail = format!("the oldest record, at offset {offset}, {reason}");
                    add(group, *id, QueueProblemKind::Stalled, detail);
                }
            }
        }

        for ((group, id), detail) in shared.lasting_read_failures() {
            add(group, *id, QueueProblemKind::Unreadable, detail.to_owned());
        }

        for ((group, id), dropped) in shared.recently_dropped() {
            let (offset, cause) = dropped.last;
            let records = counted(dropped.count, "record was", "records were");
            let detail = format!(
                "{records} given up; the last one, at offset {offset}, {}",
                dead_reason(cause)
            );
            add(group, *id, QueueProblemKind::GivenUp, detail);
        }
        problems
    }
}
