//! Keeps a second process with a node's id out of the cluster (M32).
//!
//! A process checks in with all members that it knows before it takes part. Each of them, and the process itself,
//! calls the addresses at which the node is known. [`quorate_liveness::Claims`] makes the decision; this module makes
//! the calls.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use quorate_liveness::{Admission, Candidate, Location, Sighting, displaced_by};
use quorate_proto::internal as proto;
use quorate_proto::internal::check_in_reply::Objection;
use quorate_types::{BrokerEpoch, Incarnation, NoFaults, NodeId};
use tokio::time::{Instant, timeout_at};
use tonic::{Code, Status};

use crate::conflicts::ConflictKind;
use crate::core::Core;
use crate::ids::RaftId;
use crate::other_clusters::Expectation;
use crate::peers::{cluster_id, raft_id, to_proto, within};

/// A member's calls to a frozen process take 2 s.
const CHECK_IN_TIMEOUT: Duration = Duration::from_secs(4);
/// How long the other members may take after the first one that knows the cluster has answered. A member that is
/// frozen itself must not delay every restart.
const STRAGGLER_TIMEOUT: Duration = Duration::from_millis(500);

/// The combined answers to a check-in.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum CheckInResult {
    /// No member objects.
    Admitted {
        /// Why the data directory must get a new id, if it must.
        older_copy: Option<String>,
        /// The leader has answered that this directory is not a member.
        must_join: bool,
    },
    /// This process must stop, for this reason.
    Refused(String),
    /// It must ask again, for this reason.
    Postponed(String),
    /// No other member has answered.
    Unanswered,
}

fn incarnation_and_epoch(process: Option<proto::Process>) -> (Incarnation, Option<BrokerEpoch>) {
    let process = process.unwrap_or_default();
    let incarnation = Incarnation {
        start: process.incarnation_start,
        random: process.incarnation_random,
    };
    (incarnation, process.broker_epoch.map(BrokerEpoch::new))
}

fn candidate(request: &proto::CheckInRequest) -> Result<Candidate, Status> {
    let id = raft_id(request.sender.clone())?;
    let (incarnation, _) = incarnation_and_epoch(request.sender_process);
    Ok(Candidate {
        node: id.node,
        directory: id.directory,
        incarnation,
        address: request.address.clone(),
        is_admitted: request.admitted,
        has_waited: request.has_waited,
        is_older_copy: false,
    })
}

fn is_this_process(core: &Core, candidate: &Candidate) -> bool {
    candidate.node == core.config.node && candidate.incarnation == core.config.incarnation
}

/// The reason to stop for a process that is no longer the registered one of its node (M14).
pub(crate) fn explain_displacement(
    core: &Core,
    node: NodeId,
    process: Option<proto::Process>,
) -> Option<String> {
    let (_, epoch) = incarnation_and_epoch(process);
    let image = core.view.image();
    let successor = displaced_by(&image, node, epoch)?;
    Some(format!(
        "another process has registered as node {node}, at {} with data directory {}. Make sure that only \
         one process uses this node id. To use this one instead, stop the other one first",
        successor.internal, successor.directory
    ))
}

/// Refuses a call if another process acts as the caller's node. The caller then checks in again.
pub(crate) fn refuse_other_process(
    core: &Core,
    node: NodeId,
    process: Option<proto::Process>,
) -> Result<(), Status> {
    if let Some(why) = explain_displacement(core, node, process) {
        return Err(Status::already_exists(why));
    }

    let (incarnation, _) = incarnation_and_epoch(process);
    let image = core.view.image();
    if core.claims.lock().is_taken(&image, node, incarnation) {
        let why = format!("another process has checked in as node {node}");
        return Err(Status::already_exists(why));
    }
    Ok(())
}

fn note_duplicate(core: &Core, duplicate: &Candidate, original_address: &str) {
    let why = format!(
        "The duplicate advertises {} and has data directory {}, but node {} already runs at {original_address}.",
        duplicate.address, duplicate.directory, duplicate.node
    );
    let conflicts = &core.peers.conflicts;
    conflicts.note(ConflictKind::DuplicateNode, duplicate.node, why);
}

/// Records a conflict if a member has called this process on behalf of a new one with the same node id.
pub(crate) fn note_own_duplicate(core: &Core, request: &proto::CheckInRequest) {
    if let Ok(candidate) = candidate(request)
        && candidate.node == core.config.node
        && candidate.incarnation != core.config.incarnation
        && !candidate.is_admitted
        && core.peers.standing.is_admitted()
    {
        note_duplicate(core, &candidate, &core.peers.own_address());
    }
}

/// All addresses at which another process of the candidate's node may run.
fn locations(core: &Core, candidate: &Candidate) -> BTreeSet<Location> {
    let location = |address: String, directory| Location {
        address,
        directory,
        is_claim: false,
    };
    let image = core.view.image();
    let mut locations = BTreeSet::from_iter(core.claims.lock().locations(&image, candidate.node));

    let membership = core.metrics().membership_config;
    for (id, peer) in membership.nodes() {
        if id.node == candidate.node {
            locations.insert(location(peer.address.clone(), Some(id.directory)));
        }
    }
    if locations.is_empty() {
        let controllers = core.config.controllers.iter();
        let listed = controllers.filter(|(node, _)| *node == candidate.node);
        locations.extend(listed.map(|(_, endpoint)| location(endpoint.to_string(), None)));
    }

    // With a copied configuration, the candidate's own address leads to the original.
    if !candidate.is_admitted {
        locations.insert(location(candidate.address.clone(), None));
    }
    locations
}

