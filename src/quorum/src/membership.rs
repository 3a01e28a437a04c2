//! Makes a node a member of the quorum, and finds members that have moved to new addresses.
//!
//! Every process first *checks in*: it asks the members that it knows to confirm that no other process is running with
//! its node id, after which it is *admitted* (M32). The listed controllers then bootstrap the quorum (M4), and the
//! leader adds all other nodes. A node whose data directory is an *older copy*, such as a restored backup, cannot take
//! part under its old id, and joins under a new one (see [`older_copy`]).
//!
//! Invariant: a quorum is created only after every listed controller has reported that it has no log and belongs to
//! no cluster. Only the controller with the lowest id creates it, so there is only one initial entry.

pub(crate) mod admission;
pub(crate) mod check_in;
pub(crate) mod conflicts;
pub(crate) mod controller_lists;
pub(crate) mod directory_age;
pub(crate) mod former_clusters;
pub(crate) mod older_copy;
pub(crate) mod other_clusters;
pub(crate) mod rejection;
pub(crate) mod removal;
pub(crate) mod voters;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use openraft::errors::{InitializeError, RaftError};
use quorate_liveness::takeover_delay;
use quorate_proto::internal as proto;
use quorate_types::{ClusterId, Endpoint, NodeId};
use tokio::time::{Instant, sleep};

use crate::config::QuorumConfig;
use crate::core::Core;
use crate::ids::{Peer, RaftId};
use crate::membership::check_in::{CheckInResult, check_in, check_in_again};
use crate::network::peers::{Identity, Peers, to_proto, within};

const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The minimum time between a member's attempts to confirm its membership.
const CONFIRM_INTERVAL: Duration = Duration::from_millis(500);
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The other listed controllers, each with the identity of the member that responded at its address, if any.
type ControllerAnswers = Vec<(NodeId, Endpoint, Option<Identity>)>;

pub(crate) async fn ask_controllers(config: &QuorumConfig, peers: &Peers) -> ControllerAnswers {
    let others = config
        .controllers
        .iter()
        .filter(|(node, _)| *node != config.node);
    join_all(others.map(|(node, endpoint)| async {
        let identity = peers.identify(*node, &endpoint.to_string()).await;
        (*node, endpoint.clone(), identity.ok())
    }))
    .await
}

/// Checks whether so many of the listed controllers belong to other clusters that the rest are not a majority. If so,
/// returns the cluster id and a description of the first such controller. A minority is tolerated, because one
/// controller on the wrong volume must not keep the other controllers from starting (M33). Controllers of the
/// `former` clusters do not count, because they stop by themselves (OPS-31).
pub(crate) fn find_foreign_controller(
    ours: ClusterId,
    former: &[ClusterId],
    controllers: usize,
    answers: &ControllerAnswers,
) -> Option<(ClusterId, String)> {
    let mut foreign: Vec<_> = answers
        .iter()
        .filter_map(|(node, endpoint, identity)| {
            let identity = identity.as_ref()?;
            let theirs = identity.cluster?;
            // Another node ID shows that the address is wrong, and not this node's directory.
            let is_foreign =
                identity.id.node == *node && theirs != ours && !former.contains(&theirs);
            is_foreign.then(|| (theirs, format!("controller {node} at {endpoint}")))
        })
        .collect();

    let has_majority = controllers - foreign.len() > controllers / 2;
    (!has_majority).then(|| foreign.remove(0))
}

/// Searches for unresponsive members at their other known addresses, until this member is stopped.
pub(crate) async fn find_members(core: Arc<Core>) {
    let search = async {
        loop {
            core.peers.call_failed.notified().await;
            if core.peers.find_moved_members().await {
                core.on_metrics(&core.metrics());
            }
            sleep(RETRY_INTERVAL).await;
        }
    };
    core.cancel.run_until_cancelled(search).await;
}

enum JoinProgress {
    Member,
    /// Not a member yet, for this reason.
    Waiting(String),
    /// Not a member, because the controllers reject its connections. An operator must act on this explanation.
    Rejected(String),
    /// Already a member, but it has not checked in, or the leader does not have its new address or `--controllers`
    /// yet.
    Updating,
}

/// Makes this node a member and keeps it one, until the member is stopped.
pub(crate) async fn join_quorum(core: Arc<Core>) {
    let membership = async {
        become_member(&core).await;
        confirm_membership(&core).await;
    };

    let mut failure = core.failure.subscribe();
    tokio::select! {
        () = core.cancel.cancelled() => {}
        _ = failure.wait_for(Option::is_some) => {}
        () = membership => {}
    }
}

