//! After a start, tracks the replicas that have not been in sync yet. The node is not ready until they have (OPS-26).
//!
//! A replica is forgotten once it has been in the ISR, so falling behind later never makes a node unready. The same holds
//! for the node's access to the object store (TS-2).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate_auth::Mode;
use quorate_metadata::{Delta, DiskState, MetadataImage};
use quorate_quorum::QuorumHandle;
use quorate_types::words::{counted, with_commas};
use quorate_types::{Incarnation, NodeId, TopicPartition};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use tracing::info;

/// The maximum number of partitions that the reason names.
const MAX_NAMED: usize = 5;
/// The time within which the other nodes confirm that the object store is available, if it is.
const STORE_CONFIRMATION_TIME: Duration = Duration::from_secs(5);

/// Returns a channel with the reason why this process is not in sync yet, and the task that updates it. The task runs until
/// it is dropped.
pub(super) fn watch_catch_up(
    quorum: &QuorumHandle,
    incarnation: Incarnation,
) -> (
    watch::Receiver<Option<String>>,
    impl Future<Output = ()> + use<>,
) {
    let (reason, receiver) = watch::channel(Some("the replicas are being checked".to_owned()));
    let images = quorum.images();
    let node = quorum.node();
    let task = async move {
        if follow_images(images, node, incarnation, &reason)
            .await
            .is_ok()
        {
            info!("every replica on this node has caught up");
        }
        // The broker takes the end of a task for a failure.
        std::future::pending::<()>().await;
    };
    (receiver, task)
}

/// Updates `reason` until every replica has been in sync. Fails if the quorum stops first.
async fn follow_images(
    mut images: watch::Receiver<Arc<MetadataImage>>,
    node: NodeId,
    incarnation: Incarnation,
    reason: &watch::Sender<Option<String>>,
) -> Result<(), watch::error::RecvError> {
    // An earlier image may still show the ISR memberships of the previous process.
    let is_active = |image: &Arc<MetadataImage>| {
        let broker = image.broker(node);
        image.is_active(node) && broker.is_some_and(|broker| broker.incarnation == incarnation)
    };
    let image = Arc::clone(&*images.wait_for(is_active).await?);
    let mut awaited = AwaitedReplicas::new(node, image);
    awaited.update(wait_for_store(&mut images, node, reason).await?);
    reason.send_replace(awaited.describe());

    while !awaited.partitions.is_empty() {
        images.changed().await?;
        let image = Arc::clone(&images.borrow_and_update());
        if awaited.update(image) {
            reason.send_replace(awaited.describe());
        }
    }
    Ok(())
}

/// Waits until this process can use the object store, or until that is not its own fault, and returns the image then.
///
/// Only a check from after this node's registration proves that the store is available. The other nodes make one at once,
/// but it takes long if the store hangs, so their earlier reports count for [`STORE_CONFIRMATION_TIME`].
async fn wait_for_store(
    images: &mut watch::Receiver<Arc<MetadataImage>>,
    node: NodeId,
    reason: &watch::Sender<Option<String>>,
) -> Result<Arc<MetadataImage>, watch::error::RecvError> {
    let deadline = Instant::now() + STORE_CONFIRMATION_TIME;
    loop {
        let image = Arc::clone(&images.borrow_and_update());
        let epoch = image.broker(node).map_or(0, |broker| broker.epoch.get());
        let is_early = Instant::now() < deadline;
        let is_available = image
            .store_last_confirmed_at()
            .is_some_and(|index| is_early || index.get() >= epoch);
        if image.store().logs.is_empty()
            || image.store_confirmed_at(node).is_some()
            || !is_available
        {
            return Ok(image);
        }

        // `/readyz` needs no login (SEC-12), so it must not quote the store.
        let why = "it has no access to the object store, although other nodes do; see `quorate cluster status`";
        reason.send_replace(Some(why.to_owned()));
        if is_early {
            timeout_at(deadline, images.changed())
                .await
                .unwrap_or(Ok(()))?;
        } else {
            images.changed().await?;
        }
    }
}

/// The replicas of a node that have been out of sync ever since it became active.
struct AwaitedReplicas {
    node: NodeId,
    image: Arc<MetadataImage>,
    partitions: BTreeSet<TopicPartition>,
}

