//! The leader's tasks besides log replication. It bootstraps a new cluster. When a voter returns with a new disk, it
//! makes the new data directory a voter in place of the old one. It finishes an interrupted change of voters, and hands
//! over its leadership if it has lost its vote (OPS-21). It also drops observers (non-voting members) that are
//! obsolete.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use quorate_auth::{Mode, Policy, Secret, SecurityChange};
use quorate_metadata::{Command, max_supported_level};
use quorate_types::ClusterId;

use crate::core::Core;
use crate::handle::QuorumHandle;
use crate::ids::{Membership, RaftId, RaftLogId};
use crate::membership::removal::Removals;
use crate::membership::voters::{
    CAUGHT_UP_ENTRIES, is_membership_committed, must_retain_old_voters,
};

const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(5);
const BOOTSTRAP_RETRY_INTERVAL: Duration = Duration::from_millis(100);
const VOTER_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Performs these tasks whenever this node is the leader, until the member is stopped.
pub(crate) async fn run_leader_duties(core: Arc<Core>) {
    // A change of voters blocks forever if the quorum is lost, so it must be cancelable. The next leader completes an
    // interrupted change.
    core.cancel
        .run_until_cancelled(do_leader_duties(&core))
        .await;
}

async fn do_leader_duties(core: &Arc<Core>) {
    let mut leadership = core.leadership.subscribe();
    let mut memberships = core.raft.server_metrics();
    let mut removals = Removals::default();
    loop {
        let state = *leadership.borrow_and_update();
        let mut interval = VOTER_CHECK_INTERVAL;
        if state.is_self {
            if core.view.image().cluster_id().is_none() {
                let commands = bootstrap(core.config.tls.has_certificate());
                if let Err(error) = core
                    .propose_in_term(state.term, commands, BOOTSTRAP_TIMEOUT)
                    .await
                {
                    tracing::debug!(%error, "the cluster has no id yet");
                }
                interval = BOOTSTRAP_RETRY_INTERVAL;
            } else {
                repair_voters(core).await;
                hand_over_if_observer(core).await;
                removals.drop_observers(core).await;
            }
        }

        tokio::select! {
            _ = leadership.changed() => {}
            Ok(()) = memberships.changed(), if state.is_self => {}
            () = tokio::time::sleep(interval), if state.is_self => {}
        }
    }
}

/// The commands of a cluster's first proposal. They include the security mode, so that a cluster with a certificate
/// is never open, even briefly (SEC-3).
fn bootstrap(has_certificate: bool) -> Vec<Command> {
    let mode = if has_certificate { Mode::On } else { Mode::Off };
    let changes = vec![
        SecurityChange::InitKey(Secret::new(rand::random::<[u8; 32]>())),
        SecurityChange::SetPolicy(Policy::new(mode)),
    ];
    let cluster_id = ClusterId::from(uuid::Uuid::new_v4());
    vec![
        Command::BootstrapCluster {
            cluster_id,
            level: max_supported_level(),
        },
        Command::AlterSecurity { changes },
    ]
}

/// openraft lets a leader continue as an observer, but failover (M18) and clients expect the leader to be a voter.
async fn hand_over_if_observer(core: &Arc<Core>) {
    if !core.is_voter() && is_membership_committed(&core.metrics()) {
        let handle = QuorumHandle { core: core.clone() };
        handle.transfer_leadership().await;
    }
}

async fn repair_voters(core: &Core) {
    // Do not wait for another change, which may be blocked on a lost quorum.
    let Ok(_one_change) = core.membership_change.try_lock() else {
        return;
    };

    let metrics = core.metrics();
    if !is_membership_committed(&metrics) {
        return;
    }

    let matched = metrics.replication.unwrap_or_default();
    let last_index = metrics.last_log_index.unwrap_or_default();
    let membership = metrics.membership_config.membership();
    let image = core.view.image();
    let is_registered = |id: RaftId| {
        let broker = image.broker(id.node);
        broker.is_some_and(|broker| broker.directory == id.directory)
    };

    let Some((members, why)) = plan_voter_change(membership, is_registered, &matched, last_index)
    else {
        return;
    };

    tracing::info!(?members, "{why}");
    let keep_old_voters_as_observers = must_retain_old_voters(membership, &members);
    #[cfg(test)]
    let keep_old_voters_as_observers = keep_old_voters_as_observers
        && !core
            .drops_old_voters
            .load(std::sync::atomic::Ordering::Relaxed);
    match core
        .raft
        .change_membership(members, keep_old_voters_as_observers)
        .await
    {
        Ok(_) => tracing::info!("the voters of the metadata quorum have changed"),
        Err(error) => tracing::warn!(%error, "the voters of the metadata quorum did not change"),
    }
}