/// Runs until this node is a member and the leader knows its address.
async fn become_member(core: &Core) {
    let mut last_reason = String::new();
    let mut postponed_since = None;
    loop {
        let progress = match try_check_in(core, &mut postponed_since).await {
            Some(progress) => progress,
            None => try_join(core).await,
        };

        let is_rejected = matches!(progress, JoinProgress::Rejected(_));
        match progress {
            JoinProgress::Member => {
                // For an older copy, keep the outage message that explains it until the node restarts.
                if !last_reason.is_empty() && !core.peers.age.is_older_copy() {
                    core.outage.lock().take();
                }
                return;
            }
            JoinProgress::Waiting(why) | JoinProgress::Rejected(why) if why != last_reason => {
                if is_rejected {
                    tracing::warn!(me = %core.me(), %why, "the controllers reject this node");
                } else {
                    tracing::info!(me = %core.me(), %why, "not yet in the metadata quorum");
                }
                let outage = format!("this node is not a member of the metadata quorum yet: {why}");
                *core.outage.lock() = Some(outage.into());
                last_reason = why;
            }
            JoinProgress::Waiting(_) | JoinProgress::Rejected(_) | JoinProgress::Updating => {}
        }

        sleep(RETRY_INTERVAL).await;
    }
}

/// Repeats the join request whenever this process may have been replaced. If another process has taken over the node
/// id, the leader's response stops this process. Otherwise the leader adds this process again.
async fn confirm_membership(core: &Core) {
    loop {
        core.peers.admission.recheck_needed.notified().await;
        check_in_again(core).await;
        // An older copy is already joining under a new id.
        if !core.peers.age.is_older_copy() {
            join(core, core.me()).await;
        }
        sleep(CONFIRM_INTERVAL).await;
    }
}

/// Checks in if necessary. Returns `None` once this process is admitted.
async fn try_check_in(core: &Core, postponed_since: &mut Option<Instant>) -> Option<JoinProgress> {
    let admission = &core.peers.admission;
    if admission.is_admitted() {
        return None;
    }

    let now = Instant::now();
    let delay = takeover_delay(core.config.session_timeout);
    let has_waited = postponed_since.is_some_and(|since| now >= since + delay);
    let was_member = core.peers.is_member(core.me());
    match check_in(core, has_waited).await {
        CheckInResult::Admitted {
            older_copy,
            must_join,
        } => {
            if let Some(why) = older_copy {
                core.peers.age.mark_older(why);
            } else if must_join && was_member && !join(core, core.me()).await {
                // Another directory replaced this one in the meantime, so the voters would reject its Raft RPCs.
                return Some(JoinProgress::Updating);
            }
            // The check-in is complete, so discard the extra addresses that were collected for it.
            admission.take_contacts();
            admission.set_admitted(true);
            None
        }
        CheckInResult::Refused(why) => {
            core.stop_as_duplicate(why);
            Some(JoinProgress::Updating)
        }
        CheckInResult::Postponed(why) => {
            postponed_since.get_or_insert(now);
            Some(JoinProgress::Waiting(why))
        }
        // For a node that is already a member, the `outage` module reports which voters are missing.
        CheckInResult::Unanswered if was_member => Some(JoinProgress::Updating),
        CheckInResult::Unanswered => {
            let answers = ask_controllers(&core.config, &core.peers).await;
            if let Some(why) = rejection::explain(core, &answers).await {
                return Some(JoinProgress::Rejected(why));
            }
            Some(
                refuse_foreign_controller(core, &answers)
                    .unwrap_or_else(|| waiting_for_leader(core, &answers)),
            )
        }
    }
}

/// Stops a node that is not a member if too many of the listed controllers belong to another cluster.
fn refuse_foreign_controller(core: &Core, answers: &ControllerAnswers) -> Option<JoinProgress> {
    let ours = core.peers.cluster()?;
    let former = core.peers.former_clusters();
    let controllers = core.config.controllers.len();
    let (theirs, who) = find_foreign_controller(ours, &former, controllers, answers)?;
    let why = format!("this node belongs to cluster {ours}, but {who} belongs to {theirs}");
    core.fail(why.clone());
    Some(JoinProgress::Waiting(why))
}

async fn try_join(core: &Core) -> JoinProgress {
    // An older copy joins under a new id instead. Joining under its old id would remove the new one.
    if core.peers.age.is_older_copy() {
        return JoinProgress::Member;
    }

    let me = core.me();
    let Ok(initialized) = core.raft.is_initialized().await else {
        return JoinProgress::Waiting("Raft has stopped".to_owned());
    };

    // Use only the committed membership. The next leader may lack an uncommitted one, and would then not know this
    // node.
    let membership = core.metrics().committed_membership_config;
    if let Some(registered) = membership.get_node(&me) {
        let is_up_to_date = *registered == core.config.peer();
        return if is_up_to_date || join(core, me).await {
            JoinProgress::Member
        } else {
            JoinProgress::Updating
        };
    }

    let answers = ask_controllers(&core.config, &core.peers).await;
    if let Some(progress) = refuse_foreign_controller(core, &answers) {
        return progress;
    }

    let cluster_exists = initialized
        || core.peers.cluster().is_some()
        || answers.iter().any(|(_, _, identity)| {
            identity
                .as_ref()
                .is_some_and(|identity| identity.cluster.is_some())
        });
    if core.config.is_controller() && !cluster_exists {
        return JoinProgress::Waiting(try_create_quorum(core, &answers).await);
    }

    if join(core, me).await {
        return JoinProgress::Member;
    }
    waiting_for_leader(core, &answers)
}

