//! Explains why the quorum has no leader, in the log and in [`QuorumHandle::outage`](crate::QuorumHandle::outage).
//!
//! For example, if one of three voters is down and another has lost its disk, the operator has to start the voter that
//! is down, because only a leader can make the new disk a voter.
//!
//! This module only queries the other members and reports. It makes no decisions.

pub(crate) mod missing_nodes;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use quorate_net::aligned_interval;
use quorate_proto::internal as proto;
use quorate_types::{Endpoint, NodeId};
use tokio::time::{Instant, timeout};
use tonic::Code;

use crate::core::{Core, Outage};
use crate::ids::RaftId;
use crate::membership::conflicts::ConflictKind;
use crate::membership::rejection;

/// While enough voters are up to elect a leader, an outage is reported only after this time, which is longer than an
/// election.
const REPORT_AFTER: Duration = Duration::from_secs(3);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum VoterState {
    Up,
    /// Calls to it fail at once, usually because the connection is refused.
    Unreachable,
    /// Calls to it time out instead of being refused.
    TimesOut,
    /// It does not vote, because its data directory is an older copy of itself, such as a restored backup.
    OlderCopy,
    /// Another member responds at its address: the same node with a different disk, or another node.
    Replaced(RaftId),
    /// A node of another cluster responds at its address.
    Foreign,
    /// It rejects this node's certificate, for this reason.
    Rejects(&'static str),
}

/// A voter, its address and its state.
type VoterCheck = (RaftId, String, VoterState);

/// Reports each outage and its end, until the member is stopped.
pub(crate) async fn explain_outages(core: Arc<Core>) {
    let cancel = core.cancel.clone();
    cancel.run_until_cancelled(watch_for_outages(&core)).await;
}

async fn watch_for_outages(core: &Core) {
    let mut confirmed_at = Instant::now();
    let mut reported_outage: Option<Outage> = None;
    let mut ticks = aligned_interval(CHECK_INTERVAL);
    let mut leadership = core.leadership.subscribe();

    loop {
        // Readiness depends on the outage, so its end must be noticed at once.
        tokio::select! {
            _ = ticks.tick() => {}
            Ok(()) = leadership.changed(), if reported_outage.is_some() => {}
        }

        // Ask a quorum, because Raft's metrics may still show a leader that is gone, or show this node as the leader
        // after it has lost its followers.
        if timeout(CONFIRM_TIMEOUT, core.has_confirmed_leader()).await == Ok(true) {
            confirmed_at = Instant::now();
            if let Some(outage) = reported_outage.take() {
                for node in outage.foreign {
                    core.peers
                        .conflicts
                        .resolve(ConflictKind::ForeignMember, node);
                }
                core.outage.lock().take();
                tracing::info!("the metadata quorum has a leader again");
            }
            continue;
        }

        // The leader may be rejecting this process because another one has replaced it, so have the membership rechecked.
        core.peers.admission.recheck_needed.notify_one();

        let voters = tokio::select! {
            voters = check_voters(core) => voters,
            Ok(()) = leadership.changed(), if reported_outage.is_some() => {
                leadership.mark_changed();
                continue;
            }
        };

        // Other modules report two of these cases: `membership` a node that knows no voters because it is not a member
        // yet, and `older_copy` a node whose directory is an older copy. In the third case, an election may be under way.
        if voters.is_empty()
            || core.peers.age.is_older_copy()
            || can_elect(&voters) && confirmed_at.elapsed() < REPORT_AFTER
        {
            continue;
        }

        let foreign = voters
            .iter()
            .filter(|(.., state)| *state == VoterState::Foreign);
        let outage = Outage {
            foreign: foreign.map(|(voter, ..)| voter.node).collect(),
            why: explain(&voters),
            silent: silent(&voters),
            wrong_directory: wrong_directory(&voters),
            rejecting: rejections(&voters).iter().map(|(node, _)| *node).collect(),
            may_be_frozen: voters
                .iter()
                .any(|(.., state)| *state == VoterState::TimesOut),
        };

        if reported_outage.as_ref() != Some(&outage) {
            tracing::warn!(why = %outage.why, "the metadata quorum has no leader");
        }
        // Set the outage in every round, because `membership` clears it when this node becomes a member.
        *core.outage.lock() = Some(outage.clone());
        reported_outage = Some(outage);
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
            let request = proto::IdentifyRequest {
                missing_voter: Some(voter.node.get()),
                ..core.peers.identify_request()
            };
            match core
                .peers
                .identify_with(voter.node, &address, request)
                .await
            {
                Ok(identity)
                    if core
                        .peers
                        .note_if_foreign(voter.node, &address, identity.cluster) =>
                {
                    VoterState::Foreign
                }
                Ok(identity) if identity.id == voter && identity.older_copy => {
                    VoterState::OlderCopy
                }
                Ok(identity) if identity.id == voter => VoterState::Up,
                Ok(identity) => VoterState::Replaced(identity.id),
                Err(status) if status.code() == Code::DeadlineExceeded => VoterState::TimesOut,
                Err(_) => diagnose_failed_call(core, &address).await,
            }
        };
        (voter, address, state)
    }))
    .await
}

