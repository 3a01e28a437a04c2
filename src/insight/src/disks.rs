//! Forecasts when the cluster's disks will be full. Nodes on the same machine may share a disk, and fill it together.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_types::NodeId;

use crate::reports::{NodeReport, Storage};

/// How far ahead a forecast looks.
const FORECAST_HORIZON: Duration = Duration::from_secs(30 * 86_400);

/// A disk with the data of one or more nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Disk {
    /// The nodes that use the disk, in ascending order.
    pub nodes: Vec<NodeId>,
    /// The bytes that are still available for records.
    left: u64,
    /// The growth of these nodes' logs, in bytes per hour.
    pub logs_per_hour: u64,
    /// The space that other programs consume, in bytes per hour.
    pub others_per_hour: u64,
}

impl Disk {
    /// Groups the reporting nodes by disk.
    pub fn all(reports: &BTreeMap<NodeId, NodeReport>) -> Vec<Self> {
        let mut disks: BTreeMap<_, Vec<(NodeId, &Storage)>> = BTreeMap::new();
        for (node, report) in reports {
            let Some(storage) = &report.storage else {
                continue;
            };
            // A disk without an ID is assumed not to be shared.
            let sole_user = storage.disk.is_empty().then_some(*node);
            let disk = disks.entry((&*storage.disk, sole_user)).or_default();
            disk.push((*node, storage));
        }

        disks
            .into_values()
            .map(|disk| Self::shared_by(&disk))
            .collect()
    }

    pub(crate) fn shared_by(nodes: &[(NodeId, &Storage)]) -> Self {
        let storages = || nodes.iter().map(|(_, storage)| *storage);
        let left = storages().map(|storage| storage.free.saturating_sub(storage.reserve));
        let logs_per_hour = storages().map(|storage| storage.logs_per_hour).sum();
        let used = storages().map(|storage| storage.used_per_hour).max();

        Self {
            nodes: nodes.iter().map(|(node, _)| *node).collect(),
            left: left.min().unwrap_or_default(),
            logs_per_hour,
            others_per_hour: used.unwrap_or_default().saturating_sub(logs_per_hour),
        }
    }

    /// The bytes that are still available for records.
    pub(crate) fn left(&self) -> u64 {
        self.left
    }

    fn full_after(&self, per_hour: u64) -> Option<Duration> {
        let seconds = self.left.saturating_mul(3_600).checked_div(per_hour)?;
        Some(Duration::from_secs(seconds)).filter(|time| *time < FORECAST_HORIZON)
    }

    /// The time until the nodes' records fill the disk, or `None` if that is more than 30 days away.
    pub fn full_in(&self) -> Option<Duration> {
        self.full_after(self.logs_per_hour)
    }

    /// The time until the disk is full if other programs keep writing as in the last hour. `None` unless they write more
    /// than the nodes do.
    pub fn filled_by_others_in(&self) -> Option<Duration> {
        if self.others_per_hour <= self.logs_per_hour {
            return None;
        }
        self.full_after(self.others_per_hour.saturating_add(self.logs_per_hour))
    }
}

#[cfg(test)]
mod tests {
    use quorate_types::Timestamp;

    use super::*;

    const GB: u64 = 1_000_000_000;

    fn disks(nodes: &[(u32, &str, u64, u64)]) -> Vec<Disk> {
        let report = |(number, disk, logs_per_hour, used_per_hour): &(u32, &str, u64, u64)| {
            let node = NodeId::new(*number);
            let storage = Storage {
                tiered_logs: 0,
                logs: GB,
                free: 77 * GB,
                size: 100 * GB,
                reserve: GB,
                disk: (*disk).to_owned(),
                logs_per_hour: *logs_per_hour,
                used_per_hour: *used_per_hour,
                directory: String::new(),
                flush_time: None,
            };
            let report = NodeReport {
                security: quorate_auth::SecurityReport::default(),
                node,
                version: String::new(),
                feature_level: 1,
                started: Timestamp::from_millis(0),
                memory: 0,
                clock_offset_ms: None,
                not_ready: None,
                storage: Some(storage),
                settings: BTreeMap::new(),
                address_problems: Vec::new(),
                queue_problems: Vec::new(),
                remote: crate::RemoteProblems::default(),
            };
            (node, report)
        };
        Disk::all(&nodes.iter().map(report).collect())
    }

    #[test]
    fn nodes_fill_the_disk_that_they_share_together() {
        let disks = disks(&[(1, "a", GB, 0), (2, "b", GB, 0), (3, "a", GB, 0)]);
        let nodes = disks.iter().map(|disk| disk.nodes.len());
        assert_eq!(nodes.collect::<Vec<_>>(), [2, 1]);
        let hours = disks
            .iter()
            .map(|disk| disk.full_in().unwrap().as_secs() / 3_600);
        assert_eq!(hours.collect::<Vec<_>>(), [38, 76]);
        assert_eq!(disks[0].filled_by_others_in(), None);
    }

    #[test]
    fn other_programs_are_told_apart_from_records() {
        // 141 MB of records, and a compiler beside the node.
        let disk = &disks(&[(1, "", GB / 10, 10 * GB), (2, "", 0, 0)])[0];
        assert_eq!(disk.nodes, [NodeId::new(1)]);
        assert_eq!(disk.full_in(), None, "in 760 hours");
        let hours = disk.filled_by_others_in().unwrap().as_secs() / 3_600;
        assert_eq!(hours, 7);
    }
}
