//! Elections without an in-sync replica, and changes of the ELR (R7, R8).

use quorate_types::{ErrorCode, LeaderEpoch, NodeId, Offset};

use crate::test_cluster::{Cluster, P0, code, node, register, settings};
use crate::{
    ClusterEvent, Command, DamagedReplica, DataLoss, DiskReport, DiskState, EventKind, Outcome,
    ReportDataLoss,
};

fn nodes(ids: &[u32]) -> Vec<NodeId> {
    ids.iter().copied().map(node).collect()
}

impl Cluster {
    fn isr_and_elr(&self) -> (Vec<NodeId>, Vec<NodeId>) {
        let now = self.p0();
        (now.isr, now.elr)
    }

    fn restart(&mut self, id: u32) {
        self.run(Command::RegisterBroker(register(id, 2, id as u8, 1)));
        self.unfence(id);
    }

    pub(super) fn report_loss(
        &mut self,
        id: u32,
        epoch: LeaderEpoch,
        from: u64,
        to: Option<u64>,
    ) -> Outcome {
        let broker_epoch = self.epoch(id);
        self.run(Command::ReportDataLoss(ReportDataLoss {
            partition: P0,
            node: node(id),
            broker_epoch,
            unclean_epoch: epoch,
            from: Offset::new(from),
            to: to.map(Offset::new),
        }))
    }
}

#[test]
fn members_that_leave_an_isr_below_the_minimum_can_still_be_elected() {
    let mut cluster = Cluster::of_three();
    cluster.fence(1);
    // Two members are enough for `acks=all`, so broker 1 may lack acknowledged records.
    assert_eq!(cluster.isr_and_elr(), (nodes(&[2, 3]), vec![]));
    cluster.fence(2);
    assert_eq!(cluster.isr_and_elr(), (nodes(&[3]), nodes(&[2])));
    cluster.fence(3);
    assert_eq!(cluster.isr_and_elr(), (nodes(&[3]), nodes(&[2])));
    assert_eq!(cluster.p0().leader, None);
    cluster.unfence(1);
    assert_eq!(cluster.p0().leader, None, "it may lack records");
    cluster.unfence(2);
    let now = cluster.p0();
    assert_eq!(now.leader, Some(node(2)));
    assert_eq!((now.isr, now.elr), (nodes(&[2]), nodes(&[3])));
    assert_eq!(now.unclean_epoch, None);
    // Once the ISR is large enough again, the others may lack records.
    cluster.alter(&[1, 2]);
    assert_eq!(cluster.isr_and_elr(), (nodes(&[1, 2]), vec![]));
}

#[test]
fn a_shrink_by_the_leader_fills_the_elr_and_a_lower_minimum_empties_it() {
    let mut cluster = Cluster::of_three();
    cluster.alter(&[1]);
    assert_eq!(cluster.isr_and_elr(), (nodes(&[1]), nodes(&[2, 3])));
    cluster.run(settings(&[("min.insync.replicas", "1")], &[]));
    assert_eq!(cluster.isr_and_elr(), (nodes(&[1]), vec![]));
}

#[test]
fn a_damaged_replica_leaves_the_elr() {
    let mut cluster = Cluster::of_three();
    cluster.alter(&[1]);
    let broker_epoch = cluster.epoch(2);
    cluster.run(Command::ReportReplicaDamaged {
        partition: P0,
        node: node(2),
        broker_epoch,
        description: String::new(),
        previous_end: None,
    });
    assert_eq!(cluster.isr_and_elr(), (nodes(&[1]), nodes(&[3])));
    // A damaged leader leaves both, and its successor comes from the ELR.
    let broker_epoch = cluster.epoch(1);
    cluster.run(Command::ReportReplicaDamaged {
        partition: P0,
        node: node(1),
        broker_epoch,
        description: String::new(),
        previous_end: None,
    });
    assert_eq!(cluster.isr_and_elr(), (nodes(&[3]), vec![]));
    assert_eq!(cluster.p0().leader, Some(node(3)));
    assert_eq!(cluster.p0().unclean_epoch, None);
}