impl AwaitedReplicas {
    fn new(node: NodeId, image: Arc<MetadataImage>) -> Self {
        let ids = image.partitions().keys().copied();
        let partitions = ids.filter(|id| is_out_of_sync(&image, id, node)).collect();
        Self {
            node,
            image,
            partitions,
        }
    }

    /// Takes a newer image, in time proportional to its changes. Returns whether [`Self::describe`] may have changed.
    fn update(&mut self, image: Arc<MetadataImage>) -> bool {
        let delta = Delta::between(&self.image, &image);
        let mut has_changed =
            delta.brokers.contains(&self.node) || is_secured(&image) != is_secured(&self.image);
        self.image = image;

        for id in delta.partitions.iter().chain(&delta.deleted) {
            has_changed |= self.partitions.contains(id);
            if !is_out_of_sync(&self.image, id, self.node) {
                self.partitions.remove(id);
            }
        }
        has_changed
    }

    /// Names the replicas that keep the node from being ready. Those that cannot catch up do not, because the remedy may
    /// be a rolling update, which waits for readiness.
    fn describe(&self) -> Option<String> {
        if self.image.broker(self.node)?.disk == DiskState::Full {
            return None;
        }

        let has_leader = |id: &&TopicPartition| {
            let registration = self.image.partition(id);
            registration.is_some_and(|registration| registration.leader.is_some())
        };
        let catching_up = self.partitions.iter().filter(has_leader);
        let count = catching_up.clone().count();
        if count == 0 {
            return None;
        }

        let replicas = counted(count as u64, "replica is", "replicas are");
        // `/readyz` needs no login (SEC-12), so it must not reveal the names of topics.
        if is_secured(&self.image) {
            return Some(format!("{replicas} catching up"));
        }

        let name = |id: &TopicPartition| {
            let topic = self.image.topic(id.topic_id)?;
            Some(format!("{}-{}", topic.name, id.partition))
        };
        let mut names: Vec<String> = catching_up.take(MAX_NAMED).filter_map(name).collect();
        if count > MAX_NAMED {
            names.push(format!(
                "and {} more",
                with_commas((count - MAX_NAMED) as u64)
            ));
        }
        Some(format!("{replicas} catching up: {}", names.join(", ")))
    }
}

fn is_secured(image: &MetadataImage) -> bool {
    image.security().policy.mode == Mode::On
}

