//! Rejects nodes of other clusters, and records the conflict on both sides (M33).
//!
//! A controller that has lost its disk cannot know its former cluster. If no other controller is left, it bootstraps
//! a second cluster at the same address, where the remaining nodes continue to call it.

use quorate_metadata::ClusterUptime;
use quorate_net::Connector;
use quorate_types::{ClusterId, NodeId};
use tonic::Status;
use tonic::metadata::MetadataValue;

use crate::handle::QuorumHandle;
use crate::membership::conflicts::{Conflict, ConflictKind};
use crate::network::peers::Peers;

/// The gRPC metadata key under which a rejection carries the rejecting node's cluster id.
const REFUSING_CLUSTER: &str = "quorate-refusing-cluster";

/// What a caller expects at this node's address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Expectation {
    /// Any node of its cluster.
    AnyNode,
    /// A member with this node id.
    Member(NodeId),
    /// A voter with this node id, while the caller has no leader.
    MissingVoter(NodeId),
}

impl Peers {
    /// Rejects a caller that belongs to another cluster. Succeeds if either side has no cluster yet.
    pub(crate) fn refuse_other_cluster(
        &self,
        caller: NodeId,
        theirs: Option<ClusterId>,
        expectation: Expectation,
    ) -> Result<(), Status> {
        let (Some(ours), Some(theirs)) = (self.cluster(), theirs) else {
            return Ok(());
        };
        if ours == theirs {
            return Ok(());
        }

        let me = self.me().node;
        if self.former_clusters().contains(&theirs) {
            let why = format!(
                "It belongs to cluster {theirs}, from which this cluster was recovered, and was told to stop."
            );
            self.conflicts
                .note(ConflictKind::ForeignCaller, caller, why);
            return Err(self.recovered_status(theirs, ours));
        }

        let is_second_cluster = match expectation {
            Expectation::AnyNode => false,
            // The other cluster is working, and may merely have a stale address. Reporting a second cluster takes this
            // node out of service, so do that only if it has no topics.
            Expectation::Member(node) => node == me && self.image().topics().is_empty(),
            // A caller that has the id of one of this cluster's brokers was itself started on the wrong directory. Such a
            // node never has a leader, so its report of a missing voter proves nothing.
            Expectation::MissingVoter(node) => node == me && self.image().broker(caller).is_none(),
        };
        if is_second_cluster {
            let why = format!(
                "Node {caller} of cluster {theirs} expects its node {me} at this address, but this node belongs \
                 to cluster {ours} and has none of that cluster's topics."
            );
            self.conflicts.note(ConflictKind::SecondCluster, me, why);
        } else {
            let why = format!(
                "It belongs to cluster {theirs} and tried to connect to node {me} of cluster {ours}."
            );
            self.conflicts
                .note(ConflictKind::ForeignCaller, caller, why);
        }

        let mut refusal = Status::failed_precondition(format!(
            "node {me} belongs to another cluster: {ours} instead of {theirs}"
        ));
        if let Ok(value) = MetadataValue::try_from(ours.to_string()) {
            refusal.metadata_mut().insert(REFUSING_CLUSTER, value);
        }
        Err(refusal)
    }

    /// Like [`Self::refuse_other_cluster`], but also rejects a caller that has a cluster while this node has none,
    /// because this node may be about to bootstrap a different one.
    pub(crate) fn require_same_cluster(
        &self,
        caller: NodeId,
        theirs: Option<ClusterId>,
    ) -> Result<(), Status> {
        if theirs.is_some() && self.cluster().is_none() {
            let me = self.me().node;
            let why = format!("node {me} has not joined a cluster yet");
            return Err(Status::failed_precondition(why));
        }
        self.refuse_other_cluster(caller, theirs, Expectation::AnyNode)
    }

    /// Records a conflict and returns true if the node at a member's address belongs to another cluster, `theirs`.
    pub(crate) fn note_if_foreign(
        &self,
        member: NodeId,
        address: &str,
        theirs: Option<ClusterId>,
    ) -> bool {
        let (Some(ours), Some(theirs)) = (self.cluster(), theirs) else {
            return false;
        };
        if ours == theirs {
            self.conflicts.resolve(ConflictKind::ForeignMember, member);
            return false;
        }

        let why = format!(
            "The process at {address} belongs to cluster {theirs} instead of {ours}, so it is refused. It was \
             probably started with an empty or a wrong data directory."
        );
        self.conflicts
            .note(ConflictKind::ForeignMember, member, why);
        true
    }
}

/// If a call was rejected because the receiver belongs to another cluster, returns that cluster.
pub(crate) fn refusing_cluster(status: &Status) -> Option<ClusterId> {
    let value = status.metadata().get(REFUSING_CLUSTER)?;
    value.to_str().ok()?.parse().ok()
}

impl QuorumHandle {
    /// The cluster that this node belongs to. `None` until a new node has received the cluster's first entry.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.core.peers.cluster()
    }

    /// Creates a connector with connections of its own, for calls to other nodes of this cluster. It records a
    /// [`Conflict`] if another process responds at a node's address.
    pub fn new_connector(&self) -> Connector {
        self.core.peers.new_connector()
    }

    /// Checks that a calling node belongs to this node's cluster, and records a [`Conflict`] if it does not.
    ///
    /// # Errors
    /// The reason for the rejection. The check also fails if this node has no cluster yet.
    pub fn check_cluster(&self, caller: NodeId, cluster: ClusterId) -> Result<(), Status> {
        self.core.peers.require_same_cluster(caller, Some(cluster))
    }

    /// The recent conflicts with duplicate processes and other clusters, sorted by kind. There are at most 64 of each kind.
    pub fn conflicts(&self) -> Vec<Conflict> {
        self.core.peers.conflicts.current()
    }

    /// The conflict of kind [`ConflictKind::SecondCluster`], if there is one. Clients should not use this node then.
    pub fn second_cluster(&self) -> Option<Conflict> {
        let mut conflicts = self.conflicts().into_iter();
        conflicts.find(|conflict| conflict.kind == ConflictKind::SecondCluster)
    }

    /// Like [`Self::second_cluster`], but only if this cluster has no topics or less than ten minutes of uptime. Such
    /// a cluster accepts no topics or records, because they would be lost when the original directory returns.
    pub fn accidental_cluster(&self) -> Option<Conflict> {
        let conflict = self.second_cluster()?;
        let image = self.image();
        let is_new = image.cluster_uptime() == ClusterUptime::default();
        (is_new || image.topics().is_empty()).then_some(conflict)
    }
}
