//! Explains why the quorum has no leader, in the log and in [`QuorumHandle::outage`](crate::QuorumHandle::outage).
//!
//! For example, if one of three voters is down and another has lost its disk, the operator has to
//! start the first one again: only a leader can give the new disk a vote.
//!
//! This only asks the other members and reports. Nothing is decided here.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use quorate_net::aligned_interval;
use quorate_types::NodeId;
use tokio::time::{Instant, timeout};
use tonic::Code;

use crate::core::{Core, Outage};
use crate::ids::RaftId;

/// While enough voters are up to elect a leader, no outage is reported before this: an election takes less.
const REPORT_AFTER: Duration = Duration::from_secs(3);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum VoterState {
    Up,
    Silent,
    /// Silent, and calls to it are not even refused.
    Hangs,
    /// It does not vote, because its data directory is an older copy.
    OlderCopy,
    /// Another member answers at its address: the same node with another disk, or another node.
    Replaced(RaftId),
}

/// A voter, its address and its state.
type VoterCheck = (RaftId, String, VoterState);

/// Reports each outage and its end, until the member is stopped.
pub(crate) async fn explain_outages(core: Arc<Core>) {
    let cancel = core.cancel.clone();
    cancel.run_until_cancelled(watch_for_outages(&core)).await;
}

async fn watch_for_outages(core: &Core) {
    let mut confirmed = Instant::now();
    let mut reported: Option<Outage> = None;
    let mut ticks = aligned_interval(CHECK_INTERVAL);
    loop {
        ticks.tick().await;
        // Raft may still name a leader that is gone, or this node although it has lost its
        // followers.
        if timeout(CONFIRM_TIMEOUT, core.has_confirmed_leader()).await == Ok(true) {
            confirmed = Instant::now();
            if reported.take().is_some() {
                core.outage.lock().take();
                tracing::info!("the metadata quorum has a leader again");
            }
            continue;
        }
        let voters = check_voters(core).await;
        // `membership` and `older_copy` report what a node waits for that is no member yet (it
        // knows no voters), or whose directory is an older copy.
        if voters.is_empty()
            || core.peers.age.refuse_older().is_err()
            || can_elect(&voters) && confirmed.elapsed() < REPORT_AFTER
        {
            continue;
        }
        let outage = Outage {
            why: explain(&voters),
            silent: silent(&voters),
            hangs: voters.iter().any(|(.., state)| *state == VoterState::Hangs),
        };
        if reported.as_ref() != Some(&outage) {
            tracing::warn!(why = %outage.why, "the metadata quorum has no leader");
            *core.outage.lock() = Some(outage.clone());
            reported = Some(outage);
        }
    }
}

async fn check_voters(core: &Core) -> Vec<VoterCheck> {
    let membership = core.metrics().membership_config;
    let addresses = membership.voter_ids().map(|voter| {
        let registered = membership
            .get_node(&voter)
            .map(|node| node.address.as_str());
        let address = core.peers.address_of(voter, registered.unwrap_or_default());
        (voter, address)
    });
    let voters: BTreeSet<(RaftId, String)> = addresses.collect();
    join_all(voters.into_iter().map(|(voter, address)| async move {
        let state = if voter == core.me() {
            VoterState::Up
        } else {
            match core.peers.identify(&address).await {
                Ok(identity) if identity.id == voter && identity.older_copy => {
                    VoterState::OlderCopy
                }
                Ok(identity) if identity.id == voter => VoterState::Up,
                Ok(identity) => VoterState::Replaced(identity.id),
                Err(status) if status.code() == Code::DeadlineExceeded => VoterState::Hangs,
                Err(_) => VoterState::Silent,
            }
        };
        (voter, address, state)
    }))
    .await
}

