//! Orders of inputs that are too rare for the simulator, which otherwise tests the host.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate_log::{LogOptions, OsDir, PartitionLog, RecoveryContext};
use quorate_metadata::MetadataImage;
use quorate_types::{ClusterTime, Lanes, NodeId, TopicPartition};
use tempfile::TempDir;

use crate::test_cluster::{Cluster, ID, WALL, node};
use crate::{
    Clocks, Event, HostOptions, Input, LeaderLink, NodeCounters, Output, RecoveredLog, ReplicaHost,
    Shell, StreamId, Timing,
};

const NOW: Duration = Duration::from_secs(100);

/// A shell that drops all outputs, and whose time stands still.
struct InertShell;

impl Shell<OsDir, ()> for InertShell {
    fn perform(&mut self, _: Output<'_, OsDir, ()>) {}

    fn add_replica(&mut self, _: TopicPartition, _: &PartitionLog<OsDir>) {}

    fn now(&self) -> Duration {
        NOW
    }

    fn clocks(&self) -> Clocks {
        Clocks {
            now: NOW,
            wall: WALL,
            controller_contact: NOW,
            cluster_time: ClusterTime::exactly(WALL),
        }
    }

    fn newest_image(&self) -> Arc<MetadataImage> {
        Arc::new(MetadataImage::new())
    }

    fn confirmed_image(&self) -> (Arc<MetadataImage>, Duration) {
        (self.newest_image(), Duration::ZERO)
    }

    fn free_bytes(&self, _: StreamId) -> usize {
        0
    }

    fn is_link_cut(&self, _: NodeId) -> bool {
        false
    }

    fn take_broken_links(&mut self) -> BTreeSet<LeaderLink> {
        BTreeSet::new()
    }

    fn take_follower_reads(&self, _: &()) -> bool {
        false
    }

    fn before_step(&mut self, _: &(), _: Option<&Event>, _: Duration) {}
}

/// A host in the middle of a turn. Its idle replica has yet to settle, and to learn that it was elected uncleanly.
fn host_with_a_deferred_election(root: &TempDir) -> ReplicaHost<OsDir, ()> {
    let mut cluster = Cluster::new();
    cluster.set_topic("unclean.leader.election.enable", "true");
    for id in [3, 2, 1] {
        cluster.fence(id);
    }
    cluster.unfence(3);
    assert!(cluster.leader() == 3 && cluster.unclean_epoch().is_some());

    let dir = Arc::new(OsDir::new(root.path()));
    let cx = RecoveryContext::default();
    let (log, _) = PartitionLog::open(dir, "p", LogOptions::default(), cx).unwrap();
    let counters = NodeCounters::new(1);
    let options = HostOptions::default();
    let mut host = ReplicaHost::new(
        node(3),
        Lanes::ALL,
        Timing::default(),
        options,
        counters,
        NOW,
    );
    host.add_recovered(&mut InertShell, ID, RecoveredLog::Intact(log));

    let compacted = Event::Compacted {
        log: 0,
        result: Ok(false),
    };
    let epoch = cluster.image.broker(node(3)).unwrap().epoch;
    host.handle(&mut InertShell, Input::Event(ID, compacted));
    host.handle(&mut InertShell, Input::Image(Arc::new(cluster.image)));
    host.handle(&mut InertShell, Input::Registered(epoch));
    assert!(!host.has_disk_jobs());
    host
}

#[test]
fn a_replica_receives_its_deferred_view_before_it_settles() {
    let root = TempDir::new().unwrap();
    let mut host = host_with_a_deferred_election(&root);

    host.end_turn(&mut InertShell);
    assert!(host.has_disk_jobs() && host.replica(&ID).is_none());
}

/// Its log would stay open, and another thread would change it after the stop has been marked as clean (R9).
#[test]
fn the_last_turn_lends_no_replica() {
    let root = TempDir::new().unwrap();
    let mut host = host_with_a_deferred_election(&root);

    host.begin_stop();
    host.end_turn(&mut InertShell);
    assert!(!host.has_disk_jobs() && host.replica(&ID).is_some());
}
