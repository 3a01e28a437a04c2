//! Findings about links. A link has at most one finding of each kind, however many topics are affected.

#[cfg(test)]
mod tests;

use std::time::Duration;

use quorate_link::{
    GroupState, LinkDescription, MirrorDescription, PartitionDescription, Problem, RoundStatus,
    SourceErrorKind,
};
use quorate_metadata::{ClusterEvent, EventKind, MirrorState};
use quorate_types::words::{counted, duration, nodes, sentence, topics, with_commas};
use quorate_types::{Timestamp, TopicPartition};

use super::{Finding, RECENT_MS, Severity};
use crate::incidents::Subject;

/// The time after which a handover or a first copy is reported.
const LASTING_MS: i64 = 60_000;
/// The maximum number of partitions, topics or groups about which a finding has a sentence.
const MAX_SENTENCES: usize = 3;

/// Returns the stored events of a partition and of its topic, oldest first.
type EventsOf<'a> = &'a dyn Fn(&TopicPartition) -> Vec<ClusterEvent>;

/// The current problems of a link.
pub(super) fn findings(link: &LinkDescription, history: EventsOf<'_>) -> Vec<Finding> {
    let mut checks = LinkChecks {
        link,
        history,
        findings: Vec::new(),
    };

    checks.check_failures();
    checks.check_problems();
    checks.check_handovers();
    checks.check_closed_topics();
    checks.check_left_out();
    checks.check_missed_records();
    checks.check_tombstones();
    if let Some(rounds) = &link.rounds {
        checks.check_late_records(rounds);
        checks.check_wait(rounds);
        checks.check_skipped_topics(rounds);
        checks.check_groups(rounds);
        checks.check_schemas(rounds);
    }
    checks.findings
}

/// Joins the sentences about the first items, and says how many items follow.
fn first_sentences<T>(items: &[T], sentence_of: impl Fn(&T) -> String) -> String {
    let mut sentences: Vec<_> = items.iter().take(MAX_SENTENCES).map(sentence_of).collect();
    if items.len() > MAX_SENTENCES {
        let others = with_commas((items.len() - MAX_SENTENCES) as u64);
        sentences.push(format!("The list continues with {others} more."));
    }
    sentences.join(" ")
}

fn count_partitions(count: usize) -> String {
    counted(count as u64, "partition", "partitions")
}

fn name_of(mirror: &MirrorDescription, partition: &PartitionDescription) -> String {
    format!("{}-{}", mirror.name, partition.id.partition)
}

fn lasting_problem(partition: &PartitionDescription) -> Option<&Problem> {
    let problem = partition.status.as_ref()?.problem.as_ref()?;
    problem.is_lasting().then_some(problem)
}

/// What a link cannot do after errors of this kind, and what to do about it.
fn diagnose(kind: SourceErrorKind, link: &LinkDescription) -> (&'static str, String) {
    let name = &link.link.name;
    match kind {
        SourceErrorKind::Unreachable => (
            "cannot reach its source",
            format!(
                "Check that the source is running, and that every node can connect to the addresses that its brokers \
                 advertise. If the source is lost, `quorate link promote {name} --force` makes the mirrors writable."
            ),
        ),
        SourceErrorKind::Login => (
            "cannot log in to its source",
            format!(
                "On every node, check the directory {name} in `link-credentials`: its password or certificate, and \
                 whether it selects TLS as the source's listener does."
            ),
        ),
        SourceErrorKind::NotAuthorized => (
            "lacks a permission at its source",
            "At the source, allow the link's user Read, Describe and DescribeConfigs on the topics, and Describe on \
             the groups."
                .to_owned(),
        ),
        SourceErrorKind::WrongCluster => (
            "has reached another cluster than its source",
            format!(
                "Correct the addresses with `quorate link alter {name} --source`. If the source has a new ID because \
                 it was recovered, accept that with `quorate link alter {name} --source-cluster-id`."
            ),
        ),
        SourceErrorKind::Malformed | SourceErrorKind::Unsupported => (
            "cannot use the responses of its source",
            format!(
                "Check that the addresses belong to a Kafka listener, and run `quorate link check {name}`."
            ),
        ),
        SourceErrorKind::OffsetOutOfRange
        | SourceErrorKind::UnstableOffsets
        | SourceErrorKind::Transient
        | SourceErrorKind::Rejected => (
            "keeps failing to copy",
            format!(
                "Check the health of both clusters. `quorate link describe {name}` shows each partition's error."
            ),
        ),
    }
}