#[test]
fn damage_to_a_follower_starts_a_new_leader_epoch() {
    let mut cluster = Cluster::of_three();
    let broker_epoch = cluster.epoch(2);
    // First as a member of the ISR, then outside of it.
    for _ in 0..2 {
        let epoch = cluster.p0().leader_epoch;
        cluster.run(Command::ReportReplicaDamaged {
            partition: P0,
            node: node(2),
            broker_epoch,
            description: String::new(),
            previous_end: None,
        });
        assert_eq!(cluster.isr_and_elr(), (nodes(&[1, 3]), vec![]));
        assert_eq!(cluster.p0().leader, Some(node(1)));
        // The followers subscribe again, and acks of the old subscriptions do not count.
        assert!(cluster.p0().leader_epoch > epoch);
    }
}

#[test]
fn the_last_known_leader_is_elected_uncleanly_if_isr_and_elr_are_empty() {
    let mut cluster = Cluster::of_three();
    cluster.fence(3);
    cluster.fence(2);
    cluster.restart(1);
    assert_eq!(cluster.p0().leader, Some(node(1)), "undamaged");
    assert_eq!(cluster.isr_and_elr(), (nodes(&[1]), nodes(&[2])));
    // The member of the ELR comes back damaged, and then the leader.
    cluster.run(Command::RegisterBroker({
        let mut again = register(2, 2, 2, 1);
        again.damaged = vec![DamagedReplica {
            partition: P0,
            previous_end: None,
            is_missing: false,
            description: String::new(),
        }];
        again
    }));
    let mut again = register(1, 3, 1, 1);
    again.damaged = vec![DamagedReplica {
        partition: P0,
        previous_end: Some(Offset::new(70)),
        is_missing: false,
        description: String::new(),
    }];
    cluster.run(Command::RegisterBroker(again));
    assert_eq!(cluster.isr_and_elr(), (vec![], vec![]));
    cluster.unfence(2);
    assert_eq!(cluster.p0().leader, None, "not the last known leader");
    cluster.unfence(1);
    let now = cluster.p0();
    assert_eq!((now.leader, &now.isr), (Some(node(1)), &nodes(&[1])));
    assert_eq!(now.unclean_epoch, Some(now.leader_epoch));
    // The end of the leader's damaged log is known. It becomes the end of the loss.
    let epoch = now.leader_epoch;
    assert_eq!(cluster.report_loss(1, epoch, 40, None), Outcome::Done);
    let loss = |from, to: Option<u64>| DataLoss {
        epoch,
        from: Offset::new(from),
        to: to.map(Offset::new),
    };
    assert_eq!(cluster.p0().losses, [loss(40, Some(70))]);
    assert_eq!(cluster.report_loss(2, epoch, 35, Some(66)), Outcome::Done);
    assert_eq!(cluster.p0().losses, [loss(35, Some(70))]);
    assert!(
        cluster
            .p0()
            .has_recorded_loss(epoch, Offset::new(36), Offset::new(70))
    );
    assert!(
        !cluster
            .p0()
            .has_recorded_loss(epoch, Offset::new(36), Offset::new(71))
    );
}

#[test]
fn a_loss_reaches_to_the_end_of_a_log_that_was_truncated_after_damage() {
    let mut cluster = Cluster::of_three();
    cluster.run(settings(&[("unclean.leader.election.enable", "true")], &[]));
    // Broker 3 truncates its log, since the others have its records. Then these lose them.
    let broker_epoch = cluster.epoch(3);
    cluster.run(Command::ReportReplicaDamaged {
        partition: P0,
        node: node(3),
        broker_epoch,
        description: String::new(),
        previous_end: Some(Offset::new(44)),
    });
    cluster.fence(2);
    cluster.fence(1);
    let epoch = cluster.p0().unclean_epoch.expect("an unclean election");
    assert_eq!(cluster.report_loss(3, epoch, 18, None), Outcome::Done);
    let loss = DataLoss {
        epoch,
        from: Offset::new(18),
        to: Some(Offset::new(44)),
    };
    assert_eq!(cluster.p0().losses, [loss]);
}

