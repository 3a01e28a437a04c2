//! Findings about the object store: nodes that cannot use it, requests that keep failing, overdue uploads, and objects that
//! cannot be read (TS-30). This module also summarizes the store for the cluster's status.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_broker::{FailingRequest, UnreadableObject};
use quorate_metadata::{EventKind, MetadataImage, Rival, StoreAccess, StoreState};
use quorate_types::words::{counted, duration, nodes, sentence};
use quorate_types::{ByteSize, NodeId, PartitionId, Timestamp, TopicName};

use super::{Evidence, Finding, Severity};
use crate::disks::Disk;
use crate::incidents::Subject;
use crate::insight::Insight;
use crate::remote_logs::UploadBacklog;

/// The time within which a node that has become active reports its store, if it has one.
const REPORT_TIME_MS: i64 = 30_000;
/// The maximum number of unreadable objects that are reported.
const MAX_UNREADABLE: usize = 10;

impl Insight {
    /// The store reports of the nodes that are up. The report of a node that is down may be out of date.
    fn store_access<'a>(&self, image: &'a MetadataImage) -> Vec<(NodeId, &'a StoreAccess)> {
        let reports = image.store().access.iter();
        let reports = reports.filter(|(node, _)| self.is_up(image, **node));
        reports.map(|(node, access)| (*node, access)).collect()
    }

    /// One line about the object store: its location, its content, and the nodes that cannot use it. `None` if no node
    /// has a store.
    pub fn store_summary(&self, image: &MetadataImage) -> Option<String> {
        let store = image.store();
        let own_access = store.access.get(&self.state.me);
        let location = &own_access.or(store.access.values().next())?.location;

        let bytes = store.logs.values().map(|log| log.size());
        let bytes = ByteSize(bytes.fold(0, u64::saturating_add));
        let topics = image.topics().values();
        let topics = topics.filter(|topic| topic.settings.remote_storage);
        let mut summary = match topics.count() {
            0 => format!("{location}: no topic has remote.storage.enable"),
            count => {
                let topics = counted(count as u64, "topic", "topics");
                format!("{location}: {bytes} of records in {topics}")
            }
        };

        if !store.deleted.is_empty() {
            let count = store.deleted.len() as u64;
            let topics = counted(count, "deleted topic", "deleted topics");
            summary += &format!("; still has the objects of {topics}");
        }

        let undeleted = store.undeleted_size();
        if undeleted > 0 {
            summary += &format!("; up to {} to be deleted", ByteSize(undeleted));
        }
        if let Some(original) = store.ownership.copy_of {
            summary += &format!("; this cluster is a copy of {original}");
        }
        if image.holds_deletions() {
            summary += "; no objects are deleted in the first hour after all nodes have rebooted, moved or been recovered";
        }

        let access = self.store_access(image).into_iter();
        let failing = access.filter(|(_, access)| access.problem.is_some());
        let failing: Vec<NodeId> = failing.map(|(node, _)| node).collect();
        if !failing.is_empty() {
            summary += &format!("; {} cannot use it", nodes(failing, "and"));
        }
        Some(summary)
    }
}

