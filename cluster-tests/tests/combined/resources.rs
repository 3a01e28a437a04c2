//! Checks that the memory, threads, file descriptors and disk use of a node that keeps running level off.

use std::collections::HashSet;
use std::fs;
use std::io::Read;
use std::path::Path;
use std::process::{Command, Stdio};

use cluster_tests::resident;
use quorate_types::NodeId;

use crate::nodes::Nodes;
use crate::workload::ARCHIVE;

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

/// Returns the number of segments that the process has open, and the number of its other descriptors.
///
/// A node caches one descriptor for each local segment, up to its limit. Their number follows the topic settings, which
/// the test keeps changing, so it shows no leak. A second descriptor of a segment, or one of a deleted segment, does.
fn count_descriptors(pid: u32) -> (u64, u64) {
    let entries = fs::read_dir(format!("/proc/{pid}/fd")).unwrap().flatten();
    let targets: Vec<_> = entries
        .filter_map(|entry| fs::read_link(entry.path()).ok())
        .collect();
    // The kernel appends " (deleted)" to the name of a deleted file.
    let segments: HashSet<_> = targets
        .iter()
        .filter(|target| {
            target
                .extension()
                .is_some_and(|extension| extension == "log")
        })
        .collect();
    let others = targets.len() - segments.len();
    (segments.len() as u64, others as u64)
}

/// Samples of the [`RESOURCES`].
#[derive(Default)]
pub struct ResourceUse(Vec<[u64; 4]>);

impl ResourceUse {
    pub fn sample(&mut self, nodes: &Nodes, node: NodeId) {
        let pid = nodes.processes.pid(node).unwrap().unwrap();
        let (segments, other_descriptors) = count_descriptors(pid);
        let sample = [
            resident(pid).unwrap() >> 10,
            fs::read_dir(format!("/proc/{pid}/task")).unwrap().count() as u64,
            other_descriptors,
            disk_use(&nodes.data_dir(node)) >> 10,
        ];
        println!("resources: {sample:?} and {segments} open segments");
        self.0.push(sample);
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

#[test]
fn only_the_first_descriptor_of_an_existing_segment_is_left_out() {
    let dir = tempfile::tempdir().unwrap();
    let script = "exec 3>a.log 4<a.log 5>b.log 6>c.log; rm c.log; echo ready; read line";
    let mut child = Command::new("sh")
        .args(["-c", script])
        .current_dir(&dir)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let stdout = child.stdout.as_mut().unwrap();
    stdout.read_exact(&mut [0]).unwrap();

    let (segments, _) = count_descriptors(child.id());
    assert_eq!(segments, 2);
    child.wait().unwrap();
}