/// Finds out whether a process of the candidate's node runs at an address.
async fn look_at(core: &Core, address: &str, request: &proto::CheckInRequest) -> Sighting {
    let question = proto::IdentifyRequest {
        candidate: Some(request.clone()),
        ..core.peers.introduction()
    };
    let mut answer = core.peers.identify_with(address, question.clone()).await;
    // The connection may have been one to an earlier process.
    if matches!(&answer, Err(status) if status.code() != Code::DeadlineExceeded) {
        answer = core.peers.identify_with(address, question).await;
    }

    let node = request.sender.as_ref().map(|id| NodeId::new(id.node_id));
    match answer {
        Ok(identity) => {
            let clusters = identity.cluster.zip(core.peers.cluster());
            let is_foreign = clusters.is_some_and(|(theirs, ours)| theirs != ours);
            if is_foreign || Some(identity.id.node) != node {
                return Sighting::Absent;
            }
            Sighting::Process {
                incarnation: identity.incarnation,
                directory: identity.id.directory,
                is_admitted: identity.admitted,
            }
        }
        Err(status) if status.code() == Code::DeadlineExceeded => Sighting::Hangs,
        Err(_) => Sighting::Absent,
    }
}

/// Why a starting process has an older copy of its directory, as far as this member can tell (M2).
fn find_older_copy(core: &Core, id: RaftId, request: &proto::CheckInRequest) -> Option<String> {
    if let Some(why) = core.peers.explain_if_older(id, request.seen) {
        return Some(why);
    }

    // A later leader may have truncated uncommitted entries, so only the applied ones count.
    let metrics = core.metrics();
    let matched = metrics.replication?.get(&id).copied().flatten()?;
    let acknowledged = matched.index.min(metrics.last_applied?.index);
    (request.last_log_index < Some(acknowledged)).then(|| {
        format!(
            "its data directory is an older copy of itself: it lacks entry {acknowledged} of the metadata \
             log, which it had acknowledged to node {}",
            core.config.node
        )
    })
}

async fn decide(
    core: &Core,
    candidate: &Candidate,
    request: &proto::CheckInRequest,
    is_leader: bool,
) -> Admission {
    let image = core.view.image();
    if core.claims.lock().is_established(&image, candidate) {
        return Admission::Granted;
    }

    let locations = locations(core, candidate);
    let addresses: BTreeSet<String> = locations.iter().map(|at| at.address.clone()).collect();
    let is_self = is_this_process(core, candidate);
    let calls = addresses.into_iter().map(|address| async move {
        let sighting = match look_at(core, &address, request).await {
            // Some networks do not let a machine reach its own advertised address.
            Sighting::Hangs if is_self && address == candidate.address => Sighting::Absent,
            sighting => sighting,
        };
        (address, sighting)
    });
    let answers = BTreeMap::from_iter(join_all(calls).await);
    let sightings: Vec<_> = locations
        .into_iter()
        .map(|location| {
            let sighting = answers[&location.address];
            (location, sighting)
        })
        .collect();

    let image = core.view.image();
    let mut claims = core.claims.lock();
    claims.decide::<NoFaults>(&image, candidate, &sightings, is_leader)
}

/// This member's answer to a process that wants to act as a node. That may be this process itself.
pub(crate) async fn answer_check_in(
    core: &Core,
    request: &proto::CheckInRequest,
) -> Result<proto::CheckInReply, Status> {
    let id = raft_id(request.sender.clone())?;
    let node = id.node;
    let theirs = cluster_id(request.cluster_id.as_deref())?;
    core.peers
        .refuse_other_cluster(node, theirs, Expectation::AnyNode)?;

    let mut candidate = candidate(request)?;
    let is_self = is_this_process(core, &candidate);
    let mut older_copy = None;
    if !is_self && !candidate.is_admitted {
        older_copy = find_older_copy(core, id, request);
        candidate.is_older_copy = older_copy.is_some();
    }
    // A copy of the only voter elects itself, which proves nothing.
    let is_leader = core.leadership.borrow().is_self && core.peers.standing.is_admitted();

    let objection = match decide(core, &candidate, request, is_leader).await {
        Admission::Granted => None,
        Admission::GrantedAsCopy { original } => {
            older_copy.get_or_insert(format!(
                "its data directory is a copy of the one that the frozen process at {original} uses"
            ));
            None
        }
        Admission::Postponed { address } => Some(Objection::Wait(format!(
            "another process may still be running as node {node} at {address}, which is not responding. If a \
             process is frozen there, resume or stop it"
        ))),
        Admission::Duplicate { address, directory } => {
            if !is_self {
                note_duplicate(core, &candidate, &address);
            }
            Some(Objection::Refusal(format!(
                "duplicate node id: another process already runs as node {node}, at {address} with data \
                 directory {directory}. Give this process an unused --node-id and an empty data directory. \
                 To replace the other process, stop it first"
            )))
        }
    };
    Ok(proto::CheckInReply {
        objection,
        older_copy,
        knows_cluster: core.view.image().cluster_id().is_some(),
        is_leader,
        is_member: core.peers.is_member(id),
    })
}