impl Evidence<'_> {
    pub(super) fn check_store(&mut self) {
        let image = self.image;
        let access = self.insight.store_access(image);
        self.findings
            .extend(access_findings(image.store(), &access));

        if !image.store().logs.is_empty() {
            let brokers = image.brokers().keys().copied();
            let lacking: Vec<NodeId> = brokers.filter(|node| self.lacks_store(*node)).collect();
            self.findings.extend(no_store_finding(&lacking));
        }

        // All requests of a node fail while it cannot reach the store, which has its own finding.
        let reports = self.reports;
        let mut failing = BTreeMap::<&str, Vec<_>>::new();
        for (node, _) in access.iter().filter(|(_, access)| access.problem.is_none()) {
            for request in reports
                .get(node)
                .iter()
                .flat_map(|report| &report.remote.failing)
            {
                let requests = failing.entry(&request.operation).or_default();
                requests.push((*node, request));
            }
        }
        for requests in failing.values() {
            self.findings
                .extend(failing_finding(image.store(), requests, self.now));
        }

        let backlogs = reports
            .values()
            .filter_map(|report| report.remote.backlog.clone());
        if let Some(backlog) = backlogs.reduce(UploadBacklog::merge)
            && let Some(topic) = image.topic(backlog.slowest.topic_id)
        {
            let disks = Disk::all(reports);
            self.findings
                .push(backlog_finding(&backlog, &topic.name, &disks, self.now));
        }

        // Two nodes can report the same partition while its leader changes.
        let objects = reports
            .values()
            .flat_map(|report| &report.remote.unreadable);
        let objects: BTreeMap<_, _> = objects.map(|(id, object)| (id, object)).collect();
        let findings = objects.into_iter().filter_map(|(id, object)| {
            let topic = image.topic(id.topic_id)?;
            Some(unreadable_finding(&topic.name, id.partition, object))
        });
        self.findings.extend(findings.take(MAX_UNREADABLE));
    }

    /// Whether a node runs without a store, as opposed to not having reported its store yet.
    fn lacks_store(&self, node: NodeId) -> bool {
        if !self.insight.is_up(self.image, node) || self.image.store().access.contains_key(&node) {
            return false;
        }
        if let Some(report) = self.reports.get(&node) {
            return !report.settings.contains_key("store");
        }

        let unfenced = self.last_event(node, |kind| *kind == EventKind::BrokerUnfenced);
        unfenced.is_none_or(|event| self.now.millis() - event.time.millis() > REPORT_TIME_MS)
    }
}

/// Creates a finding that is shown for each of the affected nodes. `None` if there are none.
fn node_finding(
    severity: Severity,
    affected: &[NodeId],
    summary: String,
    details: String,
    advice: &str,
) -> Option<Finding> {
    let (first, others) = affected.split_first()?;
    Some(Finding {
        severity,
        subject: Subject::Node(*first),
        other_nodes: others.to_vec(),
        transaction: None,
        summary,
        since: None,
        details,
        advice: advice.to_owned(),
    })
}

/// Returns one finding for the nodes that have found the marker and now fail to read it, and one for those that have not
/// found it. A node that only waits for the marker to be written reports no problem.
fn access_findings(store: &StoreState, access: &[(NodeId, &StoreAccess)]) -> Vec<Finding> {
    let (severity, consequence) = if store.logs.is_empty() {
        (Severity::Warning, "No topic uses the store yet.")
    } else {
        let consequence = "In the partitions led there, new records stay on the disks, and records that are \
                           only in the store cannot be read. Writes continue.";
        (Severity::Critical, consequence)
    };

    // No node uses the store then, so their other problems do not matter.
    if let Some(rival) = store.ownership.rival {
        return vec![rival_finding(severity, rival)];
    }

    let failing = access.iter().filter(|(_, access)| access.problem.is_some());
    let (unreachable, unmarked): (Vec<_>, Vec<_>) =
        failing.partition(|(node, _)| store.is_shared_with(*node));
    let finding = |reports: Vec<&(NodeId, &StoreAccess)>, failure: &str, advice: &str| {
        let (first, access) = reports.first()?;
        let affected: Vec<NodeId> = reports.iter().map(|(node, _)| *node).collect();
        let names = sentence(&nodes(affected.iter().copied(), "and"));
        let what = format!("{} {failure}", names.trim_end_matches('.'));
        let error = format!(
            "node {first} has the store {} and reports: {}",
            access.location,
            access.problem.as_deref()?
        );
        let why = format!("{} {consequence}", sentence(&error));
        node_finding(severity, &affected, what, why, advice)
    };

    let unreachable = finding(
        unreachable,
        "cannot reach the object store",
        "Check the store, the network and the credentials. Uploads catch up automatically.",
    );
    let unmarked = finding(
        unmarked,
        "cannot find the cluster's marker in the object store",
        "Make sure that the `store` setting of all nodes names the same bucket, or a directory that they all \
         share, that it exists, and that their credentials allow reading and writing it.",
    );
    let unprotected = store
        .ownership
        .lacks_conditional_writes
        .then(unconditional_writes_finding);
    unreachable
        .into_iter()
        .chain(unmarked)
        .chain(unprotected)
        .collect()
}

