//! Changes the voters of the quorum, for an operator (OPS-21) or for the planner (OPS-22).
//!
//! Raft's membership is the only state. openraft commits two entries: a *joint* membership, in which every decision
//! needs a majority of both the old and the new voters, and then the new one. If the leader or the caller goes away
//! between the two, `leader_duties` commits the second. It also hands over the leadership if the leader has lost its
//! vote.
//!
//! A change must never remove a running member (I55), and must never give the quorum to nodes that do not respond.

use std::collections::BTreeSet;
use std::time::Duration;

use openraft::alias::InstantOf;
use openraft::type_config::TypeConfigExt;
use quorate_macros::boxed;
use quorate_metadata::{BrokerState, MetadataImage};
use quorate_types::words::nodes;
use quorate_types::{ErrorCode, NodeId, RequestError};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::core::Core;
use crate::handle::QuorumHandle;
use crate::ids::{Membership, Metrics, RaftId, TypeConfig};

/// A member gets a vote only once it lags by at most this many entries.
pub(crate) const CAUGHT_UP_ENTRIES: u64 = 100;
/// How long a change waits for the new voters to catch up, and for an earlier change to end.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long a change waits for its two entries to be committed.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a change waits for one of the new voters to take over the leadership.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(2);

/// The nodes that are to vote: 1, 3 or 5 different ones.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VoterSet(BTreeSet<NodeId>);

impl VoterSet {
    /// Checks a list of nodes.
    ///
    /// # Errors
    /// [`ChangeVotersError::TooMany`], [`ChangeVotersError::Repeated`] or [`ChangeVotersError::EvenNumber`].
    pub fn new(list: impl ExactSizeIterator<Item = NodeId>) -> Result<Self, ChangeVotersError> {
        if list.len() > 5 {
            return Err(ChangeVotersError::TooMany(list.len()));
        }

        let mut voters = BTreeSet::new();
        for node in list {
            if !voters.insert(node) {
                return Err(ChangeVotersError::Repeated(node));
            }
        }
        if voters.len().is_multiple_of(2) {
            return Err(ChangeVotersError::EvenNumber(voters.into_iter().collect()));
        }
        Ok(Self(voters))
    }

    /// The nodes.
    pub fn nodes(&self) -> &BTreeSet<NodeId> {
        &self.0
    }
}

/// Why the voters were not changed. Nothing has changed, except possibly after [`Self::Undecided`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChangeVotersError {
    /// The list has this many nodes, which is more than five.
    #[error("the list has {0} nodes, but a quorum must have 1, 3 or 5 voters")]
    TooMany(usize),
    /// The list has a node twice.
    #[error("node {0} is listed twice")]
    Repeated(NodeId),
    /// The list has zero, two or four nodes.
    #[error("{}", describe_even_number(.0))]
    EvenNumber(Vec<NodeId>),
    /// Some of the nodes cannot become voters.
    #[error("{0}")]
    Ineligible(IneligibleVoters),
    /// These nodes are active, but did not respond to the leader or catch up with its log in time.
    #[error(
        "{} did not respond to the active controller or catch up with the metadata log in time; try again",
        nodes(.0.iter().copied(), "and")
    )]
    NotCaughtUp(Vec<NodeId>),
    /// An earlier change of the membership has not ended.
    #[error("another change of the metadata quorum is in progress; try again")]
    InProgress,
    /// This node is not the leader, or no majority of the present voters confirms that it is.
    #[error(
        "the voters can change only while a majority of the present voters has an active controller"
    )]
    NotLeader,
    /// The change may have begun. The quorum ends up with either the old or the new voters.
    #[error("the change was interrupted and may still take effect ({0}); try again")]
    Undecided(String),
}

fn describe_even_number(list: &[NodeId]) -> String {
    if list.is_empty() {
        return "the list is empty, but a quorum must have 1, 3 or 5 voters".to_owned();
    }
    format!(
        "{} would be {count} voters, which tolerate no more failures than {}; a quorum must have 1, 3 or 5",
        nodes(list.iter().copied(), "and"),
        list.len() - 1,
        count = list.len(),
    )
}

impl From<ChangeVotersError> for RequestError {
    fn from(error: ChangeVotersError) -> Self {
        let code = match error {
            ChangeVotersError::TooMany(_)
            | ChangeVotersError::Repeated(_)
            | ChangeVotersError::EvenNumber(_)
            | ChangeVotersError::Ineligible(_) => ErrorCode::InvalidRequest,
            ChangeVotersError::NotCaughtUp(_) => ErrorCode::BrokerNotAvailable,
            ChangeVotersError::NotLeader => ErrorCode::NotController,
            ChangeVotersError::InProgress | ChangeVotersError::Undecided(_) => {
                ErrorCode::RequestTimedOut
            }
        };
        Self::new(code, error.to_string())
    }
}

