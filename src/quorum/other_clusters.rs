//! Refuses nodes of other clusters, and records the conflict on both sides (M33).
//!
//! A controller that has lost its disk cannot know its former cluster. If no other controller is left, it founds a
//! second one at the same address, where the remaining nodes continue to call it.

use quorate_metadata::ClusterUptime;
use quorate_types::{ClusterId, NodeId};
use tonic::Status;
use tonic::metadata::MetadataValue;

use crate::conflicts::{Conflict, ConflictKind};
use crate::handle::QuorumHandle;
use crate::peers::Peers;

/// The metadata key with which a refusal names the cluster of the node that refuses.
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
    /// Refuses a caller that belongs to another cluster. Passes if either side has no cluster yet.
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
        let is_second_cluster = match expectation {
            Expectation::AnyNode => false,
            // The other cluster works, and addresses are reused. That must not take a node with data out of service.
            Expectation::Member(node) => node == me && self.image().topics().is_empty(),
            // A caller with the id of one of this cluster's brokers was started on a wrong directory. It never has a leader.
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

    /// Like [`Self::refuse_other_cluster`], but also refuses a caller with a cluster while this node has none: it
    /// may be about to found another one.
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

    /// Records a conflict if `theirs`, the cluster of the node at a member's address, is another one. Returns
    /// whether it is.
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

/// The cluster of a node that has refused a call because it came from another cluster.
pub(crate) fn refusing_cluster(status: &Status) -> Option<ClusterId> {
    let value = status.metadata().get(REFUSING_CLUSTER)?;
    value.to_str().ok()?.parse().ok()
}

impl QuorumHandle {
    /// The cluster that this node belongs to. `None` until a new node has received the cluster's first entry.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.core.peers.cluster()
    }

    /// Checks that a calling node belongs to this node's cluster, and records a [`Conflict`] if it does not.
    ///
    /// # Errors
    /// The reason for the refusal, also if this node has no cluster yet.
    pub fn check_cluster(&self, caller: NodeId, cluster: ClusterId) -> Result<(), String> {
        let checked = self.core.peers.require_same_cluster(caller, Some(cluster));
        checked.map_err(|refusal| refusal.message().to_owned())
    }

    /// The recent conflicts with duplicate processes and other clusters, sorted by kind. There are about 64 at most.
    pub fn conflicts(&self) -> Vec<Conflict> {
        self.core.peers.conflicts.current()
    }

    /// The conflict of kind [`ConflictKind::SecondCluster`], if there is one. Clients should not use this node then.
    pub fn second_cluster(&self) -> Option<Conflict> {
        let mut conflicts = self.conflicts().into_iter();
        conflicts.find(|conflict| conflict.kind == ConflictKind::SecondCluster)
    }

    /// Like [`Self::second_cluster`], but only if this cluster has no topics or is in the first step of its uptime. It
    /// then accepts no topics and no records, which would be lost when the original directory returns.
    pub fn accidental_cluster(&self) -> Option<Conflict> {
        let conflict = self.second_cluster()?;
        let image = self.image();
        let is_new = image.cluster_uptime() == ClusterUptime::default();
        (is_new || image.topics().is_empty()).then_some(conflict)
    }
}