/// The finding for a cluster that another one has overtaken in the store (TS-31).
fn rival_finding(severity: Severity, rival: Rival) -> Finding {
    let (summary, cause, advice) = match rival {
        Rival::SameId => (
            "Another cluster with the same ID has used the object store".to_owned(),
            "One of the two was started from a copy of the other's data directories, such as volume snapshots or a \
             cold backup.",
            "If this is a copy, stop it, or give it an ID of its own with `quorate recover --new-quorum`, out of reach \
             of the original's nodes. \"A second cluster with the same ID\" in deploy/manual/object-store.md has the steps \
             for that, and for an original or its replacement.",
        ),
        Rival::Successor(successor) => (
            format!("Cluster {successor} has taken over this cluster's objects in the store"),
            "It was recovered from this cluster with `quorate recover`.",
            "Export the records that you need, and stop this cluster. To return to it instead, see \"A second cluster \
             with the same ID\" in deploy/manual/object-store.md.",
        ),
    };
    Finding {
        severity,
        subject: Subject::Cluster,
        other_nodes: Vec::new(),
        transaction: None,
        summary,
        since: None,
        details: format!(
            "{cause} To protect the other one, this cluster uploads no records, writes no backups and deletes no \
             objects. Writes continue until the disks are full, and the other cluster may delete old records that \
             both have."
        ),
        advice: advice.to_owned(),
    }
}

fn unconditional_writes_finding() -> Finding {
    let why = "A write that must not replace an existing object has replaced one. A second cluster with this ID, such \
               as a clone from volume snapshots, is still detected, but an upload that is under way at that moment can \
               overwrite an object.";
    let advice = "Use an S3 server that supports `If-None-Match` in PutObject, or a file system with hard links, and \
                  then restart the nodes.";
    Finding {
        severity: Severity::Warning,
        subject: Subject::Cluster,
        other_nodes: Vec::new(),
        transaction: None,
        summary: "The object store does not support conditional writes".to_owned(),
        since: None,
        details: why.to_owned(),
        advice: advice.to_owned(),
    }
}

fn no_store_finding(affected: &[NodeId]) -> Option<Finding> {
    let names = nodes(affected.iter().copied(), "and");
    let what = format!("No object store is configured on {names}");
    let why = "Topics have remote.storage.enable. In the partitions led there, new records stay on the disks, \
               and records that are only in the store cannot be read.";
    let advice = format!("Restart {names} with the same `store` setting as the other nodes.");
    node_finding(Severity::Critical, affected, what, why.to_owned(), &advice)
}

/// Describes the requests of one operation that keep failing on these nodes. `None` if there are none.
fn failing_finding(
    store: &StoreState,
    requests: &[(NodeId, &FailingRequest)],
    now: Timestamp,
) -> Option<Finding> {
    let (node, request) = requests
        .iter()
        .max_by_key(|(_, request)| request.duration)?;
    let undeleted = format!(
        "Up to {} of expired records and deleted topics remain in the store.",
        ByteSize(store.undeleted_size())
    );
    let (severity, kind, consequence, permission) = match request.operation.as_str() {
        "put" => (
            Severity::Warning,
            "Writes to",
            "Records that cannot be written stay on the disks, and backups of the metadata become out of date.",
            "s3:PutObject",
        ),
        "get" => (
            Severity::Critical,
            "Reads from",
            "Consumers cannot advance past records that cannot be read.",
            "s3:GetObject",
        ),
        "list" => (
            Severity::Warning,
            "Listings of",
            undeleted.as_str(),
            "s3:ListBucket",
        ),
        _ => (
            Severity::Warning,
            "Deletions from",
            undeleted.as_str(),
            "s3:DeleteObject",
        ),
    };

    let affected: Vec<NodeId> = requests.iter().map(|(node, _)| *node).collect();
    let names = nodes(affected.iter().copied(), "and");
    let what = format!("{kind} the object store keep failing on {names}");
    let error = format!("for {}, node {node} gets: {}", request.path, request.error);
    let why = format!("{} {consequence}", sentence(&error));
    let advice = format!(
        "Check the nodes' permissions ({permission} in a bucket), and any quota, object lock or archive rule of the \
         store. The requests are repeated automatically."
    );

    let duration_ms = i64::try_from(request.duration.as_millis()).unwrap_or(i64::MAX);
    let mut finding = node_finding(severity, &affected, what, why, &advice)?;
    finding.since = Some(Timestamp::from_millis(
        now.millis().saturating_sub(duration_ms),
    ));
    Some(finding)
}

