//! Findings about queues that are stalled, give up records, or cannot read records or write dead letters (Q4, Q10, Q11).

use std::collections::BTreeMap;

use quorate_metadata::MetadataImage;
use quorate_queue::{QueueProblem, QueueProblemKind};
use quorate_types::words::{counted, sentence};
use quorate_types::{GroupId, NodeId, TopicName};

use super::{Finding, Severity};
use crate::incidents::Subject;
use crate::reports::NodeReport;

/// The maximum number of queues that are reported for each kind of problem.
const MAX_REPORTED: usize = 10;

/// The problems in the nodes' reports, by kind, queue and partition.
type Problems<'a> = BTreeMap<QueueProblemKind, BTreeMap<&'a GroupId, Vec<&'a QueueProblem>>>;

fn by_kind_and_queue<'a>(problems: impl Iterator<Item = &'a QueueProblem>) -> Problems<'a> {
    let mut problems: Vec<_> = problems.collect();
    problems.sort_by_key(|problem| (problem.kind, &problem.group, problem.partition));
    // Two nodes can report the same partition while its leader changes.
    problems.dedup_by_key(|problem| (problem.kind, &problem.group, problem.partition));

    let mut kinds = Problems::new();
    for problem in problems {
        let queues = kinds.entry(problem.kind).or_default();
        queues.entry(&problem.group).or_default().push(problem);
    }
    kinds
}

/// Describes a problem in a partition of `topic`. The queue has the same kind of problem in `others` more partitions.
fn finding(problem: &QueueProblem, topic: &TopicName, others: usize) -> Finding {
    let group = &problem.group;
    let (state, cause, advice) = match problem.kind {
        QueueProblemKind::Stalled => (
            "is stalled",
            "It delivers no new records, because it has reached its limit of unfinished records and has finished \
             none for a minute.",
            format!(
                "Run `quorate group describe {group}` to see what the records wait for. Start or fix the workers, \
                 or move records with long delays to a topic of their own."
            ),
        ),
        QueueProblemKind::GivenUp => (
            "has given up records",
            "Without a dead-letter topic, it skips records that are rejected or reach the delivery limit.",
            format!(
                "Find out why the workers fail on these records, which remain in their topic. To collect such \
                 records in the future, create a topic with `--config errors.deadletterqueue.group.enable=true`, and \
                 run `quorate group alter {group} --config errors.deadletterqueue.topic.name=TOPIC`."
            ),
        ),
        QueueProblemKind::Unreadable => (
            "cannot read some of its records",
            "They remain unfinished and lose no attempts.",
            "Look for a problem of the object store or of the leader's disk, and fix that. The queue retries \
             automatically."
                .to_owned(),
        ),
        QueueProblemKind::DeadLettersBlocked => (
            "cannot write its dead letters",
            "Records that were given up remain unfinished until they are in the dead-letter topic.",
            "Make sure that the dead-letter topic exists, accepts writes, and has the setting \
             `errors.deadletterqueue.group.enable=true`. If a permission is missing, grant it, or set the dead-letter \
             topic again as a user who has it. The queue retries automatically."
                .to_owned(),
        ),
    };

    let partition = problem.partition.partition;
    let mut why = format!("{cause} In {topic}-{partition}, {}", problem.detail);
    if others > 0 {
        let others = counted(others as u64, "more partition is", "more partitions are");
        why = format!("{} At least {others} affected", sentence(&why));
    }

    Finding {
        severity: Severity::Warning,
        subject: Subject::Group(group.clone()),
        other_nodes: Vec::new(),
        transaction: None,
        summary: format!("Queue {group} {state}"),
        since: None,
        details: sentence(&why),
        advice,
    }
}

/// Returns one finding for each queue and kind of problem that the partition leaders report.
pub(super) fn findings(
    image: &MetadataImage,
    reports: &BTreeMap<NodeId, NodeReport>,
) -> Vec<Finding> {
    let problems = reports.values().flat_map(|report| &report.queue_problems);

    let mut findings = Vec::new();
    for queues in by_kind_and_queue(problems).values() {
        let queue_findings = queues.values().filter_map(|problems| {
            let (first, others) = problems.split_first()?;
            let topic = image.topic(first.partition.topic_id)?;
            Some(finding(first, &topic.name, others.len()))
        });
        findings.extend(queue_findings.take(MAX_REPORTED));
    }
    findings
}

/// Whether a queue is stalled in some partition, where more workers would not help.
pub(super) fn is_stalled(reports: &BTreeMap<NodeId, NodeReport>, group: &GroupId) -> bool {
    let mut problems = reports.values().flat_map(|report| &report.queue_problems);
    problems.any(|problem| problem.kind == QueueProblemKind::Stalled && problem.group == *group)
}

#[cfg(test)]
mod tests {
    use quorate_types::{PartitionId, TopicId, TopicPartition};

    use super::*;

    fn problem(kind: QueueProblemKind, group: &str, partition: u32) -> QueueProblem {
        let topic_id = TopicId::from_bytes([7; 16]);
        QueueProblem {
            group: GroupId::new(group).unwrap(),
            partition: TopicPartition::new(topic_id, PartitionId::new(partition)),
            kind,
            detail: "12 records were given up".to_owned(),
        }
    }

    #[test]
    fn a_partition_that_two_nodes_report_counts_once() {
        use QueueProblemKind::{GivenUp, Stalled};
        let problems = [
            problem(GivenUp, "a", 2),
            problem(Stalled, "a", 2),
            problem(GivenUp, "b", 0),
            problem(GivenUp, "a", 1),
            problem(GivenUp, "a", 2),
        ];

        let kinds = by_kind_and_queue(problems.iter());

        let counts = |kind| kinds[&kind].values().map(Vec::len).collect::<Vec<_>>();
        assert_eq!(counts(GivenUp), [2, 1]);
        assert_eq!(counts(Stalled), [1]);
    }

    #[test]
    fn a_finding_names_one_partition_and_counts_the_others() {
        let problem = problem(QueueProblemKind::GivenUp, "mail", 3);
        let topic = TopicName::new("jobs").unwrap();

        let single = finding(&problem, &topic, 0);
        assert_eq!(single.summary, "Queue mail has given up records");
        let ending = " In jobs-3, 12 records were given up.";
        assert!(single.details.ends_with(ending), "{}", single.details);

        let several = finding(&problem, &topic, 2);
        let why = format!(
            "{} At least 2 more partitions are affected.",
            single.details
        );
        assert_eq!(several.details, why);
    }
}