/// Tells a voter that is down from one that rejects this node's certificate. Calls to both fail at once.
async fn diagnose_failed_call(core: &Core, address: &str) -> VoterState {
    let Ok(endpoint) = address.parse::<Endpoint>() else {
        return VoterState::Unreachable;
    };
    let why = core.config.tls.rejection_by(&endpoint).await;
    why.map_or(VoterState::Unreachable, VoterState::Rejects)
}

/// The voters that reject this node's certificate, each with its reason.
fn rejections(voters: &[VoterCheck]) -> Vec<(NodeId, &'static str)> {
    let rejections = voters.iter().filter_map(|(voter, _, state)| match state {
        VoterState::Rejects(why) => Some((voter.node, *why)),
        _ => None,
    });
    rejections.collect()
}

/// The voters that cannot participate, as far as this node can tell.
fn silent(voters: &[VoterCheck]) -> Vec<NodeId> {
    let silent = voters.iter().filter(|(.., state)| *state != VoterState::Up);
    let nodes: BTreeSet<NodeId> = silent.map(|(voter, ..)| voter.node).collect();
    nodes.into_iter().collect()
}

/// The voters that are running, but not on the data directory that holds their vote.
fn wrong_directory(voters: &[VoterCheck]) -> Vec<NodeId> {
    let affected = voters.iter().filter(|(voter, _, state)| match state {
        VoterState::Replaced(other) => other.node == voter.node,
        state => *state == VoterState::OlderCopy,
    });
    affected.map(|(voter, ..)| voter.node).collect()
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
    let up = count_up(voters);
    let total = voters.len();
    let needed = total / 2 + 1;
    if can_elect(voters) {
        return format!(
            "{up} of {total} voters are reachable from this node, but none has been elected leader yet"
        );
    }

    // The other voters may well have a leader, which this node cannot see.
    if let Some(why) = rejection::describe(&rejections(voters)) {
        return why;
    }

    let mut why = format!("{up} of {total} voters can vote, but an election needs {needed}");
    let mut down = Vec::new();
    for (voter, address, state) in voters {
        let node = voter.node;
        match state {
            VoterState::Up | VoterState::Rejects(_) => {}
            VoterState::Unreachable | VoterState::TimesOut => {
                down.push(node.to_string());
                why.push_str(&format!("; node {node} at {address} is not responding"));
            }
            VoterState::Foreign => why.push_str(&format!(
                "; the process at {address} belongs to another cluster, so stop it and start node {node} with \
                 its original data directory"
            )),
            VoterState::OlderCopy => why.push_str(&format!(
                "; node {node} came back with an older copy of its data directory and cannot vote until a \
                 leader readmits it"
            )),
            VoterState::Replaced(other) if other.node == node => why.push_str(&format!(
                "; node {node} came back with a different data directory and cannot vote until a leader readmits it"
            )),
            VoterState::Replaced(other) => {
                down.push(node.to_string());
                why.push_str(&format!(
                    "; node {} responds at {address} instead of node {node}",
                    other.node
                ));
            }
        }
    }

    if !down.is_empty() {
        why.push_str(&format!(
            ". Start node {} again. If it has a new address, restart this node with that address in --controllers",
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
            voter(2, VoterState::Unreachable),
            voter(3, wiped),
        ]);
        assert_eq!(
            why,
            "1 of 3 voters can vote, but an election needs 2; node 2 at host2:7071 is not responding; node 3 came \
             back with a different data directory and cannot vote until a leader readmits it. Start node 2 again. \
             If it has a new address, restart this node with that address in --controllers"
        );
    }

    #[test]
    fn a_voter_with_another_disk_is_unavailable() {
        let voters = [
            voter(1, VoterState::Up),
            voter(2, VoterState::Unreachable),
            voter(3, VoterState::Replaced(id(3, 9))),
            voter(4, VoterState::Replaced(id(9, 9))),
        ];
        assert_eq!(silent(&voters), [2, 3, 4].map(NodeId::new));
        assert_eq!(wrong_directory(&voters), [NodeId::new(3)]);
    }

    #[test]
    fn voters_that_reject_the_certificate_are_not_reported_as_down() {
        let why = explain(&[
            voter(1, VoterState::Rejects("is revoked")),
            voter(2, VoterState::Rejects("is revoked")),
            voter(3, VoterState::Up),
        ]);
        assert_eq!(
            why,
            "this node's certificate is rejected by nodes 1 and 2 because it is revoked. Create a new one with \
             `quorate cert create CERTS --node NAMES --renew`, and copy it to this node's tls-dir"
        );
    }

    #[test]
    fn during_an_election_there_is_no_advice() {
        let why = explain(&[
            voter(1, VoterState::Up),
            voter(2, VoterState::Up),
            voter(3, VoterState::Unreachable),
        ]);
        assert!(why.starts_with("2 of 3 voters are reachable"), "{why}");
        assert!(!why.contains("Start node"), "{why}");
    }
}