/// This process as it introduces itself.
async fn own_request(core: &Core, has_waited: bool) -> Option<proto::CheckInRequest> {
    let last_log = core
        .raft
        .with_raft_state(|state| state.log_ids.last().map(|id| id.index));
    let last_log_index = last_log.await.ok()?;
    Some(proto::CheckInRequest {
        sender: Some(to_proto(core.me())),
        sender_process: Some(core.peers.process()),
        address: core.peers.own_address(),
        cluster_id: core.peers.cluster_bytes(),
        seen: core.peers.age.seen.load(Ordering::Acquire),
        last_log_index,
        admitted: core.peers.standing.is_admitted(),
        has_waited,
    })
}

async fn ask(
    core: &Core,
    address: &str,
    request: &proto::CheckInRequest,
) -> Result<proto::CheckInReply, Status> {
    let mut client = core.peers.client(address)?;
    let reply = within(CHECK_IN_TIMEOUT, client.check_in(request.clone())).await?;
    Ok(reply.into_inner())
}

/// The known addresses of all other nodes, and whether any of them votes.
fn other_nodes(core: &Core) -> (BTreeSet<String>, bool) {
    let me = core.config.node;
    let membership = core.metrics().membership_config;
    let mut addresses = core.peers.standing.contacts();
    for (id, peer) in membership.nodes().filter(|(id, _)| id.node != me) {
        addresses.insert(peer.address.clone());
        addresses.insert(core.peers.address_of(*id, &peer.address));
    }
    let controllers = core.config.controllers.iter();
    let listed: Vec<_> = controllers.filter(|(node, _)| *node != me).collect();
    addresses.extend(listed.iter().map(|(_, endpoint)| endpoint.to_string()));

    let has_other_voters = match membership.voter_ids().next() {
        Some(_) => membership.voter_ids().any(|id| id.node != me),
        None => !listed.is_empty(),
    };
    (addresses, has_other_voters)
}

/// Asks all known members whether this process may act as its node. `has_waited` says whether the
/// [`takeover_delay`](quorate_liveness::takeover_delay) is over.
pub(crate) async fn check_in(core: &Core, has_waited: bool) -> CheckInResult {
    let Some(request) = &own_request(core, has_waited).await else {
        return CheckInResult::Unanswered;
    };
    let (addresses, has_other_voters) = other_nodes(core);
    let mut calls = FuturesUnordered::new();
    for address in &addresses {
        calls.push(
            ask(core, address, request)
                .map(|reply| (reply, true))
                .boxed(),
        );
    }
    calls.push(
        answer_check_in(core, request)
            .map(|reply| (reply, false))
            .boxed(),
    );

    let mut replies = Vec::new();
    let mut is_answered = false;
    let mut deadline = Instant::now() + CHECK_IN_TIMEOUT;
    while let Ok(Some((reply, is_remote))) = timeout_at(deadline, calls.next()).await {
        let Ok(reply) = reply else { continue };
        // The only voter needs no other member, which may all be down.
        if is_remote || !has_other_voters {
            is_answered = true;
            if reply.knows_cluster {
                deadline = deadline.min(Instant::now() + STRAGGLER_TIMEOUT);
            }
        }
        replies.push(reply);
    }
    combine(&replies, is_answered)
}

/// Any member can refuse a process. Otherwise the leader decides, and without one all members must agree.
fn combine(replies: &[proto::CheckInReply], is_answered: bool) -> CheckInResult {
    for reply in replies {
        if let Some(Objection::Refusal(why)) = &reply.objection {
            return CheckInResult::Refused(why.clone());
        }
    }
    if !is_answered {
        return CheckInResult::Unanswered;
    }

    let has_leader = replies.iter().any(|reply| reply.is_leader);
    for reply in replies {
        if let Some(Objection::Wait(why)) = &reply.objection
            && (reply.is_leader || !has_leader)
        {
            return CheckInResult::Postponed(why.clone());
        }
    }
    CheckInResult::Admitted {
        older_copy: replies.iter().find_map(|reply| reply.older_copy.clone()),
        must_join: replies
            .iter()
            .any(|reply| reply.is_leader && !reply.is_member),
    }
}

/// Checks in with the members that have refused a call in favor of another process, which may have ended since.
/// Their answers do not matter: only the leader stops a process that is already admitted.
pub(crate) async fn check_in_again(core: &Core) {
    let addresses = core.peers.standing.take_contacts();
    if !addresses.is_empty()
        && let Some(request) = own_request(core, true).await
    {
        join_all(addresses.iter().map(|address| ask(core, address, &request))).await;
    }
}
