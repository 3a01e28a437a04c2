//! Chooses the node that takes over the vote of a dead or leaving voter of the metadata quorum (OPS-22).
//!
//! A vote moves to one other node at a time, so the number of voters never changes here.

use std::collections::BTreeSet;

use quorate_metadata::{Broker, BrokerMark, DiskState, MetadataImage};
use quorate_types::NodeId;

/// The move of one vote.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VoterReplacement {
    /// The voter that is dead or leaving.
    pub old: NodeId,
    /// The observer that gets its vote.
    pub new: NodeId,
}

/// The reason why a voter cannot give its vote to another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum VoteObstacle {
    /// Every active broker that stays is a voter already.
    #[error(
        "no other node can take over its vote; add a node, or choose fewer voters with `quorate cluster voters`"
    )]
    NoObserver,
    /// Another voter is not active, and is not to be replaced itself.
    #[error("its vote cannot move while node {0}, another controller, is down")]
    VoterDown(NodeId),
}

/// The brokers that could vote together with `voters`, the best first. Those whose disk is not full come first, and
/// among them those whose rack has the fewest of these voters.
pub fn vote_candidates(image: &MetadataImage, voters: &BTreeSet<NodeId>) -> Vec<NodeId> {
    let mut observers: Vec<&Broker> = image
        .brokers()
        .values()
        .filter(|broker| broker.takes_replicas() && !voters.contains(&broker.node))
        .collect();

    observers.sort_by_key(|broker| {
        let voting_brokers = voters.iter().filter_map(|node| image.broker(*node));
        let in_same_rack = voting_brokers.filter(|voter| voter.rack == broker.rack);
        (broker.disk == DiskState::Full, in_same_rack.count())
    });
    observers.iter().map(|broker| broker.node).collect()
}

fn is_leaving(image: &MetadataImage, node: NodeId) -> bool {
    let broker = image.broker(node);
    broker.is_some_and(|broker| broker.mark == BrokerMark::Leaving)
}

/// Chooses the observer that takes over the vote of `old`. Other voters may be down only if they are leaving or in
/// `dead`, because they would otherwise block each other's replacement forever.
///
/// # Errors
/// The reason why the vote has to stay where it is for now.
pub fn vote_successor(
    image: &MetadataImage,
    voters: &BTreeSet<NodeId>,
    dead: &BTreeSet<NodeId>,
    old: NodeId,
) -> Result<NodeId, VoteObstacle> {
    let mut other_voters = voters.clone();
    other_voters.remove(&old);
    let mut candidates = vote_candidates(image, &other_voters).into_iter();
    let new = candidates.find(|node| *node != old);
    let new = new.ok_or(VoteObstacle::NoObserver)?;

    let is_awaited =
        |node: NodeId| !image.is_active(node) && !dead.contains(&node) && !is_leaving(image, node);
    match other_voters.iter().find(|node| is_awaited(**node)) {
        Some(node) => Err(VoteObstacle::VoterDown(*node)),
        None => Ok(new),
    }
}

/// The next vote to move. Voters that are down come first, because replacing them strengthens the quorum.
pub(crate) fn next_replacement(
    image: &MetadataImage,
    voters: &BTreeSet<NodeId>,
    dead: &BTreeSet<NodeId>,
) -> Option<VoterReplacement> {
    let is_due = |node: &NodeId| dead.contains(node) || is_leaving(image, *node);
    let due = voters.iter().copied().filter(is_due);
    let old = due.min_by_key(|node| image.is_active(*node))?;

    let new = vote_successor(image, voters, dead, old).ok()?;
    Some(VoterReplacement { old, new })
}