#[test]
fn the_last_known_leader_is_not_elected_with_another_directory() {
    let mut cluster = Cluster::of_three();
    for id in [2, 3, 1] {
        cluster.fence(id);
    }
    let with_another_disk = |id: u32| {
        let mut other = register(id, 1, 7 + id as u8, 1);
        other.incarnation.random = 77;
        Command::RegisterBroker(other)
    };
    cluster.run(with_another_disk(1));
    cluster.unfence(1);
    assert_eq!(cluster.isr_and_elr(), (vec![], nodes(&[3])));
    assert_eq!(cluster.p0().leader, None, "waits for the ELR");
    cluster.run(with_another_disk(3));
    cluster.unfence(3);
    assert_eq!(cluster.isr_and_elr(), (vec![], vec![]));
    assert_eq!(cluster.p0().leader, None);
}

#[test]
fn any_replica_is_elected_if_the_topic_allows_it_and_isr_and_elr_are_gone() {
    let allow = || settings(&[("unclean.leader.election.enable", "true")], &[]);
    let mut cluster = Cluster::of_three();
    cluster.run(allow());
    cluster.fence(3);
    cluster.fence(2);
    let before = cluster.p0();
    assert_eq!((before.leader, before.unclean_epoch), (Some(node(1)), None));
    cluster.unfence(3);
    cluster.fence(1);
    let now = cluster.p0();
    assert_eq!(now.leader, Some(node(3)));
    assert_eq!(now.unclean_epoch, Some(now.leader_epoch));
    assert_eq!((now.isr, now.elr), (nodes(&[3]), vec![]));

    // The topic allows it while the partition is offline.
    let mut cluster = Cluster::of_three();
    cluster.fence(3);
    cluster.fence(2);
    cluster.fence(1);
    cluster.unfence(3);
    assert_eq!(cluster.p0().leader, None);
    cluster.run(allow());
    assert_eq!(cluster.p0().leader, Some(node(3)));

    // A shutdown never causes an unclean election.
    let mut cluster = Cluster::of_three();
    cluster.run(allow());
    cluster.fence(3);
    cluster.fence(2);
    cluster.unfence(3);
    let epoch = cluster.epoch(1);
    cluster.run(Command::BeginControlledShutdown {
        node: node(1),
        epoch,
    });
    assert_eq!(cluster.p0().leader, None, "waits for broker 1");
    cluster.fence(1);
    assert_eq!(cluster.p0().leader, Some(node(3)), "broker 1 is gone");
}

#[test]
fn an_unclean_election_and_its_data_loss_are_reported() {
    let mut cluster = Cluster::of_three();
    cluster.run(settings(&[("unclean.leader.election.enable", "true")], &[]));
    cluster.fence(3);
    cluster.fence(2);
    cluster.unfence(3);
    let epoch = cluster.epoch(1);
    let events = cluster.events(Command::FenceBroker {
        node: node(1),
        epoch,
        cause: "c".into(),
    });
    let unclean = |event: &ClusterEvent| matches!(event.kind, EventKind::UncleanLeaderElected(..));
    assert!(events.iter().any(unclean), "{events:?}");
    let broker_epoch = cluster.epoch(3);
    let now = cluster.p0();
    let events = cluster.events(Command::ReportDataLoss(ReportDataLoss {
        partition: P0,
        node: node(3),
        broker_epoch,
        unclean_epoch: now.leader_epoch,
        from: Offset::new(3),
        to: Some(Offset::new(9)),
    }));
    let [lost] = &events[..] else {
        panic!("{events:?}")
    };
    assert_eq!(
        lost.to_string(),
        format!(
            "t-0: the unclean election at epoch {} lost records at offsets 3 to 8",
            now.leader_epoch
        )
    );
}

