//! Tests whole quorums in one process, on loopback addresses.

mod members;

use std::time::{Duration, Instant};

use quorate_metadata::{Command, Outcome, RegisterBroker};
use quorate_proto::internal::IdentifyRequest;
use quorate_proto::internal::raft_server::Raft;
use quorate_types::{ClusterId, Incarnation, Term};
use tonic::Request;

use crate::quorum::tests::members::{
    Member, TEST_TIMEOUT, allocate, check_agreement, controllers, endpoint, leader, start_three,
    wait_for_cluster, wait_until_all_found,
};
use crate::{ProposeError, QuorumError};

const WORKER_THREADS: usize = 2;

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(WORKER_THREADS)
        .enable_all()
        .build()
        .expect("a runtime")
}

fn run(test: impl Future<Output = ()>) {
    let _ = tracing_subscriber::fmt()
        .with_env_filter(tracing_subscriber::EnvFilter::from_default_env())
        .with_test_writer()
        .try_init();
    runtime().block_on(test);
}

#[test]
fn three_empty_members_create_one_cluster_and_all_can_propose() {
    run(async {
        let (mut members, _) = start_three().await;
        let first = members[0].handle().image().cluster_id();
        let mut ids = Vec::new();
        for member in &members {
            assert_eq!(member.handle().image().cluster_id(), first);
            ids.push(allocate(&member.handle()).await);
        }
        ids.sort_unstable();
        ids.dedup();
        assert_eq!(ids.len(), 3, "no command was applied twice");
        check_agreement(&members).await;
        let index = members[1].handle().read_index().await.unwrap();
        members[1].handle().wait_applied(index).await;
        let description = members[2].handle().describe();
        assert_eq!(description.voters.len(), 3);
        assert!(description.observers.is_empty());
        for member in &mut members {
            member.kill().await;
        }
    });
}

#[test]
fn a_killed_leader_is_replaced_and_nothing_is_lost() {
    run(async {
        let (mut members, list) = start_three().await;
        for _ in 0..20 {
            allocate(&members[0].handle()).await;
        }
        let old = leader(&members).await;
        members[old].kill().await;
        let survivor = (old + 1) % 3;
        let next = allocate(&members[survivor].handle()).await;
        let again = allocate(&members[(old + 2) % 3].handle()).await;
        assert!(again > next);
        members[old].start(&list).await;
        check_agreement(&members).await;
        for member in &mut members {
            member.kill().await;
        }
    });
}

#[test]
fn a_leader_hands_the_leadership_over() {
    run(async {
        let (mut members, _) = start_three().await;
        let old = leader(&members).await;
        let handle = members[old].handle();
        let term = handle.leadership().borrow().term;
        handle.transfer_leadership().await;
        assert!(!handle.leadership().borrow().is_self);
        allocate(&handle).await;
        assert!(handle.leadership().borrow().term > term);
        for member in &mut members {
            member.kill().await;
        }
    });
}

#[test]
fn the_metadata_survives_a_restart_of_all_members() {
    run(async {
        let (mut members, list) = start_three().await;
        let mut last = 0;
        for _ in 0..30 {
            last = allocate(&members[1].handle()).await;
        }
        check_agreement(&members).await;
        let before = members[0].handle().image();
        for member in &mut members {
            member.kill().await;
        }
        for member in &mut members {
            member.start(&list).await;
        }
        assert_eq!(allocate(&members[2].handle()).await, last + 1);
        check_agreement(&members).await;
        assert_eq!(
            members[0].handle().image().cluster_id(),
            before.cluster_id()
        );
        for member in &mut members {
            member.kill().await;
        }
    });
}

#[test]
fn voters_find_each_other_after_all_got_new_addresses() {
    run(async {
        let (mut members, mut list) = start_three().await;
        let mut observer = Member::new(4);
        observer.start(&list).await;
        allocate(&observer.handle()).await;
        // First all voters get the new list, then only one of them.
        for informed in [&[0, 1, 2][..], &[1]] {
            for member in &mut members {
                member.kill().await;
                member.relocate();
            }
            let old = std::mem::replace(&mut list, controllers(&members));
            for (at, member) in members.iter_mut().enumerate() {
                let given = if informed.contains(&at) { &list } else { &old };
                member.start(given).await;
            }
            wait_until_all_found(&members).await;
            // The observer kept running with the old list, and the voters find it.
            allocate(&observer.handle()).await;
        }
        // The membership has the new addresses. So wrong lists do no harm after a restart.
        let wrong = vec![list[0].clone()];
        for member in &mut members {
            member.kill().await;
            member.start(&wrong).await;
        }
        wait_until_all_found(&members).await;
        check_agreement(&members).await;
        observer.kill().await;
        for member in &mut members {
            member.kill().await;
        }
    });
}

