//! Checks that the memory, threads, file descriptors and disk use of a node that keeps running level off.

use std::fs;
use std::path::Path;

use cluster_tests::resident;
use quorate_types::NodeId;

use crate::nodes::Nodes;
use crate::workload::{ARCHIVE, STATE};

/// Each resource, and how much it may grow in addition to [`MAX_GROWTH`]. That covers the replicas that move to the node.
const RESOURCES: [(&str, u64); 4] = [
    ("KiB of memory", 16 << 10),
    ("threads", 8),
    ("file descriptors", 50),
    ("KiB on disk", 4 << 10),
];
/// The factor by which the median of the last quarter of the samples may exceed that of the second quarter.
const MAX_GROWTH: f64 = 1.2;

/// Leaves out the topic that is meant to grow. Files can vanish during the walk.
fn disk_use(path: &Path) -> u64 {
    if path.to_string_lossy().contains(ARCHIVE) {
        return 0;
    }
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| disk_use(&entry.path())).sum(),
        Err(_) => path.metadata().map_or(0, |metadata| metadata.len()),
    }
}

/// Leaves out the segments of the topics that keep getting more of them, because a node caches their descriptors up to
/// its limit. A segment that is open although it was deleted counts.
fn count_descriptors(pid: u32) -> u64 {
    let is_cached = |target: &Path| {
        let target = target.to_string_lossy();
        target.ends_with(".log") && (target.contains(ARCHIVE) || target.contains(STATE))
    };
    let entries = fs::read_dir(format!("/proc/{pid}/fd")).unwrap().flatten();
    let targets = entries.filter_map(|entry| fs::read_link(entry.path()).ok());
    targets.filter(|target| !is_cached(target)).count() as u64
}

/// Samples of the [`RESOURCES`].
#[derive(Default)]
pub struct ResourceUse(Vec<[u64; 4]>);

impl ResourceUse {
    pub fn sample(&mut self, nodes: &Nodes, node: NodeId) {
        let pid = nodes.processes.pid(node).unwrap().unwrap();
        self.0.push([
            resident(pid).unwrap() >> 10,
            fs::read_dir(format!("/proc/{pid}/task")).unwrap().count() as u64,
            count_descriptors(pid),
            disk_use(&nodes.data_dir(node)) >> 10,
        ]);
    }

    /// Prints the medians of each quarter of the samples, and returns the resources that are still growing.
    pub fn check(&self) -> Vec<String> {
        let count = self.0.len();
        assert!(count >= 4, "the run was too short to measure the resources");

        let mut anomalies = Vec::new();
        for (resource, (name, slack)) in RESOURCES.into_iter().enumerate() {
            let medians = [0, 1, 2, 3].map(|quarter| {
                let samples = &self.0[quarter * count / 4..(quarter + 1) * count / 4];
                let mut values: Vec<u64> = samples.iter().map(|sample| sample[resource]).collect();
                values.sort_unstable();
                values[values.len() / 2]
            });

            println!("{name}: {medians:?}");
            if medians[3] > (medians[1] as f64 * MAX_GROWTH) as u64 + slack {
                anomalies.push(format!("the {name} keep growing: {medians:?}"));
            }
        }
        anomalies
    }
}

#[test]
fn a_resource_that_keeps_growing_is_reported() {
    let samples =
        |descriptors: [u64; 4]| ResourceUse(descriptors.map(|count| [1, 1, count, 1]).into());
    assert!(samples([50, 200, 220, 210]).check().is_empty());
    assert_eq!(samples([100, 200, 300, 400]).check().len(), 1);
}
