//! What one image says about a partition, seen from this broker. Every step uses one such snapshot.

use std::sync::Arc;

use quorate_config::{Throttle, TopicSettings};
use quorate_metadata::{BrokerState, DiskState, MetadataImage, Registration};
use quorate_types::{BrokerEpoch, NodeId, RaftIndex, TopicPartition};

/// A partition's registration, with its topic's settings and the states of its replicas' brokers.
#[derive(Debug, Clone, PartialEq)]
pub struct PartitionView {
    /// The last metadata log entry that the image includes.
    pub applied: RaftIndex,
    /// The partition's registration.
    pub registration: Arc<Registration>,
    /// The topic's settings.
    pub settings: TopicSettings,
    /// This broker.
    pub me: NodeId,
    /// The broker epoch of this process; zero before it has registered.
    pub my_epoch: BrokerEpoch,
    /// Whether the broker may take roles: the image shows this process's own registration, not
    /// fenced.
    pub serving: bool,
    /// The brokers of all replicas, with their epochs and states.
    pub brokers: Vec<(NodeId, BrokerEpoch, BrokerState)>,
    /// `move-bytes`: bytes a second for all copies that moves add to this broker.
    pub move_bytes: u64,
    /// Kafka's throttles for the partition's move.
    pub throttles: MoveThrottles,
    /// Whether twice the reserve of this broker's disk is free (R19).
    pub has_disk_space: bool,
}

/// The rates of Kafka's throttles that apply to the move of a partition, in bytes a second and at least 1 (OPS-30).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct MoveThrottles {
    /// The rate of the partition's leader, if its replica is throttled.
    pub leader: Option<u64>,
    /// The rate of this broker, if its replica is throttled as a follower.
    pub follower: Option<u64>,
}

impl PartitionView {
    /// The view of `image`, or `None` if the image does not have the partition. `my_epoch` is the
    /// broker epoch of this very process.
    pub fn of(
        image: &MetadataImage,
        id: &TopicPartition,
        me: NodeId,
        my_epoch: Option<BrokerEpoch>,
    ) -> Option<Self> {
        let registration = Arc::clone(image.partition(id)?);
        let settings = image.topic(id.topic_id)?.settings.clone();
        let registered = |node| image.broker(node);
        let serving = registered(me).is_some_and(|broker| {
            Some(broker.epoch) == my_epoch && broker.state != BrokerState::Fenced
        });
        let brokers = registration
            .replicas
            .iter()
            .filter_map(|replica| registered(replica.node))
            .map(|broker| (broker.node, broker.epoch, broker.state))
            .collect();
        let throttles = match (&registration.moving, registration.leader) {
            (Some(_), Some(leader)) => MoveThrottles {
                leader: image.throttle(Throttle::Leader, id, leader),
                follower: image.throttle(Throttle::Follower, id, me),
            },
            _ => MoveThrottles::default(),
        };
        Some(Self {
            applied: image.applied().index,
            registration,
            settings,
            me,
            my_epoch: my_epoch.unwrap_or_default(),
            serving,
            brokers,
            move_bytes: image.settings().move_bytes,
            throttles,
            has_disk_space: registered(me).is_some_and(|it| it.disk == DiskState::HasSpace),
        })
    }

    /// The broker epoch of a replica that may join an ISR (KIP-903); `None` if its broker is not
    /// active.
    pub(crate) fn eligible_epoch(&self, node: NodeId) -> Option<BrokerEpoch> {
        self.brokers
            .iter()
            .find(|(id, _, state)| *id == node && *state == BrokerState::Active)
            .map(|(_, epoch, _)| *epoch)
    }
}