/// Whether `node` has a replica of the partition that should be in sync and is not. A move's copies are exempt (OPS-8).
fn is_out_of_sync(image: &MetadataImage, id: &TopicPartition, node: NodeId) -> bool {
    let registration = image.partition(id);
    registration.is_some_and(|registration| registration.out_of_sync().any(|other| other == node))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use quorate_auth::{Policy, SecurityChange};
    use quorate_metadata::{
        AlterPartition, Command, CreateTopic, DiskReport, Envelope, LogId, Origin, Outcome,
        RegisterBroker, Tenant,
    };
    use quorate_types::{
        BrokerEpoch, ClusterId, DirectoryId, Endpoint, Term, Timestamp, TopicId, TopicName,
    };

    use super::*;

    const ME: NodeId = NodeId::new(1);
    const OTHER: NodeId = NodeId::new(2);

    /// Two brokers with replicas of every partition. [`ME`] has just restarted.
    struct Cluster {
        image: MetadataImage,
    }

    impl Cluster {
        fn new(partitions: u32) -> Self {
            let mut cluster = Self {
                image: MetadataImage::new(),
            };
            cluster.apply(Command::BootstrapCluster {
                cluster_id: ClusterId::from_bytes([4; 16]),
                level: 1,
            });
            cluster.start(ME, 1);
            cluster.start(OTHER, 1);
            cluster.apply(Command::CreateTopic(CreateTopic {
                name: TopicName::new("t").unwrap(),
                topic_id: TopicId::from_bytes([7; 16]),
                partitions,
                replication_factor: 2,
                seed: 0,
                config: BTreeMap::from([("min.insync.replicas".to_owned(), "1".to_owned())]),
                assignment: Vec::new(),
                tenant: Tenant::Privileged,
            }));
            cluster.start(ME, 2);
            cluster
        }

        fn apply(&mut self, command: Command) -> Arc<MetadataImage> {
            let index = self.image.applied().index.next();
            let envelope = Envelope {
                origin: Origin {
                    node: NodeId::new(9),
                    directory: DirectoryId::from_bytes([9; 16]),
                    incarnation: Incarnation {
                        start: 1,
                        random: 1,
                    },
                },
                sequence: index.get(),
                required_term: None,
                time: Timestamp::from_millis(0),
                commands: vec![command],
            };
            let term = Term::new(1);
            let outcomes = self.image.apply(&envelope, LogId { term, index }).outcomes;
            assert!(!matches!(outcomes[0], Outcome::Refused(_)), "{outcomes:?}");
            Arc::new(self.image.clone())
        }

        fn epoch(&self, node: NodeId) -> BrokerEpoch {
            self.image.broker(node).unwrap().epoch
        }

        fn start(&mut self, node: NodeId, start: u64) -> Arc<MetadataImage> {
            let directory = DirectoryId::from_bytes([node.get() as u8; 16]);
            let incarnation = Incarnation { start, random: 1 };
            let endpoint = Endpoint {
                host: "h".into(),
                port: node.get() as u16,
            };
            let broker = RegisterBroker::new(node, directory, incarnation, endpoint);
            self.apply(Command::RegisterBroker(broker));
            let epoch = self.epoch(node);
            self.apply(Command::UnfenceBroker { node, epoch })
        }

        /// Sets the ISR of the first partition.
        fn set_isr(&mut self, isr: &[NodeId]) -> Arc<MetadataImage> {
            let (id, registration) = self.image.partitions().iter().next().unwrap();
            let change = AlterPartition {
                partition: *id,
                leader: OTHER,
                leader_broker_epoch: self.epoch(OTHER),
                leader_epoch: registration.leader_epoch,
                partition_epoch: registration.partition_epoch,
                isr: isr.iter().map(|node| (*node, self.epoch(*node))).collect(),
                fsync_established: registration.fsync_established,
                tombstone_horizon: registration.tombstone_horizon,
            };
            self.apply(Command::AlterPartition(change))
        }

        fn report_disk(&mut self, state: DiskState) -> Arc<MetadataImage> {
            self.apply(Command::ReportDisk {
                node: ME,
                epoch: self.epoch(ME),
                report: DiskReport::State(state),
                details: "test".to_owned(),
            })
        }

        fn awaited(&self) -> AwaitedReplicas {
            AwaitedReplicas::new(ME, Arc::new(self.image.clone()))
        }
    }

    #[test]
    fn a_replica_is_awaited_until_it_has_been_in_sync_once() {
        let mut cluster = Cluster::new(7);
        let mut awaited = cluster.awaited();
        let all = "7 replicas are catching up: t-0, t-1, t-2, t-3, t-4, and 2 more";
        assert_eq!(awaited.describe().unwrap(), all);

        let others = "6 replicas are catching up: t-1, t-2, t-3, t-4, t-5, and 1 more";
        assert!(awaited.update(cluster.set_isr(&[ME, OTHER])));
        assert_eq!(awaited.describe().unwrap(), others);
        assert!(!awaited.update(cluster.set_isr(&[OTHER])));
        assert_eq!(awaited.describe().unwrap(), others);
    }

    #[test]
    fn a_secured_cluster_does_not_reveal_its_topics() {
        let mut cluster = Cluster::new(2);
        let mut awaited = cluster.awaited();
        let changes = vec![SecurityChange::SetPolicy(Policy::new(Mode::On))];
        assert!(awaited.update(cluster.apply(Command::AlterSecurity { changes })));
        assert_eq!(awaited.describe().unwrap(), "2 replicas are catching up");
    }

    #[test]
    fn a_replica_is_not_awaited_while_it_cannot_catch_up() {
        let mut cluster = Cluster::new(1);
        let mut awaited = cluster.awaited();
        let reason = Some("1 replica is catching up: t-0".to_owned());
        let mut reason_after = |image| {
            assert!(awaited.update(image));
            awaited.describe()
        };

        assert_eq!(reason_after(cluster.report_disk(DiskState::Full)), None);
        assert_eq!(
            reason_after(cluster.report_disk(DiskState::HasSpace)),
            reason
        );

        let fence_leader = Command::FenceBroker {
            node: OTHER,
            epoch: cluster.epoch(OTHER),
            cause: "test".to_owned(),
        };
        assert_eq!(reason_after(cluster.apply(fence_leader)), None);
        assert_eq!(reason_after(cluster.start(OTHER, 2)), reason);
    }
}