/// The nodes that are down, as far as this one can tell.
fn silent(voters: &[VoterCheck]) -> Vec<NodeId> {
    let is_silent = |voter: &RaftId, state: &VoterState| match state {
        VoterState::Silent | VoterState::Hangs => true,
        VoterState::Replaced(other) => other.node != voter.node,
        VoterState::Up | VoterState::OlderCopy => false,
    };
    let silent = voters
        .iter()
        .filter(|(voter, _, state)| is_silent(voter, state));
    silent.map(|(voter, _, _)| voter.node).collect()
}

/// The number of voters that are up.
fn count_up(voters: &[VoterCheck]) -> usize {
    let is_up = |(_, _, state): &&VoterCheck| *state == VoterState::Up;
    voters.iter().filter(is_up).count()
}

fn can_elect(voters: &[VoterCheck]) -> bool {
    count_up(voters) > voters.len() / 2
}

fn explain(voters: &[VoterCheck]) -> String {
    let (up, all) = (count_up(voters), voters.len());
    let needed = all / 2 + 1;
    if can_elect(voters) {
        return format!("{up} of {all} voters answer this node, but none of them leads yet");
    }
    let mut why = format!("{up} of {all} voters can vote, but an election needs {needed}");
    let mut down = Vec::new();
    for (voter, address, state) in voters {
        let node = voter.node;
        match state {
            VoterState::Up => {}
            VoterState::Silent | VoterState::Hangs => {
                down.push(node.to_string());
                why.push_str(&format!("; node {node} at {address} does not answer"));
            }
            VoterState::OlderCopy => why.push_str(&format!(
                "; node {node} came back with an older copy of its data directory, and only a \
                 leader can give it a vote again"
            )),
            VoterState::Replaced(other) if other.node == node => why.push_str(&format!(
                "; node {node} came back with another disk, and only a leader can give it a vote \
                 again"
            )),
            VoterState::Replaced(other) => {
                down.push(node.to_string());
                why.push_str(&format!(
                    "; node {} answers at {address} instead of node {node}",
                    other.node
                ));
            }
        }
    }
    if !down.is_empty() {
        why.push_str(&format!(
            ": start node {} again; if it has a new address, start this node with that address in \
             --controllers",
            down.join(" or ")
        ));
    }
    why
}

#[cfg(test)]
mod tests {
    use quorate_types::DirectoryId;

    use super::*;

    fn voter(node: u32, state: VoterState) -> VoterCheck {
        (id(node, 1), format!("host{node}:7071"), state)
    }

    fn id(node: u32, directory: u8) -> RaftId {
        RaftId {
            node: NodeId::new(node),
            directory: DirectoryId::from_bytes([directory; 16]),
        }
    }

    #[test]
    fn one_voter_wiped_and_one_down_are_explained_with_advice() {
        let wiped = VoterState::Replaced(id(3, 9));
        let why = explain(&[
            voter(1, VoterState::Up),
            voter(2, VoterState::Silent),
            voter(3, wiped),
        ]);
        assert_eq!(
            why,
            "1 of 3 voters can vote, but an election needs 2; node 2 at host2:7071 does not \
             answer; node 3 came back with another disk, and only a leader can give it a vote \
             again: start node 2 again; if it has a new address, start this node with that address \
             in --controllers"
        );
    }

    #[test]
    fn a_voter_with_another_disk_is_not_silent() {
        let voters = [
            voter(1, VoterState::Up),
            voter(2, VoterState::Silent),
            voter(3, VoterState::Replaced(id(3, 9))),
            voter(4, VoterState::Replaced(id(9, 9))),
        ];
        assert_eq!(silent(&voters), [2, 4].map(NodeId::new));
    }

    #[test]
    fn during_an_election_there_is_no_advice() {
        let why = explain(&[
            voter(1, VoterState::Up),
            voter(2, VoterState::Up),
            voter(3, VoterState::Silent),
        ]);
        assert!(why.starts_with("2 of 3 voters answer"), "{why}");
        assert!(!why.contains("start node"), "{why}");
    }
}
