//! Second processes with the id of a voter (M32).

use std::sync::Arc;

use quorate_metadata::BrokerState;
use quorate_types::{BrokerEpoch, NodeId};

use super::TEST_TIMEOUT;
use super::clients::allocate;
use super::net::Cut;
use super::power::End;
use super::record::Record;
use super::script::{Script, eventually};
use super::voter::{Disk, Voter};
use crate::membership::conflicts::ConflictKind;
use crate::membership::join;

/// Three voters that are registered and active.
async fn begin() -> Script {
    let script = Script::begin(Arc::new(Record::default())).await;
    for at in 0..3 {
        script.wait_until_active(at).await;
    }
    script
}

fn broker_epochs(script: &Script) -> Vec<(NodeId, BrokerEpoch, BrokerState)> {
    let image = script.handle(0).image();
    let brokers = image.brokers().values();
    brokers.map(|it| (it.node, it.epoch, it.state)).collect()
}

/// Waits until a process says that it waits for another one.
async fn wait_until_postponed(process: &Voter) {
    let handle = process.handle().unwrap();
    eventually("the duplicate to wait for the original", || {
        let outage = handle.outage().unwrap_or_default();
        outage.why.contains("another process may still be running")
    })
    .await;
}

async fn finish(script: Script) {
    script.wait_until_settled().await;
    for at in 0..3 {
        allocate(&script.handle(at), TEST_TIMEOUT).await.unwrap();
        assert_eq!(*script.handle(at).failure().borrow(), None);
    }
    script.check_agreement().await;
    assert_eq!(script.record.violations(), Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn duplicates_of_all_voters_are_refused_and_change_nothing() {
    let mut script = begin().await;
    for at in 0..3 {
        script.back_up(at).await;
        script.wait_until_active(at).await;
    }
    script.check_agreement().await;
    let epochs = broker_epochs(&script);

    for disk in [Disk::Empty, Disk::OlderCopy, Disk::RecentCopy] {
        for has_same_address in [false, true] {
            let mut duplicates: Vec<Voter> = script
                .voters
                .iter()
                .map(|voter| voter.duplicate(disk))
                .collect();
            for (duplicate, original) in duplicates.iter_mut().zip(&script.voters) {
                duplicate.advertise = has_same_address.then(|| original.endpoint());
                duplicate.start(&script.controllers).await;
            }
            for duplicate in &mut duplicates {
                let why = duplicate.wait_until_refused().await;
                assert!(why.contains("duplicate node id"), "{disk:?}: {why}");
            }
        }
    }

    assert_eq!(broker_epochs(&script), epochs);
    for (at, voter) in script.voters.iter().enumerate() {
        let handle = script.handle(at);
        assert!(handle.describe().observers.is_empty());
        let conflicts = handle.conflicts();
        let mut kinds = conflicts
            .iter()
            .map(|conflict| (conflict.kind, conflict.node));
        assert!(kinds.any(|it| it == (ConflictKind::DuplicateNode, voter.node)));
    }
    finish(script).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_voter_that_is_down_for_a_moment_keeps_its_vote() {
    let mut script = begin().await;
    script.end(2, End::KilledAfterSync).await;
    let mut duplicate = script.voters[2].duplicate(Disk::Empty);
    duplicate.session_timeout = TEST_TIMEOUT;
    duplicate.start(&script.controllers).await;
    wait_until_postponed(&duplicate).await;

    script.start(2).await;
    duplicate.wait_until_refused().await;
    finish(script).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replaced_voter_stops_and_can_return_only_after_its_replacement_has_ended() {
    let mut script = begin().await;
    let leader = script.leader().await;
    let replacement = script.voters[leader].duplicate(Disk::Empty);
    let mut original = std::mem::replace(&mut script.voters[leader], replacement);
    script.net.freeze(original.process_id);
    script.start(leader).await;
    script.wait_until_settled().await;
    script.wait_until_active(leader).await;

    script.net.heal();
    let why = original.wait_until_refused().await;
    assert!(why.contains("another process has registered"), "{why}");
    original.start(&script.controllers).await;
    let why = original.wait_until_refused().await;
    assert!(why.contains("duplicate node id"), "{why}");
    script.wait_until_settled().await;

    script.end(leader, End::KilledAfterSync).await;
    original.session_timeout = script.voters[leader].session_timeout;
    script.voters[leader] = original;
    script.start(leader).await;
    finish(script).await;
}

/// Isolates the leader and replaces it. Returns the script, the index of the replacement, and the original process, which
/// still acts as the leader.
async fn replace_isolated_leader() -> (Script, usize, Voter) {
    let mut script = begin().await;
    let leader = script.leader().await;
    let original_id = script.handle(leader).core.me();
    let replacement = script.voters[leader].duplicate(Disk::Empty);
    let original = std::mem::replace(&mut script.voters[leader], replacement);
    script.net.isolate(original.process_id);
    script.start(leader).await;
    script.wait_until_active(leader).await;
    eventually("the voters to stop calling the original", || {
        (0..3).all(|at| {
            let membership = script.handle(at).core.metrics().committed_membership_config;
            membership.get_node(&original_id).is_none()
        })
    })
    .await;
    (script, leader, original)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replaced_leader_stops_although_it_never_hears_of_the_next_term() {
    let (script, _, mut original) = replace_isolated_leader().await;

    script.net.heal();
    let why = original.wait_until_refused().await;
    assert!(why.contains("another process has registered"), "{why}");
    finish(script).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replaced_leader_cannot_stop_its_replacement() {
    let (script, at, mut original) = replace_isolated_leader().await;
    let replacement = script.handle(at);

    // The two processes can reach only each other.
    script.net.heal();
    for other in script.voters.iter().filter(|it| it.node != original.node) {
        script.net.cut(original.node, other.node, Cut::Refused);
    }
    assert!(!join(&replacement.core, replacement.core.me()).await);
    assert_eq!(*replacement.failure().borrow(), None);

    script.net.heal();
    original.wait_until_refused().await;
    finish(script).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replaced_directory_that_returns_without_a_leader_keeps_its_id() {
    let mut script = begin().await;
    script.end(0, End::KilledAfterSync).await;
    let replacement = script.voters[0].duplicate(Disk::Empty);
    let original = std::mem::replace(&mut script.voters[0], replacement);
    script.start(0).await;
    script.wait_until_settled().await;
    script.wait_until_active(0).await;

    script.end_all(End::KilledAfterSync).await;
    script.voters[0] = original;
    script.start(0).await;
    script.start(1).await;
    let returned = script.handle(0);
    eventually("the returned voter to be admitted", || {
        returned.core.peers.admission.is_admitted()
    })
    .await;
    drop(returned);
    script.start(2).await;

    finish(script).await;
}

fn allow_elections(script: &Script, is_allowed: bool) {
    for handle in script.voters.iter().filter_map(Voter::handle) {
        handle.core.raft.runtime_config().elect(is_allowed);
    }
}

/// Backs up all voters, and returns the script, the leader and a follower. Only this leader knows what the follower
/// has acknowledged, so a stall of the machine must not cause an election.
async fn begin_with_stable_leader() -> (Script, usize, usize) {
    let mut script = begin().await;
    for at in 0..3 {
        script.back_up(at).await;
        script.wait_until_active(at).await;
    }
    allow_elections(&script, false);

    let leader = script.leader().await;
    let follower = (leader + 1) % 3;
    script.check_agreement().await;
    let handle = script.handle(leader);
    let id = script.handle(follower).core.me();
    eventually("the follower to acknowledge all entries", || {
        let metrics = handle.core.metrics();
        metrics.replication.unwrap_or_default().get(&id) == Some(&metrics.last_applied)
    })
    .await;
    (script, leader, follower)
}

/// A copy that lacks acknowledged entries, although its note of what it has seen is current, takes over.
async fn recent_copy_takes_over(is_original_frozen: bool) {
    let (mut script, _, follower) = begin_with_stable_leader().await;
    if is_original_frozen {
        script.net.freeze(script.voters[follower].process_id);
    } else {
        script.end(follower, End::KilledAfterSync).await;
    }
    let copy = script.voters[follower].duplicate(Disk::RecentCopy);
    let mut original = std::mem::replace(&mut script.voters[follower], copy);
    script.start(follower).await;
    script.voters[follower].take_new_id().await;
    allow_elections(&script, true);
    script.start(follower).await;
    script.wait_until_settled().await;

    if is_original_frozen {
        script.net.heal();
        original.wait_until_refused().await;
    }
    finish(script).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recent_copy_of_a_dead_voter_gets_a_new_directory_id() {
    recent_copy_takes_over(false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recent_copy_of_a_frozen_voter_gets_a_new_directory_id() {
    recent_copy_takes_over(true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recent_copy_is_detected_although_the_leader_misses_its_check_in() {
    let (mut script, leader, follower) = begin_with_stable_leader().await;
    script.end(follower, End::KilledAfterSync).await;
    script.voters[follower].restore_recent_copy();
    let (from, to) = (script.voters[follower].node, script.voters[leader].node);
    script.net.cut(from, to, Cut::Refused);
    script.start(follower).await;

    let copy = script.handle(follower);
    eventually("the copy to be detected", || {
        copy.core.peers.age.is_older_copy()
    })
    .await;
    drop(copy);

    script.net.heal();
    script.voters[follower].take_new_id().await;
    allow_elections(&script, true);
    script.start(follower).await;
    finish(script).await;
}