/// The nodes of a request that cannot become voters, by reason.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct IneligibleVoters {
    /// They are not registered as brokers.
    pub unknown: Vec<NodeId>,
    /// They are fenced, starting or shutting down.
    pub down: Vec<NodeId>,
    /// They are being drained or removed (OPS-12).
    pub marked: Vec<NodeId>,
}

impl std::fmt::Display for IneligibleVoters {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let reasons = [
            (&self.unknown, "not in the cluster"),
            (&self.down, "down"),
            (&self.marked, "being drained or removed"),
        ];
        for (list, reason) in reasons.into_iter().filter(|(list, _)| !list.is_empty()) {
            let verb = if list.len() == 1 { "is" } else { "are" };
            write!(
                f,
                "{} {verb} {reason}; ",
                nodes(list.iter().copied(), "and")
            )?;
        }
        f.write_str("choose among the nodes that `quorate broker list` shows as active")
    }
}

/// The members as which these nodes are registered, if all of them may become voters.
fn eligible_members(
    image: &MetadataImage,
    list: &BTreeSet<NodeId>,
) -> Result<BTreeSet<RaftId>, ChangeVotersError> {
    let mut members = BTreeSet::new();
    let mut ineligible = IneligibleVoters::default();
    for &node in list {
        match image.broker(node) {
            None => ineligible.unknown.push(node),
            Some(broker) if !broker.mark.stays() => ineligible.marked.push(node),
            Some(broker) if broker.state != BrokerState::Active => ineligible.down.push(node),
            Some(broker) => {
                let directory = broker.directory;
                members.insert(RaftId { node, directory });
            }
        }
    }

    if members.len() < list.len() {
        return Err(ChangeVotersError::Ineligible(ineligible));
    }
    Ok(members)
}

/// A requested change.
enum Change<'a> {
    /// Exactly these nodes are to vote.
    Set(&'a VoterSet),
    /// One vote is to move, and the other voters stay as they are.
    Replace { old: NodeId, new: NodeId },
}

impl Change<'_> {
    /// The voters after the change, or `None` if there is nothing to change.
    fn goal(
        &self,
        image: &MetadataImage,
        voters: &BTreeSet<RaftId>,
    ) -> Result<Option<BTreeSet<RaftId>>, ChangeVotersError> {
        let voting_nodes: BTreeSet<NodeId> = voters.iter().map(|id| id.node).collect();
        match *self {
            Self::Set(VoterSet(list)) if *list == voting_nodes => Ok(None),
            Self::Set(VoterSet(list)) => eligible_members(image, list).map(Some),
            // An operator has changed the voters since the planner looked.
            Self::Replace { old, new }
                if !voting_nodes.contains(&old) || voting_nodes.contains(&new) =>
            {
                Ok(None)
            }
            Self::Replace { old, new } => {
                let mut goal = eligible_members(image, &BTreeSet::from([new]))?;
                goal.extend(voters.iter().filter(|id| id.node != old));
                Ok(Some(goal))
            }
        }
    }
}

/// Whether the last entry that changed the membership is committed. Raft accepts no other change before that.
pub(crate) fn is_membership_committed(metrics: &Metrics) -> bool {
    metrics.membership_config.log_id() == metrics.committed_membership_config.log_id()
}

/// Whether the voters that are not in `goal` must stay as observers. They may be dropped only if each of them is the
/// former disk of a node that votes with its new one (M1).
pub(crate) fn must_retain_old_voters(membership: &Membership, goal: &BTreeSet<RaftId>) -> bool {
    let mut voters = membership.voter_ids();
    voters.any(|old| goal.iter().all(|new| new.node != old.node))
}

/// Checks that the members of `goal` have caught up, and have responded to a request that the leader sent after
/// `since`. The image alone is not enough, because it shows a node as active for some time after it has failed. A
/// minority may be missing if the image shows that they are down.
fn check_caught_up(
    goal: &BTreeSet<RaftId>,
    metrics: &Metrics,
    image: &MetadataImage,
    since: InstantOf<TypeConfig>,
) -> Result<(), ChangeVotersError> {
    let is_caught_up = |id: &RaftId| {
        let responded_at = metrics.heartbeat.as_ref()?.get(id)?.as_ref()?;
        let matched = metrics.replication.as_ref()?.get(id)?.as_ref()?;
        let is_near = matched.index + CAUGHT_UP_ENTRIES >= metrics.last_log_index?;
        Some(is_near && **responded_at >= since)
    };
    let missing: Vec<NodeId> = goal
        .iter()
        .filter(|id| **id != metrics.id && is_caught_up(id) != Some(true))
        .map(|id| id.node)
        .collect();

    if missing.len() > goal.len() / 2 || missing.iter().any(|node| image.is_active(*node)) {
        return Err(ChangeVotersError::NotCaughtUp(missing));
    }
    Ok(())
}

