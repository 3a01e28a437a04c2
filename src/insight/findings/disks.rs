//! Findings about disks that are full, will be full soon, or return damaged data.

use std::time::Duration;

use quorate_metadata::{DiskState, EventKind, MetadataImage};
use quorate_types::words::{counted, duration, grouped, nodes};
use quorate_types::{NodeId, Timestamp};

use super::{Evidence, REMEMBERED_MS, Severity};
use crate::disks::Disk;
use crate::incidents::Subject;

/// A disk that will be full later is no finding.
const FORECAST: Duration = Duration::from_secs(24 * 3_600);
/// What helps against a full disk.
const MAKE_ROOM: &str =
    "Delete topics, shorten their retention (retention.ms), or give the node a larger disk.";

impl Evidence<'_> {
    /// One finding for each disk, though several nodes may share it.
    pub(super) fn check_disks(&mut self) {
        let mut disks: Vec<(Vec<NodeId>, Option<Disk>)> = Disk::all(self.reports)
            .into_iter()
            .map(|disk| (disk.nodes.clone(), Some(disk)))
            .collect();
        let known = self.image.brokers().keys();
        let unseen = known.filter(|node| disks.iter().all(|(nodes, _)| !nodes.contains(node)));
        let silent: Vec<_> = unseen.map(|node| (vec![*node], None)).collect();
        disks.extend(silent);
        for (nodes, seen) in disks {
            let is_full = self.add_full_disk(&nodes, DiskState::Full)
                || self.add_full_disk(&nodes, DiskState::Low);
            if let Some(disk) = seen.filter(|_| !is_full) {
                self.add_forecast(&disk);
            }
        }
    }

    /// Adds a disk if some of its nodes have it in this state.
    fn add_full_disk(&mut self, sharing: &[NodeId], state: DiskState) -> bool {
        let is_in_state = |node: &NodeId| {
            let broker = self.image.broker(*node);
            broker.is_some_and(|known| known.disk == state)
        };
        let affected: Vec<NodeId> = sharing.iter().copied().filter(is_in_state).collect();
        let Some(first) = affected.first().copied() else {
            return false;
        };
        let is_disk = |kind: &EventKind| matches!(kind, EventKind::DiskStateChanged(_));
        let since = self.last_event(first, is_disk).map(|event| event.time);
        let (severity, how, why) = match state {
            DiskState::Full => (Severity::Critical, "full", "New records are rejected."),
            _ => (Severity::Warning, "almost full", "Producers are throttled."),
        };
        let what = format!("The disk of {} is {how}", nodes(affected, "and"));
        self.add_disk(severity, sharing, (what, since), why.to_owned(), MAKE_ROOM);
        true
    }

    /// Adds what is wrong with a disk. The pages of all nodes on it show that.
    fn add_disk(
        &mut self,
        severity: Severity,
        sharing: &[NodeId],
        what: (String, Option<Timestamp>),
        why: String,
        advice: &str,
    ) {
        let Some((first, others)) = sharing.split_first() else {
            return;
        };
        self.add(severity, Subject::Node(*first), what, why, advice);
        if let Some(added) = self.found.last_mut() {
            added.also = others.to_vec();
        }
    }

    /// Adds a disk that will be full within a day.
    fn add_forecast(&mut self, disk: &Disk) {
        let names = nodes(disk.nodes.iter().copied(), "and");
        let soon = |left: Option<Duration>| left.filter(|time| *time < FORECAST);
        let when = |left: Duration| match left.as_secs() {
            0..60 => "is about to fill up".to_owned(),
            _ => format!("will be full in {}", duration(left)),
        };
        let megabytes = |bytes: u64| format!("{} MB", grouped(bytes.div_ceil(1_000_000)));
        let (what, why, advice) = if let Some(left) = soon(disk.full_in()) {
            let what = format!("The disk of {names} {}", when(left));
            let rate = megabytes(disk.logs_per_hour);
            (
                what,
                format!("The partition logs on it are growing by {rate} per hour."),
                MAKE_ROOM,
            )
        } else if let Some(left) = soon(disk.filled_by_others_in()) {
            let what = format!(
                "The disk of {names} {} because other programs are writing to it",
                when(left)
            );
            let (others, own) = (disk.others_per_hour, disk.logs_per_hour);
            let why = format!(
                "In the last hour, other programs wrote {} and Quorate wrote {}.",
                megabytes(others),
                megabytes(own)
            );
            let advice =
                "Find the program that is filling the disk, or give Quorate a dedicated disk.";
            (what, why, advice)
        } else {
            return;
        };
        self.add_disk(Severity::Warning, &disk.nodes, (what, None), why, advice);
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
                (what, None),
                why,
                "Replace the disk.",
            );
        }
    }
}

/// Segments of a node that were repaired in the last 24 hours, as far as its history goes back.
pub fn count_repairs(image: &MetadataImage, node: NodeId, now: Timestamp) -> u32 {
    let events = image.broker_history(node).into_iter();
    let repairs = events.filter(|event| {
        matches!(event.kind, EventKind::DiskRepaired)
            && now.millis() - event.time.millis() < REMEMBERED_MS
    });
    u32::try_from(repairs.count()).unwrap_or(u32::MAX)
}