#[test]
fn a_voter_that_moves_while_the_others_run_keeps_its_vote() {
    run(async {
        let (mut members, list) = start_three().await;
        let moved = leader(&members).await;
        members[moved].kill().await;
        members[moved].relocate();
        members[moved].start(&list).await;
        wait_until_all_found(&members).await;
        // Its vote counts, although the others still have the old list.
        let other = (moved + 1) % 3;
        members[other].kill().await;
        allocate(&members[moved].handle()).await;
        members[other].start(&list).await;

        // Two voters swap their addresses. Each refuses calls that are meant for the other.
        members[moved].kill().await;
        members[other].kill().await;
        let address = members[moved].address;
        members[moved].address = std::mem::replace(&mut members[other].address, address);
        members[moved].start(&list).await;
        members[other].start(&list).await;
        wait_until_all_found(&members).await;
        check_agreement(&members).await;
        for member in &mut members {
            member.kill().await;
        }
    });
}

#[test]
fn two_of_three_voters_have_a_quorum_and_one_has_none() {
    run(async {
        let (mut members, list) = start_three().await;
        members[0].kill().await;
        allocate(&members[1].handle()).await;
        members[1].kill().await;
        let alone = members[2].handle();
        let command = vec![Command::AllocateProducerIds { count: 1 }];
        let refused = alone.propose(command, Duration::from_millis(700)).await;
        assert!(refused.is_err(), "{refused:?}");
        assert!(
            alone
                .read_index_within(Duration::from_millis(300))
                .await
                .is_err()
        );
        members[0].start(&list).await;
        allocate(&alone).await;
        members[1].start(&list).await;
        check_agreement(&members).await;
        for member in &mut members {
            member.kill().await;
        }
    });
}

