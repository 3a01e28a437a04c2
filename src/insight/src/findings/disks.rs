//! Findings about disks that are full, will be full soon, or return damaged data.

use std::time::Duration;

use quorate_metadata::{DiskState, EventKind, MetadataImage};
use quorate_types::words::{counted, duration, nodes, with_commas};
use quorate_types::{ByteSize, NodeId, Timestamp};

use super::{Evidence, RECENT_MS, Severity};
use crate::disks::Disk;
use crate::incidents::Subject;

/// A forecast is reported only if the disk will be full within this time.
const FORECAST_WARNING: Duration = Duration::from_secs(24 * 3_600);
/// The advice for a full disk.
const FREE_SPACE_ADVICE: &str =
    "Delete topics, shorten their retention (retention.ms), or give the node a larger disk.";

/// The sizes of the logs on a disk, in bytes.
#[derive(Default)]
struct LogSizes {
    all: u64,
    /// The logs of topics with remote storage, which a node shortens by itself (TS-10).
    tiered: u64,
}

impl LogSizes {
    fn advice(&self) -> String {
        if self.tiered <= self.all / 2 {
            return FREE_SPACE_ADVICE.to_owned();
        }
        format!(
            "{} of the {} of records on it belong to topics with remote storage, and leave the disk as soon as they are \
             uploaded. If that takes long, check the object store, its bandwidth and open transactions, or give the node \
             a larger disk.",
            ByteSize(self.tiered),
            ByteSize(self.all)
        )
    }
}

impl Evidence<'_> {
    fn log_sizes(&self, sharing: &[NodeId]) -> LogSizes {
        let mut sizes = LogSizes::default();
        for report in sharing.iter().filter_map(|node| self.reports.get(node)) {
            if let Some(storage) = &report.storage {
                sizes.all = sizes.all.saturating_add(storage.logs);
                sizes.tiered = sizes.tiered.saturating_add(storage.tiered_logs);
            }
        }
        sizes
    }

    /// Adds at most one finding per disk, even if several nodes share it.
    pub(super) fn check_disks(&mut self) {
        let mut disks: Vec<(Vec<NodeId>, Option<Disk>)> = Disk::all(self.reports)
            .into_iter()
            .map(|disk| (disk.nodes.clone(), Some(disk)))
            .collect();

        // A node that has not reported is assumed to have a disk of its own.
        let brokers = self.image.brokers().keys();
        let unreported: Vec<_> = brokers
            .filter(|node| disks.iter().all(|(nodes, _)| !nodes.contains(node)))
            .map(|node| (vec![*node], None))
            .collect();
        disks.extend(unreported);

        for (nodes, disk) in disks {
            let is_full = self.report_if_in_state(&nodes, DiskState::Full)
                || self.report_if_in_state(&nodes, DiskState::Low);
            if !is_full && let Some(disk) = disk {
                self.add_forecast(&disk);
            }
        }
    }

    /// Reports the disk if any of the nodes that share it is in `state`, and returns whether it did.
    fn report_if_in_state(&mut self, sharing: &[NodeId], state: DiskState) -> bool {
        let is_in_state = |node: &NodeId| {
            let broker = self.image.broker(*node);
            broker.is_some_and(|broker| broker.disk == state)
        };
        let affected: Vec<NodeId> = sharing.iter().copied().filter(is_in_state).collect();
        let Some(first) = affected.first().copied() else {
            return false;
        };

        let is_disk = |kind: &EventKind| matches!(kind, EventKind::DiskStateChanged(_));
        let since = self.last_event(first, is_disk).map(|event| event.time);
        let (severity, condition, why) = match state {
            DiskState::Full => (Severity::Critical, "full", "New records are rejected."),
            _ => (Severity::Warning, "almost full", "Producers are throttled."),
        };
        let what = format!("The disk of {} is {condition}", nodes(affected, "and"));
        self.add_disk(
            severity,
            sharing,
            what,
            since,
            why.to_owned(),
            &self.log_sizes(sharing).advice(),
        );
        true
    }

    /// Adds a finding about a disk, which is shown for every node that shares it.
    fn add_disk(
        &mut self,
        severity: Severity,
        sharing: &[NodeId],
        what: String,
        since: Option<Timestamp>,
        why: String,
        advice: &str,
    ) {
        let Some((first, others)) = sharing.split_first() else {
            return;
        };
        let finding = self.add(severity, Subject::Node(*first), what, why, advice);
        finding.since = since;
        finding.other_nodes = others.to_vec();
    }

    /// Reports the disk if it will be full within a day.
    fn add_forecast(&mut self, disk: &Disk) {
        let names = nodes(disk.nodes.iter().copied(), "and");
        let soon = |left: Option<Duration>| left.filter(|time| *time < FORECAST_WARNING);
        let when = |left: Duration| match left.as_secs() {
            0..60 => "is about to fill up".to_owned(),
            _ => format!("will be full in {}", duration(left)),
        };
        let megabytes = |bytes: u64| format!("{} MB", with_commas(bytes.div_ceil(1_000_000)));

        // Topics with remote storage fill a disk only if their uploads fall behind.
        let sizes = self.log_sizes(&disk.nodes);
        let are_uploads_behind = self
            .reports
            .values()
            .any(|report| report.remote.backlog.is_some());
        let is_self_limiting = sizes.tiered > sizes.all - sizes.all / 10 && !are_uploads_behind;
        let space_advice = sizes.advice();

        let (what, why, advice) = if let Some(left) = soon(disk.full_in())
            && !is_self_limiting
        {
            let what = format!("The disk of {names} {}", when(left));
            let rate = megabytes(disk.logs_per_hour);
            (
                what,
                format!("The partition logs on it are growing by {rate} per hour."),
                space_advice.as_str(),
            )
        } else if let Some(left) = soon(disk.filled_by_others_in()) {
            let what = format!(
                "The disk of {names} {} because other programs are writing to it",
                when(left)
            );
            let why = format!(
                "In the last hour, other programs wrote {} and Quorate wrote {}.",
                megabytes(disk.others_per_hour),
                megabytes(disk.logs_per_hour)
            );
            let advice =
                "Find the program that is filling the disk, or give Quorate a dedicated disk.";
            (what, why, advice)
        } else {
            return;
        };

        self.add_disk(Severity::Warning, &disk.nodes, what, None, why, advice);
    }

    pub(super) fn check_repairs(&mut self, node: NodeId) {
        let repairs = count_repairs(self.image, node, self.now);
        if repairs > 0 {
            let what = format!("The disk of node {node} is returning damaged data");
            let segments = counted(
                repairs.into(),
                "damaged segment was",
                "damaged segments were",
            );
            let why = format!("{segments} repaired in the last 24 hours.");
            self.add(
                Severity::Warning,
                Subject::Node(node),
                what,
                why,
                "Replace the disk.",
            );
        }
    }
}

/// The number of a node's segments that were repaired in the last 24 hours, among the events that the image retains.
pub fn count_repairs(image: &MetadataImage, node: NodeId, now: Timestamp) -> u32 {
    let events = image.broker_history(node).into_iter();
    let repairs = events.filter(|event| {
        matches!(event.kind, EventKind::DiskRepaired)
            && now.millis() - event.time.millis() < RECENT_MS
    });
    u32::try_from(repairs.count()).unwrap_or(u32::MAX)
}