#[test]
fn only_data_loss_of_the_last_unclean_election_is_accepted() {
    let mut cluster = Cluster::of_three();
    let epoch = cluster.p0().leader_epoch;
    let refused = cluster.report_loss(2, epoch, 1, Some(2));
    assert_eq!(code(refused), Some(ErrorCode::InvalidUpdateVersion));
    cluster.run(settings(&[("unclean.leader.election.enable", "true")], &[]));
    cluster.fence(3);
    cluster.fence(2);
    cluster.unfence(3);
    cluster.fence(1);
    let unclean = cluster.p0().leader_epoch;
    let refused = cluster.report_loss(3, epoch, 1, Some(2));
    assert_eq!(code(refused), Some(ErrorCode::InvalidUpdateVersion));
    let refused = cluster.report_loss(3, unclean, 2, Some(2));
    assert_eq!(code(refused), Some(ErrorCode::InvalidRequest));
    assert_eq!(cluster.report_loss(3, unclean, 2, Some(4)), Outcome::Done);
}

#[test]
fn a_resigning_leader_is_replaced_from_the_elr_but_never_uncleanly() {
    let mut cluster = Cluster::of_three();
    cluster.run(settings(&[("unclean.leader.election.enable", "true")], &[]));
    let resign = |cluster: &mut Cluster, id| {
        let leader_epoch = cluster.p0().leader_epoch;
        cluster.run(Command::ResignLeadership {
            partition: P0,
            leader: node(id),
            leader_epoch,
        })
    };
    cluster.fence(3);
    cluster.alter(&[1]);
    assert_eq!(cluster.isr_and_elr(), (nodes(&[1]), nodes(&[2])));
    assert_eq!(resign(&mut cluster, 1), Outcome::Done);
    assert_eq!(cluster.p0().leader, Some(node(2)));
    assert_eq!(cluster.isr_and_elr(), (nodes(&[2]), nodes(&[1])));
    cluster.fence(1);
    cluster.unfence(3);
    let refused = resign(&mut cluster, 2);
    assert_eq!(code(refused), Some(ErrorCode::NotEnoughReplicas));
    assert_eq!(cluster.p0().leader, Some(node(2)));
}

/// Broker 1 has the only in-sync replica. The others are active, and the topic allows unclean
/// elections.
fn one_in_sync_and_two_active() -> Cluster {
    let mut cluster = Cluster::of_three();
    let set = [
        ("unclean.leader.election.enable", "true"),
        ("min.insync.replicas", "1"),
    ];
    cluster.run(settings(&set, &[]));
    cluster.alter(&[1]);
    assert_eq!(cluster.isr_and_elr(), (nodes(&[1]), vec![]));
    cluster
}

#[test]
fn a_partition_waits_for_a_member_that_restarts() {
    let mut cluster = one_in_sync_and_two_active();
    cluster.run(Command::RegisterBroker(register(1, 2, 1, 1)));
    assert_eq!(cluster.p0().leader, None);
    for id in [2, 3] {
        cluster.fence(id);
        cluster.unfence(id);
    }
    cluster.run(settings(&[("segment.ms", "5000")], &[]));
    assert_eq!(cluster.p0().leader, None, "waits for broker 1");
    cluster.unfence(1);
    let now = cluster.p0();
    assert_eq!((now.leader, now.unclean_epoch), (Some(node(1)), None));
}

#[test]
fn a_partition_does_not_wait_for_a_member_that_dies_while_it_starts() {
    let mut cluster = one_in_sync_and_two_active();
    cluster.run(Command::RegisterBroker(register(1, 2, 1, 1)));
    cluster.fence(1);
    let now = cluster.p0();
    assert_eq!(now.leader, Some(node(2)));
    assert_eq!(now.unclean_epoch, Some(now.leader_epoch));
    assert!(cluster.image.broker(node(1)).unwrap().is_gone());
}