#[test]
fn an_observer_that_joins_late_gets_a_snapshot() {
    run(async {
        let (mut members, list) = start_three().await;
        let handle = members[0].handle();
        for _ in 0..25 {
            let proposals = (0..10).map(|_| allocate(&handle));
            futures::future::join_all(proposals).await;
        }
        let until = Instant::now() + TEST_TIMEOUT;
        while members[leader(&members).await]
            .handle()
            .describe()
            .purged
            .is_none()
        {
            assert!(Instant::now() < until, "nothing was purged");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let mut observer = Member::new(7);
        observer.start(&list).await;
        wait_for_cluster(&observer.handle()).await;
        let until = Instant::now() + TEST_TIMEOUT;
        while observer.handle().describe().snapshot.is_none() {
            assert!(Instant::now() < until, "the observer got no snapshot");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        allocate(&observer.handle()).await;
        members.push(observer);
        check_agreement(&members).await;
        let leading = leader(&members).await;
        assert_eq!(members[leading].handle().describe().observers.len(), 1);
        // The observer restarts on the same disk.
        members[3].kill().await;
        allocate(&members[0].handle()).await;
        members[3].start(&list).await;
        allocate(&members[3].handle()).await;
        check_agreement(&members).await;
        // All members restart from their snapshots.
        for member in &mut members {
            member.kill().await;
        }
        for member in &mut members {
            member.start(&list).await;
        }
        allocate(&members[3].handle()).await;
        check_agreement(&members).await;
        for member in &mut members {
            member.kill().await;
        }
    });
}

#[test]
fn a_voter_with_another_disk_gets_its_vote_back_under_a_new_id() {
    run(async {
        let (mut members, list) = start_three().await;
        allocate(&members[0].handle()).await;
        let lost = members[2].handle().describe().voters[2].id;
        members[2].kill().await;
        members[2].wipe();
        members[2].start(&list).await;
        // A vote moves only to a registered directory.
        let wiped = &members[2];
        let incarnation = Incarnation {
            start: 2,
            random: 3,
        };
        let registration = RegisterBroker::new(
            wiped.node,
            wiped.directory,
            incarnation,
            endpoint(wiped.address),
        );
        let register = vec![Command::RegisterBroker(registration)];
        wiped
            .handle()
            .propose(register, TEST_TIMEOUT)
            .await
            .unwrap();
        let until = Instant::now() + TEST_TIMEOUT;
        loop {
            let seen = members[2].handle().describe();
            let votes = seen
                .voters
                .iter()
                .any(|v| v.id.directory == members[2].directory);
            let gone = !seen
                .voters
                .iter()
                .chain(&seen.observers)
                .any(|m| m.id == lost);
            if votes && gone && seen.voters.len() == 3 {
                break;
            }
            assert!(Instant::now() < until, "the vote did not move: {seen:?}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        // Its vote counts.
        members[0].kill().await;
        allocate(&members[2].handle()).await;
        for member in members.iter_mut().filter(|member| member.is_running()) {
            member.kill().await;
        }
    });
}

#[test]
fn a_command_for_another_term_is_never_applied() {
    run(async {
        let mut members = vec![Member::new(1)];
        let list = controllers(&members);
        members[0].start(&list).await;
        let handle = members[0].handle();
        wait_for_cluster(&handle).await;
        let command = || vec![Command::AllocateProducerIds { count: 1 }];
        let old = handle
            .propose_in_term(Term::new(1_000), command(), TEST_TIMEOUT)
            .await;
        assert!(matches!(old, Err(ProposeError::NotCommitted(_))), "{old:?}");
        leader(&members).await;
        let term = handle.leadership().borrow().term;
        let done = handle
            .propose_in_term(term, command(), TEST_TIMEOUT)
            .await
            .unwrap();
        assert!(
            matches!(done[..], [Outcome::ProducerIds { .. }]),
            "{done:?}"
        );
        members[0].kill().await;
    });
}

#[test]
fn a_node_of_another_cluster_or_without_its_metadata_does_not_start() {
    run(async {
        let mut members = vec![Member::new(1)];
        let list = controllers(&members);
        members[0].start(&list).await;
        wait_for_cluster(&members[0].handle()).await;

        let mut stranger = Member::new(2);
        let own = vec![(stranger.node, endpoint(stranger.address))];
        stranger.start(&own).await;
        wait_for_cluster(&stranger.handle()).await;
        stranger.kill().await;
        let refused = stranger.try_start(&list).await;
        assert!(
            matches!(refused, Err(QuorumError::ForeignCluster { .. })),
            "{refused:?}"
        );

        members[0].kill().await;
        members[0].cluster_id = Some(ClusterId::from_bytes([7; 16]));
        let refused = members[0].try_start(&list).await;
        assert!(
            matches!(refused, Err(QuorumError::ForeignCluster { .. })),
            "{refused:?}"
        );

        let mut incomplete = Member::new(3);
        incomplete.cluster_id = Some(ClusterId::from_bytes([7; 16]));
        let own = vec![(incomplete.node, endpoint(incomplete.address))];
        let refused = incomplete.try_start(&own).await;
        assert!(
            matches!(refused, Err(QuorumError::MetadataMissing { .. })),
            "{refused:?}"
        );
    });
}

#[test]
fn a_node_whose_only_snapshot_is_damaged_does_not_start() {
    run(async {
        let mut members = vec![Member::new(1)];
        let list = controllers(&members);
        members[0].start(&list).await;
        let handle = members[0].handle();
        let until = Instant::now() + TEST_TIMEOUT;
        while handle.describe().purged.is_none() {
            assert!(Instant::now() < until, "nothing was purged");
            futures::future::join_all((0..20).map(|_| allocate(&handle))).await;
        }
        members[0].kill().await;
        for file in std::fs::read_dir(members[0].path().join("snapshots")).unwrap() {
            let path = file.unwrap().path();
            let mut bytes = std::fs::read(&path).unwrap();
            let middle = bytes.len() / 2;
            bytes[middle] ^= 1;
            std::fs::write(&path, bytes).unwrap();
        }
        let refused = members[0].try_start(&list).await;
        assert!(
            matches!(refused, Err(QuorumError::Storage { .. })),
            "{refused:?}"
        );
    });
}

#[test]
fn a_snapshot_is_due_after_some_bytes_too() {
    run(async {
        let mut member = Member::new(1);
        member.snapshot_every_bytes = 1_000;
        let list = vec![(member.node, endpoint(member.address))];
        member.start(&list).await;
        let handle = member.handle();
        // Far fewer entries than the 100 after which it is due in any case.
        for _ in 0..20 {
            allocate(&handle).await;
        }
        let until = Instant::now() + TEST_TIMEOUT;
        while handle.describe().snapshot.is_none() {
            assert!(Instant::now() < until, "no snapshot was taken");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        member.kill().await;
    });
}

#[test]
fn a_stopped_member_refuses_calls_before_they_reach_raft() {
    run(async {
        let mut members = vec![Member::new(1)];
        let list = controllers(&members);
        members[0].start(&list).await;
        wait_for_cluster(&members[0].handle()).await;
        let service = members[0].service();
        let identify = || service.identify(Request::new(IdentifyRequest::default()));
        assert!(identify().await.is_ok());
        members[0].kill().await;
        let refused = identify().await.unwrap_err();
        assert_eq!(refused.message(), "this node is stopping");
    });
}

#[test]
fn appends_share_a_stream() {
    const PROPOSALS: usize = 50;
    run(async {
        let (mut members, _) = start_three().await;
        let follower = (leader(&members).await + 1) % 3;
        check_agreement(&members).await;
        members[follower].calls.lock().clear();

        for _ in 0..PROPOSALS {
            allocate(&members[follower].handle()).await;
        }
        check_agreement(&members).await;

        let calls = members[follower].calls.lock().clone();
        let streams = calls.iter().filter(|path| path.ends_with("AppendStream"));
        // A heartbeat that times out ends its stream, so a busy machine needs a few.
        assert!(streams.count() < PROPOSALS / 2);
        for member in &mut members {
            member.kill().await;
        }
    });
}