struct LinkChecks<'a> {
    link: &'a LinkDescription,
    history: EventsOf<'a>,
    findings: Vec<Finding>,
}

impl<'a> LinkChecks<'a> {
    fn add(
        &mut self,
        severity: Severity,
        summary: String,
        details: String,
        advice: String,
    ) -> &mut Finding {
        let index = self.findings.len();
        self.findings.push(Finding {
            severity,
            subject: Subject::Link(self.link.link.name.clone()),
            other_nodes: Vec::new(),
            transaction: None,
            summary,
            since: None,
            details,
            advice,
        });
        &mut self.findings[index]
    }

    fn age_ms(&self, time: Timestamp) -> i64 {
        self.link.time.millis().saturating_sub(time.millis())
    }

    fn time_before(&self, duration: Duration) -> Timestamp {
        let millis = i64::try_from(duration.as_millis()).unwrap_or(i64::MAX);
        Timestamp::from_millis(self.link.time.millis().saturating_sub(millis))
    }

    fn time_of_last(
        &self,
        partition: &PartitionDescription,
        is_wanted: fn(&EventKind) -> bool,
    ) -> Option<Timestamp> {
        let history = (self.history)(&partition.id);
        let event = history.iter().rfind(|event| is_wanted(&event.kind));
        event.map(|event| event.time)
    }

    /// When a mirror entered its state, unless later events have displaced that one.
    fn state_since(&self, mirror: &MirrorDescription) -> Option<Timestamp> {
        let is_state_change = |kind: &EventKind| matches!(kind, EventKind::MirrorAltered(_));
        self.time_of_last(mirror.partitions.first()?, is_state_change)
    }

    fn has_lasting_state(&self, mirror: &MirrorDescription) -> bool {
        let since = self.state_since(mirror);
        since.is_none_or(|since| self.age_ms(since) >= LASTING_MS)
    }

    fn find(
        &self,
        id: &TopicPartition,
    ) -> Option<(&'a MirrorDescription, &'a PartitionDescription)> {
        let mirrors = &self.link.mirrors;
        let mirror = mirrors.iter().find(|mirror| mirror.id == id.topic_id)?;
        Some((mirror, mirror.partitions.get(id.partition.get() as usize)?))
    }

    fn partition_name(&self, id: &TopicPartition) -> String {
        match self.find(id) {
            Some((mirror, partition)) => name_of(mirror, partition),
            None => format!("partition {} of a deleted topic", id.partition),
        }
    }

    /// LK-10.
    fn check_failures(&mut self) {
        let link = self.link;
        let mut failures: Vec<_> = link
            .copied_partitions()
            .filter_map(|(mirror, partition)| {
                Some((mirror, partition, partition.state.failure.as_ref()?))
            })
            .collect();
        let Some((_, first, _)) = failures.first() else {
            return;
        };

        let name = &link.link.name;
        let since = self.time_of_last(first, |kind| matches!(kind, EventKind::MirrorFailed(_)));
        let summary = format!(
            "Link {name} has stopped copying {}",
            count_partitions(failures.len())
        );

        // The failure of a topic gives all its partitions the same reason.
        failures.dedup_by_key(|(mirror, _, reason)| (mirror.id, *reason));
        let reasons = first_sentences(&failures, |(mirror, partition, reason)| {
            let partitions = &mirror.partitions;
            let is_whole_topic = partitions
                .iter()
                .all(|other| other.state.failure.as_ref() == Some(reason));
            if is_whole_topic {
                format!("Topic {}: {}", mirror.name, sentence(reason))
            } else {
                format!(
                    "Partition {}: {}",
                    name_of(mirror, partition),
                    sentence(reason)
                )
            }
        });
        let details = format!("{reasons} The records that were copied remain readable.");
        let advice = format!(
            "If the cause is gone, run `quorate link retry {name}`. Otherwise, delete the topic here so that the link \
             copies it again, or keep what it has with `quorate link promote {name} TOPIC --force`."
        );
        self.add(Severity::Critical, summary, details, advice).since = since;
    }