/// Makes the change if nothing is in its way at the moment. `since` is when it was requested.
async fn try_change(
    core: &Core,
    change: &Change<'_>,
    since: InstantOf<TypeConfig>,
) -> Result<(), ChangeVotersError> {
    let Ok(_one_change) = core.membership_change.try_lock() else {
        return Err(ChangeVotersError::InProgress);
    };
    if !core.leadership.borrow().is_self {
        return Err(ChangeVotersError::NotLeader);
    }

    let metrics = core.metrics();
    let membership = metrics.membership_config.membership();
    let voters = match &membership.get_joint_config()[..] {
        [voters] if is_membership_committed(&metrics) => voters,
        _ => return Err(ChangeVotersError::InProgress),
    };

    let image = core.view.image();
    let Some(goal) = change.goal(&image, voters)? else {
        return Ok(());
    };
    // A leader that has lost its vote is about to hand over.
    if !voters.contains(&core.me()) {
        return Err(ChangeVotersError::InProgress);
    }
    check_caught_up(&goal, &metrics, &image, since)?;

    tracing::info!(from = ?voters, to = ?goal, "changing the voters of the metadata quorum");
    let retain_as_observers = true;
    let commit = core.raft.change_membership(goal, retain_as_observers);
    match timeout(COMMIT_TIMEOUT, commit).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(error)) => Err(ChangeVotersError::Undecided(error.to_string())),
        Err(_) => Err(ChangeVotersError::Undecided(
            "a majority of the old or the new voters is not responding".to_owned(),
        )),
    }
}

async fn change_voters(core: &Core, change: Change<'_>) -> Result<(), ChangeVotersError> {
    let since = TypeConfig::now();
    let deadline = Instant::now() + PREPARE_TIMEOUT;
    // A leader that has been replaced without knowing it must not answer from its outdated membership.
    let Ok(Ok(_)) = timeout_at(deadline, core.confirm_read_index()).await else {
        return Err(ChangeVotersError::NotLeader);
    };

    // The lock is not held while waiting, because a new voter may need it in order to join.
    loop {
        match try_change(core, &change, since).await {
            Err(ChangeVotersError::InProgress | ChangeVotersError::NotCaughtUp(_))
                if Instant::now() < deadline =>
            {
                sleep(POLL_INTERVAL).await;
            }
            result => return result,
        }
    }
}

impl QuorumHandle {
    /// Makes exactly these nodes the voters, and the former voters observers (OPS-21). Only the leader can do this. If
    /// it loses its vote, it hands over its leadership. Takes at most 7 s, is safe to cancel, and succeeds without a
    /// change if these nodes are the voters already.
    ///
    /// # Errors
    /// [`ChangeVotersError`] says whether the voters may have changed.
    #[boxed]
    pub async fn set_voters(&self, voters: &VoterSet) -> Result<(), ChangeVotersError> {
        change_voters(&self.core, Change::Set(voters)).await?;

        let mut leadership = self.leadership();
        let is_voter = |node| voters.0.contains(&node);
        let hand_over = leadership.wait_for(|state| state.leader.is_some_and(is_voter));
        // The change is committed even if the election takes longer.
        let _timed_out = timeout(HAND_OVER_TIMEOUT, hand_over).await.is_err();
        Ok(())
    }

    /// Gives the vote of `old` to the observer `new` (OPS-22). Only the leader can do this. Takes at most 5 s, is safe
    /// to cancel, and does nothing if `old` is not a voter or `new` is one.
    ///
    /// # Errors
    /// [`ChangeVotersError`] says whether the voters may have changed.
    #[boxed]
    pub async fn replace_voter(&self, old: NodeId, new: NodeId) -> Result<(), ChangeVotersError> {
        change_voters(&self.core, Change::Replace { old, new }).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quorum_has_one_three_or_five_different_voters() {
        let check = |list: &[u32]| {
            let voters = VoterSet::new(list.iter().copied().map(NodeId::new));
            voters.map(drop).map_err(|error| error.to_string())
        };
        for list in [&[4][..], &[4, 1, 3], &[1, 2, 3, 4, 9]] {
            assert_eq!(check(list), Ok(()));
        }

        for (list, reason) in [
            (&[][..], "the list is empty"),
            (&[2, 1], "nodes 1 and 2 would be 2 voters"),
            (&[1, 2, 3, 4], "nodes 1, 2, 3 and 4 would be 4 voters"),
            (&[1, 2, 1], "node 1 is listed twice"),
            (&[1, 2, 3, 4, 5, 6, 7], "the list has 7 nodes"),
        ] {
            let error = check(list).unwrap_err();
            assert!(error.starts_with(reason), "{error}");
        }
    }
}