#[test]
fn a_partition_waits_for_a_member_that_is_shutting_down() {
    let mut cluster = one_in_sync_and_two_active();
    let epoch = cluster.epoch(1);
    cluster.run(Command::BeginControlledShutdown {
        node: node(1),
        epoch,
    });
    cluster.fence(3);
    cluster.unfence(3);
    cluster.run(settings(&[("segment.ms", "5000")], &[]));
    assert_eq!(cluster.p0().leader, None);
    cluster.fence(1);
    assert_eq!(cluster.p0().leader, Some(node(2)), "broker 1 is gone");
}

#[test]
fn the_last_known_leader_is_not_elected_without_its_log() {
    let leader_after = |is_missing: bool| {
        let mut cluster = Cluster::of_three();
        for id in [2, 3] {
            cluster.fence(id);
        }
        cluster.run(settings(&[("min.insync.replicas", "1")], &[]));
        let mut again = register(1, 2, 1, 1);
        again.damaged = vec![DamagedReplica {
            partition: P0,
            previous_end: None,
            is_missing,
            description: String::new(),
        }];
        cluster.run(Command::RegisterBroker(again));
        cluster.unfence(1);
        cluster.p0().leader
    };
    assert_eq!(leader_after(false), Some(node(1)));
    assert_eq!(leader_after(true), None);
}

#[test]
fn the_last_known_leader_is_elected_once_isr_and_elr_are_empty() {
    let mut cluster = Cluster::of_three();
    cluster.fence(3);
    cluster.alter(&[1]);
    // The leader comes back damaged while the member of the ELR is fenced. Then that one is
    // damaged, too.
    cluster.fence(2);
    let mut again = register(1, 2, 1, 1);
    again.damaged = vec![DamagedReplica {
        partition: P0,
        previous_end: None,
        is_missing: false,
        description: String::new(),
    }];
    cluster.run(Command::RegisterBroker(again));
    cluster.unfence(1);
    assert_eq!(cluster.isr_and_elr(), (vec![], nodes(&[2])));
    let broker_epoch = cluster.epoch(2);
    cluster.run(Command::ReportReplicaDamaged {
        partition: P0,
        node: node(2),
        broker_epoch,
        description: String::new(),
        previous_end: None,
    });
    let now = cluster.p0();
    assert_eq!(now.leader, Some(node(1)));
    assert_eq!(now.unclean_epoch, Some(now.leader_epoch));
}

#[test]
fn brokers_with_full_disks_lead_only_if_nobody_else_can() {
    let mut cluster = Cluster::of_three();
    let report = |cluster: &mut Cluster, id, state| {
        let (node, epoch) = (node(id), cluster.epoch(id));
        let events = cluster.events(Command::ReportDisk {
            node,
            epoch,
            report: DiskReport::State(state),
            details: "5 MiB free".to_owned(),
        });
        events.len()
    };
    let leader = |cluster: &Cluster| cluster.p0().leader.unwrap().get();
    assert_eq!(leader(&cluster), 1);
    report(&mut cluster, 1, DiskState::Low);
    assert_eq!(leader(&cluster), 1);
    assert!(report(&mut cluster, 1, DiskState::Full) > 1);
    assert_eq!(leader(&cluster), 2);
    assert_eq!(
        report(&mut cluster, 1, DiskState::Full),
        0,
        "nothing is new"
    );
    // Two members without space are too many for `acks=all`.
    report(&mut cluster, 2, DiskState::Full);
    assert_eq!(leader(&cluster), 2);
    cluster.fence(2);
    assert_eq!(leader(&cluster), 3, "although broker 1 is preferred");
    let partitions = vec![P0];
    cluster.run(Command::ElectPreferredLeaders { partitions });
    assert_eq!(leader(&cluster), 3);
    cluster.fence(3);
    assert_eq!(leader(&cluster), 1);
    cluster.unfence(3);
    cluster.alter(&[1, 3]);
    report(&mut cluster, 1, DiskState::HasSpace);
    let history = cluster.image.broker_history(node(1));
    let last = history.last().unwrap();
    assert_eq!(last.kind, EventKind::DiskStateChanged(DiskState::HasSpace));
    assert_eq!(last.cause, "5 MiB free");
}