/// Says when the first disk will be full. The rate is known only after ten minutes of samples.
fn disk_outlook(disks: &[Disk]) -> Option<String> {
    let urgency = |disk: &&Disk| (disk.full_in().unwrap_or(Duration::MAX), disk.left());
    let disk = disks.iter().min_by_key(urgency)?;
    let names = nodes(disk.nodes.iter().copied(), "and");
    let left = ByteSize(disk.left());

    Some(match disk.full_in() {
        Some(time) => format!(
            "The disk of {names} has {left} left, and will be full in {}.",
            duration(time)
        ),
        None => format!("The disk of {names} has {left} left."),
    })
}

/// Describes the overdue uploads of the whole cluster. `topic` is that of the slowest partition.
fn backlog_finding(
    backlog: &UploadBacklog,
    topic: &TopicName,
    disks: &[Disk],
    now: Timestamp,
) -> Finding {
    let partitions = counted(backlog.partitions.into(), "partition", "partitions");
    let pending = ByteSize(backlog.pending_bytes);
    let slowest = format!("{topic}-{}", backlog.slowest.partition);
    let cause = match &backlog.error {
        Some(error) => format!("the last upload of {slowest} failed: {error}"),
        None => format!("the upload of {slowest} has neither finished nor failed"),
    };

    let mut sentences = vec![
        format!(
            "In {partitions}, {pending} of records must stay on the disks until they are uploaded."
        ),
        sentence(&cause),
    ];
    sentences.extend(disk_outlook(disks));

    let lag_ms = i64::try_from(backlog.lag.as_millis()).unwrap_or(i64::MAX);
    Finding {
        severity: Severity::Warning,
        subject: Subject::Cluster,
        other_nodes: Vec::new(),
        transaction: None,
        summary: format!("Uploads to the object store are {} behind", duration(backlog.lag)),
        since: Some(Timestamp::from_millis(now.millis().saturating_sub(lag_ms))),
        details: sentences.join(" "),
        advice: "Check that the store is reachable, has space and accepts writes. Uploads catch up automatically."
            .to_owned(),
    }
}

fn unreadable_finding(
    topic: &TopicName,
    partition: PartitionId,
    object: &UnreadableObject,
) -> Finding {
    let from = object.offsets.start;
    let last = object.offsets.end.get().saturating_sub(1);

    Finding {
        severity: Severity::Critical,
        subject: Subject::Topic(topic.clone()),
        other_nodes: Vec::new(),
        transaction: None,
        summary: format!("Offsets {from} to {last} of {topic}-{partition} cannot be read"),
        since: None,
        details: format!(
            "{} Consumers cannot advance past these records.",
            sentence(&object.error)
        ),
        advice: format!(
            "Restore the object from a backup or an earlier version, and check that no lifecycle rule deletes \
             objects. Otherwise, give up these records with `quorate topic delete-records {topic} --partition \
             {partition} --unreadable {from}`, which keeps all others."
        ),
    }
}

#[cfg(test)]
mod tests {
    use quorate_types::{Offset, RaftIndex, TopicId, TopicPartition};

    use super::*;
    use crate::reports::Storage;

    const MARKER: Option<u64> = Some(7);

    /// The findings for nodes 1, 2 and so on, which report these markers and problems.
    fn findings_for(marker: Option<u64>, reports: &[(Option<u64>, Option<&str>)]) -> Vec<Finding> {
        let mut store = StoreState {
            marker,
            ..StoreState::default()
        };
        for (number, (marker, problem)) in (1..).zip(reports) {
            let access = StoreAccess {
                location: "s3://logs/prod".to_owned(),
                marker: *marker,
                checked_at: RaftIndex::ZERO,
                problem: problem.map(str::to_owned),
            };
            store.access.insert(NodeId::new(number), access);
        }

        let access = store.access.iter().map(|(node, access)| (*node, access));
        access_findings(&store, &access.collect::<Vec<_>>())
    }

    fn disk(node: u32, free: u64, logs_per_hour: u64) -> Disk {
        let storage = Storage {
            logs: 0,
            tiered_logs: 0,
            free,
            size: free,
            reserve: 0,
            disk: String::new(),
            logs_per_hour,
            used_per_hour: 0,
            directory: String::new(),
            flush_time: None,
        };
        Disk::shared_by(&[(NodeId::new(node), &storage)])
    }