    /// Reports errors that are retried and keep occurring, with one finding for each kind of error.
    fn check_problems(&mut self) {
        let link = self.link;
        let round_problem = link
            .rounds
            .iter()
            .filter_map(|rounds| rounds.problem.as_ref());
        let node_problems = link.node_problems.iter().map(|(_, problem)| problem);
        // A node that cannot read the source's metadata fetches nothing, so the errors of its partitions are out of date.
        let is_out_of_date = |partition: &PartitionDescription| {
            let mut problems = link.node_problems.iter();
            problems.any(|(node, _)| partition.leader == Some(*node))
        };
        let partition_problems = link
            .copied_partitions()
            .filter(|(_, partition)| !is_out_of_date(partition))
            .filter_map(|(_, partition)| lasting_problem(partition));

        let mut oldest: Vec<&Problem> = Vec::new();
        for problem in round_problem.chain(node_problems).chain(partition_problems) {
            match oldest.iter_mut().find(|other| other.kind == problem.kind) {
                _ if !problem.is_lasting() => {}
                Some(other) if other.duration < problem.duration => *other = problem,
                Some(_) => {}
                None => oldest.push(problem),
            }
        }
        for problem in oldest {
            self.add_problem(problem);
        }
    }

    fn add_problem(&mut self, problem: &Problem) {
        let link = self.link;
        let name = &link.link.name;
        let is_alike = |other: &Problem| other.kind == problem.kind && other.is_lasting();

        let mut details = vec![format!(
            "The last error was: {}.",
            problem.message.trim_end_matches('.')
        )];
        let failing_nodes = link
            .node_problems
            .iter()
            .filter(|(_, other)| is_alike(other));
        let failing_nodes: Vec<_> = failing_nodes.map(|(node, _)| *node).collect();
        if !failing_nodes.is_empty() {
            details.push(format!("It occurs on {}.", nodes(failing_nodes, "and")));
        }
        if let Some(names) =
            link.name_partitions(|partition| lasting_problem(partition).is_some_and(is_alike))
        {
            details.push(format!("No records arrive in {names}."));
        }
        let round_problem = link
            .rounds
            .as_ref()
            .and_then(|rounds| rounds.problem.as_ref());
        if round_problem.is_some_and(is_alike) {
            details.push("Topics and offsets are not copied.".to_owned());
        }
        details.push("The link keeps trying.".to_owned());

        let (what, mut advice) = diagnose(problem.kind, link);
        let mut severity = Severity::Critical;
        let mirrors = &link.mirrors;
        if !mirrors.is_empty()
            && mirrors
                .iter()
                .all(|mirror| mirror.mirror.state.is_promoted())
        {
            severity = Severity::Warning;
            advice = format!(
                "All topics of the link are promoted. If the source is a Quorate cluster that will return, keep the link, and then \
                 run `quorate link reverse` here. If it is no longer used, run `quorate link delete {name}`."
            );
        }

        let since = self.time_before(problem.duration);
        let summary = format!("Link {name} {what}");
        self.add(severity, summary, details.join(" "), advice).since = Some(since);
    }

    /// LK-14.
    fn check_handovers(&mut self) {
        let link = self.link;
        let mut pending = Vec::new();
        for mirror in &link.mirrors {
            let partitions = mirror.partitions.iter();
            let mut partitions = partitions
                .filter(|partition| partition.state.handover.is_none())
                .peekable();
            if mirror.mirror.state != MirrorState::Copying
                && partitions.peek().is_some()
                && self.has_lasting_state(mirror)
            {
                pending.extend(partitions.map(|partition| (mirror, partition)));
            }
        }
        let Some((first, _)) = pending.first() else {
            return;
        };

        let since = self.state_since(first);
        let count = count_partitions(pending.len());
        let summary = format!(
            "The handover of {count} of link {} is stuck",
            link.link.name
        );
        let reasons = first_sentences(&pending, |(mirror, partition)| {
            let name = name_of(mirror, partition);
            match (partition.leader, mirror.mirror.state) {
                (None, _) => format!("Partition {name} has no leader."),
                (Some(leader), MirrorState::Closed) => format!(
                    "The leader of {name}, node {leader}, is waiting for its replicas or for an open transaction."
                ),
                (Some(leader), _) => {
                    format!("The leader of {name}, node {leader}, is waiting for its replicas.")
                }
            }
        });
        let details = format!(
            "{reasons} A partition accepts no writes until min.insync.replicas is met and all its in-sync replicas \
             have the end of the log."
        );
        let advice = "Start the nodes that are down. `quorate partition describe TOPIC --why` shows the replicas.";
        self.add(Severity::Critical, summary, details, advice.to_owned())
            .since = since;
    }

