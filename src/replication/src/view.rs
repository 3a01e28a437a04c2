//! The metadata of one partition, as this broker sees it in one image. Each step of a replica uses one such snapshot,
//! so it never mixes the facts of different images (R5).

use std::sync::Arc;

use quorate_config::{Throttle, TopicSettings};
use quorate_metadata::{BrokerState, DiskState, MetadataImage, Mirror, Registration, RemoteLog};
use quorate_types::{
    BrokerEpoch, Bug, Lanes, NodeId, Offset, RaftIndex, TopicPartition, is_injected,
};

/// A partition's registration, with its topic's settings and the states of its replicas' brokers.
#[derive(Debug, Clone, PartialEq)]
pub struct PartitionView {
    /// The last metadata log entry that the image includes.
    pub applied: RaftIndex,
    /// The partition's registration.
    pub registration: Arc<Registration>,
    /// The topic's settings.
    pub settings: TopicSettings,
    /// The partition's remote log, if its topic has `remote.storage.enable`.
    pub remote: Option<Arc<RemoteLog>>,
    /// The partition's role in a link, if its topic belongs to one.
    pub mirror: Option<Box<MirrorView>>,
    /// The ID of this broker.
    pub me: NodeId,
    /// The broker epoch of this process, or zero before it has registered.
    pub my_epoch: BrokerEpoch,
    /// Whether this broker may lead or follow: the image shows the registration of this process, and it is not fenced.
    pub is_serving: bool,
    /// The brokers of all replicas, with their epochs and states.
    pub brokers: Vec<(NodeId, BrokerEpoch, BrokerState)>,
    /// `move-bytes`: the limit, in bytes per second, at which this broker fills the replicas that reassignments have
    /// added to it. All of those replicas share the limit.
    pub move_bytes: u64,
    /// Kafka's throttles for the partition's reassignment (move).
    pub throttles: MoveThrottles,
    /// Whether this broker's disk has at least twice as much free space as appends must leave unused (R19).
    pub has_disk_space: bool,
    /// Whether a replica's broker is in a rack that this broker is not in. Only then can a consumer read from one of
    /// this broker's followers (OPS-44).
    pub spans_racks: bool,
    /// The lanes of the stream on which this broker follows the leader (R24). They stay the same during a leader epoch,
    /// because a broker loses its roles when it registers with another number of loops.
    pub stream_lanes: Lanes,
}

/// A partition of a topic that belongs to a link (LK-2).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MirrorView {
    /// The topic's state.
    pub topic: Mirror,
    /// Whether a leader has reported the end of the log since that state began (LK-14).
    pub is_handed_over: bool,
}

impl MirrorView {
    fn of(image: &MetadataImage, id: &TopicPartition) -> Option<Self> {
        let links = image.links();
        Some(Self {
            topic: links.mirror(id.topic_id)?.clone(),
            is_handed_over: links.partition(id)?.handover.is_some(),
        })
    }
}

/// Kafka's replication throttles that apply to the move of a partition (OPS-30). Each rate is in bytes per second, and
/// at least 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct MoveThrottles {
    /// The rate of the partition's leader, if its replica is throttled.
    pub leader: Option<u64>,
    /// The rate of this broker, if its replica is throttled as a follower.
    pub follower: Option<u64>,
}

impl PartitionView {
    /// Extracts the view of a partition from `image`, or returns `None` if the partition does not exist there.
    /// `my_epoch` is the broker epoch of this process, which may differ from the one in the image.
    pub fn of(
        image: &MetadataImage,
        id: &TopicPartition,
        me: NodeId,
        my_epoch: Option<BrokerEpoch>,
    ) -> Option<Self> {
        let registration = Arc::clone(image.partition(id)?);
        let settings = image.topic(id.topic_id)?.settings.clone();

        let my_broker = image.broker(me);
        let is_serving = my_broker.is_some_and(|broker| {
            Some(broker.epoch) == my_epoch && broker.state != BrokerState::Fenced
        });
        let replica_brokers = registration
            .replicas
            .iter()
            .filter_map(|replica| image.broker(replica.node));
        let my_rack = my_broker.and_then(|broker| broker.rack.as_ref());
        let spans_racks = replica_brokers
            .clone()
            .filter_map(|broker| broker.rack.as_ref())
            .any(|rack| Some(rack) != my_rack);
        let brokers = replica_brokers
            .map(|broker| (broker.node, broker.epoch, broker.state))
            .collect();

        let throttles = match (&registration.moving, registration.leader) {
            (Some(_), Some(leader)) => MoveThrottles {
                leader: image.throttle(Throttle::Leader, id, leader),
                follower: image.throttle(Throttle::Follower, id, me),
            },
            _ => MoveThrottles::default(),
        };

        let leader_broker = registration.leader.and_then(|leader| image.broker(leader));
        let ends = my_broker.into_iter().chain(leader_broker);
        let streams = ends.map(|broker| broker.replica_loops).max();

        Some(Self {
            applied: image.applied().index,
            registration,
            settings,
            remote: image.remote_log(id).cloned(),
            mirror: MirrorView::of(image, id).map(Box::new),
            me,
            my_epoch: my_epoch.unwrap_or_default(),
            is_serving,
            brokers,
            move_bytes: image.settings().move_bytes,
            throttles,
            has_disk_space: my_broker.is_some_and(|broker| broker.disk == DiskState::HasSpace),
            spans_racks,
            stream_lanes: streams.unwrap_or_default().loop_of(id),
        })
    }

    /// The offset up to which a replica may delete its records, if the partition has a remote log (TS-10).
    pub(crate) fn max_local_start(&self) -> Option<Offset> {
        let remote = self.remote.as_ref()?;
        if is_injected(Bug::RetainByPlan) {
            return Some(remote.max_local_start().max(remote.planned_end()));
        }
        Some(remote.max_local_start())
    }

    /// The offset below which a new replica needs no records, because they are in the object store (TS-17).
    pub(crate) fn remote_end(&self) -> Offset {
        match &self.remote {
            Some(remote) if is_injected(Bug::CopyFromPlan) => remote.planned_end(),
            Some(remote) => remote.end(),
            None => Offset::ZERO,
        }
    }

    /// The broker epoch with which a replica may join the ISR (KIP-903), or `None` if its broker is not active.
    pub(crate) fn eligible_epoch(&self, node: NodeId) -> Option<BrokerEpoch> {
        self.brokers
            .iter()
            .find(|(id, _, state)| *id == node && *state == BrokerState::Active)
            .map(|(_, epoch, _)| *epoch)
    }
}
