//! What the registration, fencing and shutdown of brokers do to partitions.

use quorate_types::{BootId, DirectoryId, ErrorCode, NodeId};

use crate::test_cluster::{Cluster, P0, code, node, register};
use crate::{BrokerState, Command, DamagedReplica, Outcome, RegisterBroker};

#[test]
fn fencing_moves_leaderships_and_shrinks_isrs_to_their_last_member() {
    let mut cluster = Cluster::of_three();
    let before = cluster.p0();
    assert_eq!(before.leader, Some(node(1)));
    cluster.fence(1);
    let after = cluster.p0();
    assert_eq!(after.isr, [node(2), node(3)]);
    assert_eq!(after.leader, Some(node(2)));
    assert_eq!(after.leader_epoch, before.leader_epoch.next());
    cluster.fence(2);
    cluster.fence(3);
    let last = cluster.p0();
    assert_eq!((last.isr.clone(), last.leader), (vec![node(3)], None));
    assert_eq!(last.leader_epoch, after.leader_epoch.next().next());
    // Only the last member may lead again.
    cluster.unfence(1);
    assert_eq!(cluster.p0().leader, None);
    cluster.unfence(3);
    assert_eq!(cluster.p0().leader, Some(node(3)));
}

#[test]
fn a_restarted_leader_gets_a_new_leader_epoch() {
    let mut cluster = Cluster::of_three();
    for id in [2, 3] {
        cluster.fence(id);
    }
    let before = cluster.p0();
    assert_eq!(before.isr, [node(1)]);
    let again = cluster.run(Command::RegisterBroker(register(1, 2, 1, 1)));
    assert!(matches!(again, Outcome::Registered { .. }));
    cluster.unfence(1);
    let after = cluster.p0();
    assert_eq!(after.leader, Some(node(1)));
    assert!(after.leader_epoch > before.leader_epoch);
    // A repeat from the same process gets the same epoch.
    let epoch = cluster.epoch(1);
    let same = cluster.run(Command::RegisterBroker(register(1, 2, 1, 1)));
    assert_eq!(same, Outcome::Registered { epoch });
}

#[test]
fn replicas_that_may_have_lost_records_in_a_restart_leave_the_isr() {
    let isr_after = |change: fn(&mut RegisterBroker)| {
        let mut cluster = Cluster::of_three();
        for id in [2, 3] {
            cluster.fence(id);
        }
        let mut again = register(1, 2, 1, 1);
        change(&mut again);
        cluster.fence(1);
        cluster.run(Command::RegisterBroker(again));
        cluster.p0().isr
    };
    assert_eq!(isr_after(|_| {}), [node(1)]);
    // With `durability = fsync`, a boot loses nothing.
    assert_eq!(
        isr_after(|again| again.boot = BootId::from_bytes([7; 16])),
        [node(1)]
    );
    assert_eq!(
        isr_after(|again| again.damaged = vec![DamagedReplica {
            partition: P0,
            previous_end: None,
            is_missing: false,
            description: String::new(),
        }]),
        []
    );
    assert_eq!(
        isr_after(|again| again.directory = DirectoryId::from_bytes([7; 16])),
        []
    );
}

#[test]
fn another_directory_is_refused_until_the_old_session_has_ended() {
    let mut cluster = Cluster::of_three();
    let other = Command::RegisterBroker(register(1, 1, 77, 1));
    let Command::RegisterBroker(mut wiped) = other else {
        unreachable!()
    };
    wiped.incarnation.random = 5;
    let refused = cluster.run(Command::RegisterBroker(wiped.clone()));
    assert_eq!(code(refused), Some(ErrorCode::DuplicateBrokerRegistration));
    cluster.fence(1);
    let taken = cluster.run(Command::RegisterBroker(wiped.clone()));
    assert!(matches!(taken, Outcome::Registered { .. }));
    assert!(cluster.p0().replicas.contains(&crate::ReplicaAssignment {
        node: node(1),
        directory: wiped.directory
    }));
}

#[test]
fn a_broker_leads_nothing_after_a_controlled_shutdown() {
    let mut cluster = Cluster::of_three();
    for id in 1..=3 {
        let epoch = cluster.epoch(id);
        cluster.run(Command::BeginControlledShutdown {
            node: node(id),
            epoch,
        });
    }
    let last = cluster.p0();
    assert_eq!((last.isr, last.leader), (vec![node(3)], None));
    assert!(
        cluster
            .image
            .brokers()
            .values()
            .all(|b| b.state == BrokerState::ShuttingDown)
    );
}

#[test]
fn active_brokers_that_advertise_the_same_address_are_named() {
    let mut cluster = Cluster::of_three();
    let shared = |cluster: &Cluster| -> Vec<Vec<NodeId>> {
        cluster
            .image
            .shared_addresses()
            .into_iter()
            .map(|shared| shared.nodes.into_iter().collect())
            .collect()
    };
    assert_eq!(shared(&cluster), [[1, 2, 3].map(node)]);
    cluster.fence(2);
    assert_eq!(shared(&cluster), [[1, 3].map(node)]);
    cluster.fence(3);
    assert!(shared(&cluster).is_empty());
}