    /// Reports a `link reverse` that was not completed (LK-17).
    fn check_closed_topics(&mut self) {
        let link = self.link;
        let is_abandoned = |mirror: &&MirrorDescription| {
            mirror.mirror.state == MirrorState::Closed
                && mirror
                    .partitions
                    .iter()
                    .all(|partition| partition.state.handover.is_some())
                && self.has_lasting_state(mirror)
        };
        let mirrors: Vec<_> = link.mirrors.iter().filter(is_abandoned).collect();
        let Some(first) = mirrors.first() else {
            return;
        };

        let name = &link.link.name;
        let since = self.state_since(first);
        let summary = format!("The reversal to link {name} was not completed");
        let details = format!(
            "Clients cannot write to {}, and the link does not copy any records there yet.",
            topics(mirrors.iter().map(|mirror| &mirror.name))
        );
        let advice = format!(
            "Repeat `quorate link reverse` at the other cluster. If that cluster is lost, \
             `quorate link promote {name} --force` allows writes here again."
        );
        self.add(Severity::Warning, summary, details, advice).since = since;
    }

    /// Reports the partitions that rounds no longer wait for, except for failed ones (LK-11).
    fn check_left_out(&mut self) {
        let link = self.link;
        let left_out_since = |partition: &PartitionDescription| {
            let since = partition.state.behind_since?;
            let is_reported = link.link.recovery_point.is_some()
                && partition.state.failure.is_none()
                && self.age_ms(since) >= LASTING_MS;
            is_reported.then_some(since)
        };
        let Some(names) = link.name_partitions(|partition| left_out_since(partition).is_some())
        else {
            return;
        };

        let name = &link.link.name;
        let partitions = link.copied_partitions();
        let times: Vec<_> = partitions
            .filter_map(|(_, partition)| left_out_since(partition))
            .collect();
        let summary = format!(
            "The recovery point of link {name} leaves out {}",
            count_partitions(times.len())
        );
        let details = format!(
            "The first copy of {names} is not complete. Until it is, the offsets of groups there are not copied, and \
             a forced promotion could make applications skip records."
        );
        let advice = format!(
            "`quorate link describe {name}` shows the progress. If the lag does not fall, raise the link's --max-rate \
             or check the network."
        );
        self.add(Severity::Warning, summary, details, advice).since = times.into_iter().min();
    }

    /// LK-8.
    fn check_missed_records(&mut self) {
        let link = self.link;
        let is_loss = |kind: &EventKind| matches!(kind, EventKind::RecordsNotCopied(..));
        let losses: Vec<_> = link
            .copied_partitions()
            .filter_map(|(mirror, partition)| {
                let offsets = partition.state.missed.as_ref()?;
                let time = self.time_of_last(partition, is_loss)?;
                (self.age_ms(time) < RECENT_MS).then(|| (name_of(mirror, partition), offsets, time))
            })
            .collect();
        let Some(since) = losses.iter().map(|(.., time)| *time).min() else {
            return;
        };

        let summary = format!(
            "The source of link {} deleted records before they were copied",
            link.link.name
        );
        let details = first_sentences(&losses, |(name, offsets, _)| {
            let last = offsets.end.get().saturating_sub(1);
            format!(
                "Partition {name} lacks the offsets {} to {last}.",
                offsets.start
            )
        });
        let advice = "Raise the retention at the source, so that it outlasts the longest interruption of the link.";
        self.add(Severity::Warning, summary, details, advice.to_owned())
            .since = Some(since);
    }

    /// LK-12.
    fn check_tombstones(&mut self) {
        let link = self.link;
        let mirrors = link
            .mirrors
            .iter()
            .filter(|mirror| mirror.may_have_deleted_keys);
        let names: Vec<_> = mirrors.map(|mirror| &mirror.name).collect();
        if names.is_empty() {
            return;
        }

        let summary = format!("Link {} may have missed tombstones", link.link.name);
        let details = format!(
            "The link was more than delete.retention.ms behind in {}. Keys that the source deleted in that time may \
             still exist here.",
            topics(names.into_iter())
        );
        let advice = "To get an exact copy, delete the topic here before it is promoted, and the link copies it again.";
        self.add(Severity::Warning, summary, details, advice.to_owned());
    }

    /// LK-15.
    fn check_late_records(&mut self, rounds: &RoundStatus) {
        if rounds.late_records.is_empty() {
            return;
        }

        let name = &self.link.link.name;
        let summary =
            format!("The source of link {name} has records that are missing from promoted topics");
        let ranges = first_sentences(&rounds.late_records, |(id, offsets)| {
            let last = offsets.end.get().saturating_sub(1);
            let partition = self.partition_name(id);
            format!(
                "In {partition}, the source has the offsets {} to {last}.",
                offsets.start
            )
        });
        let details = format!(
            "{ranges} The link does not copy records after the handover, and this cluster uses the same offsets for \
             other records."
        );
        let advice = format!(
            "Stop the producers that still write to the source. Read those records there, and write them here if you \
             need them. `quorate link describe {name}` lists all ranges, and `quorate link delete {name}` ends this check."
        );
        self.add(Severity::Critical, summary, details, advice);
    }

