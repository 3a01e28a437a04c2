//! What brokers report of their disks and replicas, and the traffic that follows from it (OPS-4).

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_metadata::{MetadataImage, Registration};
use quorate_types::{NodeId, Offset, TopicPartition};

/// Traffic is averaged over this time.
const AVERAGE: Duration = Duration::from_secs(600);

/// The disk with a broker's data directory, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskUse {
    /// The size of the file system.
    pub size: u64,
    /// The free space, including the reserve.
    pub free: u64,
    /// What records leave free (R19). Copies leave twice as much.
    pub reserve: u64,
}

impl DiskUse {
    /// The bytes that copies may take.
    pub(crate) fn room(self) -> u64 {
        self.free.saturating_sub(self.reserve.saturating_mul(2))
    }
}

/// A replica's log and traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ReplicaLoad {
    /// The size of its log.
    pub bytes: u64,
    /// Its log end offset.
    pub log_end: Offset,
    /// Bytes that producers have sent to it since its log was opened.
    pub written: u64,
    /// Bytes that consumers have read from it since then.
    pub read: u64,
}

/// One report of a broker.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct BrokerLoad {
    /// `None` if the file system does not tell its size.
    pub disk: Option<DiskUse>,
    /// The replicas that have a log.
    pub replicas: BTreeMap<TopicPartition, ReplicaLoad>,
}

#[derive(Debug)]
struct Report {
    load: BrokerLoad,
    at: Duration,
    /// An earlier report has shown the broker's traffic since.
    has_traffic: bool,
}

/// Bytes a second that are written to a partition and read from it, as of a time.
#[derive(Debug, Clone, Copy, Default)]
struct Traffic([f64; 2], Duration);

impl Traffic {
    fn at(self, now: Duration) -> [f64; 2] {
        let age = now.saturating_sub(self.1).div_duration_f64(AVERAGE);
        self.0.map(|rate| rate * (-age).exp())
    }
}

/// The last report of each broker, and the traffic of each partition.
#[derive(Debug, Default)]
pub struct Loads {
    reports: BTreeMap<NodeId, Report>,
    traffic: BTreeMap<TopicPartition, Traffic>,
    now: Duration,
}

impl Loads {
    /// Takes a report that has arrived at the monotonic time `now`.
    pub fn add(&mut self, node: NodeId, load: BrokerLoad, now: Duration) {
        self.now = now;
        let last = self.reports.remove(&node);
        for (id, replica) in last.iter().flat_map(|_| &load.replicas) {
            let before = last.as_ref().and_then(|it| it.load.replicas.get(id));
            let old = before.copied().unwrap_or_default();
            // A counter that has fallen belongs to a new log.
            let growth = [(replica.written, old.written), (replica.read, old.read)]
                .map(|(total, known)| total.checked_sub(known).unwrap_or(total));
            if growth != [0, 0] {
                let traffic = self.traffic.entry(*id).or_default();
                let rates = traffic.at(now);
                let added = [0, 1].map(|at| rates[at] + growth[at] as f64 / AVERAGE.as_secs_f64());
                *traffic = Traffic(added, now);
            }
        }
        let report = Report {
            load,
            at: now,
            has_traffic: last.is_some(),
        };
        self.reports.insert(node, report);
    }

    /// The last report of a broker.
    pub fn of(&self, node: NodeId) -> Option<&BrokerLoad> {
        self.reports.get(&node).map(|report| &report.load)
    }

    /// The last report of a replica.
    pub fn of_replica(&self, node: NodeId, id: &TopicPartition) -> Option<&ReplicaLoad> {
        self.of(node)?.replicas.get(id)
    }

    /// The size of a partition in bytes: that of its largest log.
    pub fn size(&self, id: &TopicPartition, registration: &Registration) -> u64 {
        let logs = registration
            .nodes()
            .filter_map(|it| self.of_replica(it, id));
        logs.map(|replica| replica.bytes).max().unwrap_or(0)
    }

    pub(crate) fn traffic(&self, id: &TopicPartition) -> [f64; 2] {
        self.traffic.get(id).map_or([0.0; 2], |it| it.at(self.now))
    }

    /// Whether a broker has reported twice, and last at `since` or later.
    pub(crate) fn is_known(&self, node: NodeId, since: Duration) -> bool {
        let report = self.reports.get(&node);
        report.is_some_and(|it| it.has_traffic && it.at >= since)
    }

    /// Forgets removed brokers and deleted partitions.
    pub(crate) fn prune(&mut self, image: &MetadataImage) {
        self.reports.retain(|node, _| image.broker(*node).is_some());
        self.traffic.retain(|id, _| image.partition(id).is_some());
    }
}