    #[test]
    fn a_healthy_store_has_no_finding_even_before_the_marker_is_found() {
        assert_eq!(findings_for(None, &[]), []);
        assert_eq!(findings_for(None, &[(None, None)]), []);
        assert_eq!(findings_for(MARKER, &[(MARKER, None), (None, None)]), []);
        assert_eq!(no_store_finding(&[]), None);
    }

    #[test]
    fn an_outage_and_a_missing_marker_are_separate_findings() {
        let findings = findings_for(
            MARKER,
            &[
                (MARKER, Some("connection refused")),
                (None, Some("NoSuchBucket")),
                (MARKER, Some("timed out")),
                (MARKER, None),
            ],
        );

        let [outage, unmarked] = &findings[..] else {
            panic!("{findings:?}");
        };
        assert_eq!(
            outage.summary,
            "Nodes 1 and 3 cannot reach the object store"
        );
        assert_eq!(outage.other_nodes, [NodeId::new(3)]);
        assert_eq!(
            outage.severity,
            Severity::Warning,
            "no topic uses the store"
        );
        let error = "Node 1 has the store s3://logs/prod and reports: connection refused.";
        assert!(outage.details.starts_with(error), "{}", outage.details);

        assert_eq!(
            unmarked.summary,
            "Node 2 cannot find the cluster's marker in the object store"
        );
        assert!(
            unmarked.details.contains("NoSuchBucket"),
            "{}",
            unmarked.details
        );
    }

    #[test]
    fn a_rival_replaces_the_other_findings_about_the_store() {
        let mut store = StoreState::default();
        store.ownership.lacks_conditional_writes = true;
        let [finding] = &access_findings(&store, &[])[..] else {
            panic!("one finding is expected");
        };
        assert!(
            finding.summary.contains("conditional writes"),
            "{finding:?}"
        );

        store.ownership.rival = Some(Rival::SameId);
        let [finding] = &access_findings(&store, &[])[..] else {
            panic!("one finding is expected");
        };
        assert!(finding.summary.contains("the same ID"), "{finding:?}");
        assert!(finding.advice.contains("quorate recover --new-quorum"));
    }

    #[test]
    fn overdue_uploads_have_the_error_and_the_disk_that_fills_first() {
        const GB: u64 = 1_000_000_000;
        let backlog = UploadBacklog {
            partitions: 3,
            pending_bytes: 2 * GB,
            slowest: TopicPartition::new(TopicId::from_bytes([7; 16]), PartitionId::new(4)),
            lag: Duration::from_secs(1_900),
            error: Some("access denied".to_owned()),
        };
        let topic = TopicName::new("orders").unwrap();
        let now = Timestamp::from_millis(2_000_000);

        let disks = [
            disk(1, GB, 0),
            disk(2, 50 * GB, 10 * GB),
            disk(3, 20 * GB, GB),
        ];
        let finding = backlog_finding(&backlog, &topic, &disks, now);
        assert_eq!(
            finding.summary,
            "Uploads to the object store are 31 min 40 s behind"
        );
        assert_eq!(finding.since, Some(Timestamp::from_millis(100_000)));
        let error = "The last upload of orders-4 failed: access denied.";
        let outlook = "The disk of node 2 has 50.0 GB left, and will be full in 5 h";
        assert!(
            finding.details.contains(&format!("{error} {outlook}")),
            "{}",
            finding.details
        );

        let without_trend = [disk(1, 9 * GB, 0), disk(2, 5 * GB, 0)];
        let why = backlog_finding(&backlog, &topic, &without_trend, now).details;
        assert!(
            why.ends_with("The disk of node 2 has 5.00 GB left."),
            "{why}"
        );
    }

    #[test]
    fn an_unreadable_object_comes_with_the_command_that_skips_it() {
        let object = UnreadableObject {
            error: "the object c/orders.9/2/000000000003-9 is missing from the store".to_owned(),
            offsets: Offset::new(3_000)..Offset::new(4_000),
        };

        let finding = unreadable_finding(
            &TopicName::new("orders").unwrap(),
            PartitionId::new(2),
            &object,
        );

        assert_eq!(
            finding.summary,
            "Offsets 3000 to 3999 of orders-2 cannot be read"
        );
        assert!(
            finding.details.contains("c/orders.9/2/000000000003-9"),
            "{}",
            finding.details
        );
        let command = "`quorate topic delete-records orders --partition 2 --unreadable 3000`";
        assert!(finding.advice.contains(command), "{}", finding.advice);
    }
}