    /// LK-11.
    fn check_wait(&mut self, rounds: &RoundStatus) {
        let Some(wait) = rounds.wait.as_ref().filter(|wait| wait.is_lasting()) else {
            return;
        };
        // The finding about the error already explains the wait.
        if rounds.problem.as_ref().is_some_and(Problem::is_lasting) {
            return;
        }

        let reasons = first_sentences(&wait.partitions, |(id, end)| {
            let name = self.partition_name(id);
            let status = self
                .find(id)
                .and_then(|(_, partition)| partition.status.as_ref());
            match (status, end) {
                (_, None) => format!("The source does not report the end of {name}."),
                (None, _) => format!("Partition {name} has no leader here that responds."),
                (Some(status), Some(end)) => match status.open_transaction {
                    Some(offset) if offset < *end => format!(
                        "Partition {name} has an open transaction at the source, which begins at offset {offset}."
                    ),
                    _ => format!(
                        "Partition {name} is at offset {} and must reach {end}.",
                        status.high_watermark
                    ),
                },
            }
        });

        let name = &self.link.link.name;
        let summary = format!(
            "Link {name} has been waiting for records for {}",
            duration(wait.duration)
        );
        let details = format!(
            "{reasons} Meanwhile, no offsets are copied and the recovery point does not advance."
        );
        let advice = "End the transaction at the source, and give applications with long transactions a link of their \
                      own. If there is no transaction, raise the link's --max-rate or check the network.";
        let since = self.time_before(wait.duration);
        self.add(Severity::Warning, summary, details, advice.to_owned())
            .since = Some(since);
    }

    /// LK-12.
    fn check_skipped_topics(&mut self, rounds: &RoundStatus) {
        let skipped = &rounds.skipped_topics;
        if skipped.is_empty() {
            return;
        }

        let name = &self.link.link.name;
        let count = counted(skipped.len() as u64, "topic", "topics");
        let summary = format!("Link {name} cannot create or update {count}");
        let details = first_sentences(skipped, |(topic, reason)| {
            format!("Topic {topic}: {}", sentence(reason))
        });
        let advice = format!(
            "To leave a topic out, add it to the patterns of `quorate link alter {name} --exclude`."
        );
        self.add(Severity::Warning, summary, details, advice);
    }

    /// LK-18.
    fn check_schemas(&mut self, rounds: &RoundStatus) {
        let problem = rounds.schema_problem.as_ref();
        let Some(problem) = problem.filter(|problem| problem.is_lasting()) else {
            return;
        };

        let name = &self.link.link.name;
        let summary = format!("Link {name} cannot copy all schemas");
        let details = format!(
            "The last error was: {}. Consumers cannot decode records whose schemas are missing. The link keeps trying.",
            problem.message.trim_end_matches('.')
        );
        let advice = format!(
            "Fix that error, which also blocks a planned promotion. To stop copying schemas, run \
             `quorate link alter {name} --registry none`."
        );
        let since = self.time_before(problem.duration);
        self.add(Severity::Critical, summary, details, advice).since = Some(since);
    }

    /// LK-13.
    fn check_groups(&mut self, rounds: &RoundStatus) {
        let is_split = |state: &GroupState| {
            matches!(
                state,
                GroupState::UsedHere {
                    commits_at_source: true
                }
            )
        };
        let groups: Vec<_> = rounds
            .groups
            .iter()
            .filter(|(_, state)| is_split(state))
            .collect();
        if groups.is_empty() {
            return;
        }

        let count = counted(groups.len() as u64, "group is", "groups are");
        let summary = format!(
            "{count} used both here and at the source of link {}",
            self.link.link.name
        );
        let names = first_sentences(&groups, |(group, _)| {
            format!("Group {group} has committed offsets at the source in the last ten minutes.")
        });
        let details = format!(
            "{names} The link no longer copies the offsets of a group that clients have used here, so both sides may \
             process the same records."
        );
        let advice = "Decide where the group belongs. If it is this cluster, stop its consumers at the source. Otherwise, stop \
                      those here and delete the group here, and the link copies its offsets again.";
        self.add(Severity::Warning, summary, details, advice.to_owned());
    }
}
