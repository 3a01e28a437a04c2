//! Which logs a node opens and deletes, with the images of a cluster whose topic has a replica on each node.

use std::sync::Arc;
use std::time::Duration;

use quorate_metadata::{Command, MetadataImage};
use quorate_types::{BrokerEpoch, Lanes, LoopCount, TopicPartition};

use crate::hosting::{Hosting, HostingAction};
use crate::test_cluster::{Cluster, ID, node};

const RETRY: Duration = Duration::from_secs(1);
const NOW: Duration = Duration::from_secs(5);

/// The cluster's image, and the broker epoch of node 1 in it.
fn image(cluster: &Cluster) -> (Arc<MetadataImage>, BrokerEpoch) {
    let image = Arc::new(cluster.image.clone());
    let epoch = image.broker(node(1)).unwrap().epoch;
    (image, epoch)
}

/// The logs to open, and those to delete.
pub(crate) fn logs(actions: Vec<HostingAction>) -> (Vec<TopicPartition>, Vec<TopicPartition>) {
    let (mut open, mut delete) = (Vec::new(), Vec::new());
    for action in actions {
        match action {
            HostingAction::Open(logs) => open.extend(logs.into_iter().map(|(id, _)| id)),
            HostingAction::Delete(ids, _) => delete.extend(ids),
            HostingAction::View(..)
            | HostingAction::Propose { .. }
            | HostingAction::ProducerChanged(..) => {}
        }
    }
    (open, delete)
}

#[test]
fn a_registration_may_become_known_after_its_image() {
    let (image, epoch) = image(&Cluster::new());
    let (mut hosting, mut out) = (Hosting::new(node(1), Lanes::ALL, RETRY), Vec::new());
    hosting.on_image(image, NOW, &mut out);
    assert!(
        out.is_empty(),
        "this may be the registration of another process"
    );
    hosting.on_registered(epoch, NOW, &mut out);
    assert_eq!(logs(out), (vec![ID], vec![]));
}

#[test]
fn a_log_without_a_topic_is_deleted_once_the_registration_is_known() {
    let mut cluster = Cluster::new();
    cluster.apply(Command::DeleteTopic {
        topic_id: ID.topic_id,
    });
    let (image, epoch) = image(&cluster);
    let (mut hosting, mut out) = (Hosting::new(node(1), Lanes::ALL, RETRY), Vec::new());
    hosting.add_open(ID);
    hosting.on_image(image, NOW, &mut out);
    assert!(out.is_empty(), "this image may be an old one");
    hosting.on_registered(epoch, NOW, &mut out);
    assert_eq!(logs(out), (vec![], vec![ID]));
}

#[test]
fn a_log_is_deleted_if_its_topic_goes_while_it_is_opened() {
    let mut cluster = Cluster::new();
    let (mut hosting, mut out) = (Hosting::new(node(1), Lanes::ALL, RETRY), Vec::new());
    let (before, epoch) = image(&cluster);
    hosting.on_registered(epoch, NOW, &mut out);
    hosting.on_image(before, NOW, &mut out);
    cluster.apply(Command::DeleteTopic {
        topic_id: ID.topic_id,
    });
    hosting.on_image(image(&cluster).0, NOW, &mut out);
    assert_eq!(logs(std::mem::take(&mut out)), (vec![ID], vec![]));
    assert!(hosting.is_changing(&ID));
    hosting.on_opened(vec![(ID, Ok(()))], NOW, &mut out);
    assert_eq!(logs(std::mem::take(&mut out)), (vec![], vec![ID]));
    hosting.on_deleted(&[ID], NOW, &mut out);
    assert!(out.is_empty() && !hosting.is_changing(&ID));
}

#[test]
fn only_the_loop_that_owns_a_partition_opens_its_log() {
    let (image, epoch) = image(&Cluster::new());
    let count = LoopCount::try_from(4).unwrap();

    for lanes in count.loops() {
        let mut out = Vec::new();
        let mut hosting = Hosting::new(node(1), lanes, RETRY);
        hosting.on_registered(epoch, NOW, &mut out);
        hosting.on_image(Arc::clone(&image), NOW, &mut out);

        let mut late_hosting = Hosting::new(node(1), lanes, RETRY);
        late_hosting.on_image(Arc::clone(&image), NOW, &mut out);
        late_hosting.on_registered(epoch, NOW, &mut out);

        let opened = if lanes == count.loop_of(&ID) {
            vec![ID; 2]
        } else {
            vec![]
        };
        assert_eq!(logs(out), (opened, vec![]));
    }
}