fn waiting_for_leader(core: &Core, answers: &ControllerAnswers) -> JoinProgress {
    let silent = answers
        .iter()
        .filter(|(_, _, identity)| identity.is_none())
        .map(|(node, endpoint, _)| format!("; controller {node} at {endpoint} is not responding"));
    let why = silent.collect::<String>();
    JoinProgress::Waiting(format!(
        "waiting for the metadata leader to add this node{why}{}",
        tls_hint(core, &why)
    ))
}

/// The hint to append to `silent`, which describes the controllers that do not respond and is empty if all do. A node
/// with an empty disk does not fall back to plaintext (SEC-10), so a mismatch of certificates can look like a
/// controller that is down.
fn tls_hint(core: &Core, silent: &str) -> &'static str {
    if silent.is_empty() {
        ""
    } else if core.config.tls.has_certificate() {
        " (this node has a certificate, so the controllers also need certificates from the same CA)"
    } else {
        " (if the cluster is secured, this node needs a certificate from `quorate cert create` in its tls-dir)"
    }
}

/// Creates the quorum if this node is responsible for that and all controllers are ready. Returns a description of
/// what the node is now waiting for.
async fn try_create_quorum(core: &Core, answers: &ControllerAnswers) -> String {
    let members = match first_members(core, answers) {
        Ok(members) => members,
        Err(error) => return error.to_string(),
    };
    let mut controllers = core.config.controllers.iter();
    if controllers.any(|(node, _)| *node < core.config.node) {
        return "waiting for the controller with the lowest id to create the quorum".to_owned();
    }

    tracing::info!(?members, "creating a new metadata quorum");
    match core.raft.initialize(members).await {
        Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {}
        Err(error) => tracing::warn!(%error, "the metadata quorum could not be created"),
    }
    "the new quorum is electing its leader".to_owned()
}

/// Why a listed controller keeps a new quorum from being created (M4).
#[derive(Debug, thiserror::Error)]
enum BootstrapBlocked {
    #[error("{0}")]
    Unresponsive(String),
    #[error("node {2} responded at {1} instead of controller {0}")]
    WrongNode(NodeId, Endpoint, NodeId),
    #[error("controller {0} at {1} already has a log or a vote")]
    NotPristine(NodeId, Endpoint),
}

/// The members of a new quorum.
fn first_members(
    core: &Core,
    answers: &ControllerAnswers,
) -> Result<BTreeMap<RaftId, Peer>, BootstrapBlocked> {
    let mut members = BTreeMap::new();
    for (node, endpoint, answer) in answers {
        let Some(identity) = answer else {
            let why = format!("controller {node} at {endpoint} is not responding");
            let hint = tls_hint(core, &why);
            return Err(BootstrapBlocked::Unresponsive(format!("{why}{hint}")));
        };
        if identity.id.node != *node {
            let other = identity.id.node;
            return Err(BootstrapBlocked::WrongNode(*node, endpoint.clone(), other));
        }
        if !identity.is_pristine {
            return Err(BootstrapBlocked::NotPristine(*node, endpoint.clone()));
        }
        members.insert(identity.id, core.config.peer_at(endpoint));
    }

    members.insert(core.me(), core.config.peer());
    Ok(members)
}

/// Asks the leader to add this node under `id`, or to update its address and `--controllers`. Returns whether the
/// leader did so. Stops this process if another one is running as its node.
///
/// Any member can redirect to the leader, so this tries the last known leader, the listed controllers and the voters.
pub(crate) async fn join(core: &Core, id: RaftId) -> bool {
    let own_peer = core.config.peer();
    let leader = core.leader.borrow().clone();
    let controllers = core.config.controllers.iter();
    let membership = core.metrics().membership_config;
    let voters = membership
        .voter_ids()
        .filter(|id| *id != core.me())
        .map(|voter| (Some(voter.node), core.peers.address_of(voter, "")));
    let mut addresses =
        VecDeque::from_iter(leader.map(|leader| (Some(leader.id.node), leader.address)));
    addresses.extend(controllers.map(|(node, endpoint)| (Some(*node), endpoint.to_string())));
    addresses.extend(voters);

    let mut visited = BTreeSet::new();
    while let Some((node, address)) = addresses.pop_front() {
        if !visited.insert(address.clone()) {
            continue;
        }

        let request = proto::JoinRequest {
            sender: Some(to_proto(id)),
            address: own_peer.address.clone(),
            cluster_id: core.peers.cluster_bytes(),
            sender_process: Some(core.peers.process()),
            controllers: own_peer
                .controllers
                .iter()
                .map(|(node, address)| (node.get(), address.clone()))
                .collect(),
        };
        let Ok(mut client) = core.peers.client(node, &address) else {
            continue;
        };
        match within(JOIN_TIMEOUT, client.join(request)).await {
            Ok(reply) => {
                let reply = reply.into_inner();
                if let Some(why) = reply.refusal {
                    core.stop_as_duplicate(why);
                    return false;
                }
                match reply.leader_address {
                    None => return true,
                    Some(leader) => addresses.push_front((None, leader)),
                }
            }
            Err(status) => tracing::debug!(%address, %status, "the join request failed"),
        }
    }
    false
}