/// Returns the new set of voters and the reason for the change, or `None` if no change is needed. `progress` holds
/// each member's match index, and `last_index` is the end of the leader's log. A vote moves only to the directory
/// with which its node is registered (M1).
fn plan_voter_change(
    membership: &Membership,
    is_registered: impl Fn(RaftId) -> bool,
    progress: &BTreeMap<RaftId, Option<RaftLogId>>,
    last_index: u64,
) -> Option<(BTreeSet<RaftId>, String)> {
    // Complete an interrupted change first. During joint consensus, every commit needs a majority of both the new
    // voters and the old voters, which may include a lost disk.
    if let [_, .., goal] = &membership.get_joint_config()[..] {
        let why = "finishing an interrupted change of voters";
        return Some((goal.clone(), why.to_owned()));
    }

    let voters: BTreeSet<RaftId> = membership.voter_ids().collect();
    membership.non_write_voter_ids().find_map(|new| {
        let old = voters.iter().find(|old| old.node == new.node)?;
        let matched = progress.get(&new).copied().flatten()?;
        if !is_registered(new) || matched.index + CAUGHT_UP_ENTRIES < last_index {
            return None;
        }

        let mut members = voters.clone();
        members.remove(old);
        members.insert(new);
        let why = format!(
            "a voter came back with a different data directory; moving the vote of {old} to {new}"
        );
        Some((members, why))
    })
}

#[cfg(test)]
mod tests {
    use openraft::testing::log_id;
    use quorate_types::{DirectoryId, NodeId};

    use super::*;
    use crate::ids::{Peer, TypeConfig};

    fn member(node: u32, directory: u8) -> RaftId {
        RaftId {
            node: NodeId::new(node),
            directory: DirectoryId::from_bytes([directory; 16]),
        }
    }

    fn membership(voters: &[&[RaftId]], learners: &[RaftId]) -> Membership {
        let all = voters.iter().flat_map(|config| config.iter());
        let nodes: BTreeMap<RaftId, Peer> = all
            .chain(learners)
            .map(|id| (*id, Peer::default()))
            .collect();
        let configs = voters
            .iter()
            .map(|config| config.iter().copied().collect())
            .collect();
        Membership::new(configs, nodes).unwrap()
    }

    fn at(index: u64) -> Option<RaftLogId> {
        Some(log_id::<TypeConfig>(1, member(1, 1), index))
    }

    #[test]
    fn a_new_disk_gets_the_old_ones_vote_once_it_is_registered_and_has_caught_up() {
        let [one, two, three] = [member(1, 1), member(2, 2), member(3, 3)];
        let (new, observer) = (member(3, 9), member(7, 7));
        let seen = membership(&[&[one, two, three]], &[new, observer]);
        let far = BTreeMap::from([(new, at(99)), (observer, at(1_000))]);
        assert_eq!(plan_voter_change(&seen, |_| true, &far, 200), None);
        let near = BTreeMap::from([(new, at(100)), (observer, at(1_000))]);
        let (members, _) = plan_voter_change(&seen, |_| true, &near, 200).unwrap();
        assert_eq!(members, BTreeSet::from([one, two, new]));
        assert_eq!(plan_voter_change(&seen, |id| id != new, &near, 200), None);
        let healthy = membership(&[&[one, two, new]], &[observer]);
        assert_eq!(plan_voter_change(&healthy, |_| true, &near, 200), None);
    }

    #[test]
    fn only_the_former_disk_of_a_voter_is_dropped_with_its_vote() {
        let [one, two, three, four] = [1, 2, 3, 4].map(|node| member(node, 1));
        let new_disk = member(3, 9);
        let must_retain = |goal: [RaftId; 3]| {
            let joint = membership(&[&[one, two, three], &goal], &[]);
            must_retain_old_voters(&joint, &BTreeSet::from(goal))
        };
        assert!(!must_retain([one, two, new_disk]));
        assert!(must_retain([one, two, four]));
        assert!(must_retain([one, four, new_disk]));
    }

    #[test]
    fn an_interrupted_change_of_voters_is_finished_before_the_next() {
        let [one, two, three] = [member(1, 1), member(2, 2), member(3, 3)];
        let (new, newer) = (member(3, 8), member(3, 9));
        let seen = membership(&[&[one, two, three], &[one, two, new]], &[newer]);
        let matched = BTreeMap::from([(newer, at(200))]);
        let (members, _) = plan_voter_change(&seen, |_| true, &matched, 200).unwrap();
        assert_eq!(members, BTreeSet::from([one, two, new]));
    }
}
