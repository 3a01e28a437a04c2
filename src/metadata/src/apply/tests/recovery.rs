//! Recoveries of the quorum, and elections by report (OPS-31 to OPS-34, OPS-45).

use quorate_auth::{Principal, Secret, SecurityChange, Tenant};
use quorate_types::{
    ClusterId, ErrorCode, LeaderEpoch, Offset, PartitionId, ProducerEpoch, ProducerId, RaftIndex,
    Timestamp, TopicPartition,
};

use crate::apply::tests::groups::{alter, commit, group, joins};
use crate::apply::tests::moves::nodes;
use crate::apply::tests::transactions::{init, name};
use crate::test_cluster::{Cluster, P0, TOPIC, code, node, register, settings};
use crate::{
    AddPartitions, Broker, BrokerMark, Command, EndTransaction, EventKind, InitTransactions,
    LogEnd, MetadataImage, Outcome, Recovery, RecoveryError, ReplicaChange, ReportLogEnd,
    ReportedLog, TransactionChange, TransactionResult, TransactionStatus, UnmarkedTransaction,
};

const OLD_ID: ClusterId = ClusterId::from_bytes([1; 16]);

/// A log that ends at `offset`, with a record of `last_epoch`.
pub(crate) fn log(last_epoch: Option<u32>, offset: u64) -> ReportedLog {
    ReportedLog {
        end: LogEnd {
            last_epoch: last_epoch.map(LeaderEpoch::new),
            offset: Offset::new(offset),
        },
        last_stable: Offset::new(offset / 2),
        transactions: Vec::new(),
    }
}

/// The report of a replica whose image is up to date.
pub(crate) fn report(
    image: &MetadataImage,
    partition: TopicPartition,
    id: u32,
    log: Option<ReportedLog>,
) -> Command {
    Command::ReportLogEnd(ReportLogEnd {
        partition,
        node: node(id),
        broker_epoch: image.broker(node(id)).unwrap().epoch,
        leader_epoch: image.partition(&partition).unwrap().leader_epoch,
        log,
    })
}

pub(crate) fn recovery(cluster_id: u8, lost: &[u32]) -> Recovery {
    Recovery {
        cluster_id: ClusterId::from_bytes([cluster_id; 16]),
        survivor: node(3),
        lost: nodes(lost).into_iter().collect(),
        seen_index: RaftIndex::ZERO,
        other_former_ids: Vec::new(),
        time: Timestamp::from_millis(9),
        key: Secret::new("new key"),
    }
}

fn cluster() -> Cluster {
    let mut cluster = Cluster::of_three();
    cluster.run(Command::BootstrapCluster {
        cluster_id: OLD_ID,
        level: 1,
    });
    cluster
}

impl Cluster {
    fn recover(&mut self, lost: &[u32]) {
        self.image = self.image.recover(&recovery(2, lost)).unwrap();
        self.index = self.image.applied().index.get();
        let snapshot = MetadataImage::decode(&self.image.encode()).unwrap();
        assert_eq!(snapshot, self.image);
    }

    pub(crate) fn rejoin(&mut self, id: u32, life: u64, disk: u8) {
        self.run(Command::RegisterBroker(register(id, life, disk, 1)));
        self.unfence(id);
    }

    fn rejoin_and_report(&mut self, id: u32, log: ReportedLog) {
        self.rejoin(id, 2, id as u8);
        assert_eq!(self.report(id, Some(log)), Outcome::Done);
    }

    fn report(&mut self, id: u32, log: Option<ReportedLog>) -> Outcome {
        self.run(report(&self.image, P0, id, log))
    }

    fn accept_loss(&mut self) -> Option<ErrorCode> {
        code(self.run(Command::RecoverPartition { partition: P0 }))
    }

    fn has_event(&self, kind: &EventKind) -> bool {
        let history = self.image.partition_history(&P0);
        history.iter().any(|event| event.kind == *kind)
    }
}

#[test]
fn a_recovery_starts_a_new_cluster_without_roles() {
    let mut cluster = cluster();
    let last_entry = cluster.image.applied();
    cluster.recover(&[1]);

    let image = &cluster.image;
    assert_eq!(image.cluster_id(), Some(recovery(2, &[]).cluster_id));
    assert_eq!(image.former_cluster(OLD_ID).unwrap().last_entry, last_entry);
    assert!(image.brokers().values().all(Broker::is_gone));
    assert_eq!(image.broker(node(1)).unwrap().mark, BrokerMark::Leaving);
    assert_eq!(image.broker(node(2)).unwrap().mark, BrokerMark::Unmarked);
    assert_eq!(image.coordinator(&group()).coordinator, None);

    let p0 = cluster.p0();
    assert_eq!((p0.leader, p0.isr.len()), (None, 0));
    let awaited = [1, 2, 3].map(|id| p0.awaits_report_of(node(id)));
    assert_eq!(awaited, [false, true, true]);
}

#[test]
fn a_bad_recovery_is_refused() {
    let image = cluster().image;
    let error = |recovery: Recovery| image.recover(&recovery).unwrap_err();

    let same_id = error(recovery(1, &[]));
    assert_eq!(same_id, RecoveryError::ClusterIdInUse(OLD_ID));
    let survivor = error(recovery(2, &[3]));
    assert_eq!(survivor, RecoveryError::SurvivorIsLost(node(3)));
    let unknown = error(recovery(2, &[7]));
    assert_eq!(unknown, RecoveryError::UnknownNode(node(7)));
    let too_often = error(Recovery {
        seen_index: RaftIndex::new(u64::MAX),
        ..recovery(2, &[])
    });
    assert_eq!(too_often, RecoveryError::NumbersExhausted);

    let empty = MetadataImage::new().recover(&recovery(2, &[]));
    assert_eq!(empty.unwrap_err(), RecoveryError::NoCluster);
}

#[test]
fn a_backup_jumps_past_an_earlier_recovery_from_an_older_image() {
    let mut cluster = cluster();
    let older = cluster.image.clone();
    for _ in 0..10 {
        cluster.run(Command::AdvanceUptime);
    }
    let backup = cluster.image.for_backup();

    let first = older.recover(&recovery(2, &[])).unwrap();
    let second = backup.recover(&Recovery {
        seen_index: first.applied().index,
        other_former_ids: vec![first.cluster_id().unwrap(), OLD_ID],
        ..recovery(3, &[])
    });
    let second = second.unwrap();

    assert_eq!(second.former_clusters().len(), 2);
    assert!(second.applied().index.get() >= first.applied().index.get() + (1 << 32));
    assert!(second.next_producer_id >= first.next_producer_id + (1 << 32));
    let epoch = |image: &MetadataImage| image.partition(&P0).unwrap().leader_epoch.get();
    assert!(epoch(&second) >= epoch(&first) + (1 << 20));
}

#[test]
fn only_a_backup_gets_a_new_key() {
    let mut cluster = cluster();
    let changes = vec![SecurityChange::InitKey(Secret::new("old key"))];
    cluster.run(Command::AlterSecurity { changes });
    let alice = Principal::new("alice").unwrap();
    let signature = |image: &MetadataImage| image.security().producer_owner(&alice);
    let recovered = |image: &MetadataImage| image.recover(&recovery(2, &[])).unwrap();

    let old = signature(&cluster.image);
    assert_eq!(signature(&recovered(&cluster.image)), old);

    let backup = cluster.image.for_backup();
    assert_eq!(signature(&backup), None);
    let new = signature(&recovered(&backup));
    assert!(new.is_some() && new != old);
}

#[test]
fn an_old_producer_id_gets_no_further_epoch() {
    let mut cluster = cluster();
    cluster.run(Command::AllocateProducerIds { count: 5 });
    let id = ProducerId::new(1);
    let bump = |epoch| Command::BumpProducerEpoch {
        id,
        epoch: ProducerEpoch::new(epoch),
    };
    cluster.run(bump(0));
    cluster.recover(&[]);

    let replacement = Outcome::ProducerEpoch {
        id: ProducerId::new(5 + (1 << 32)),
        epoch: ProducerEpoch::ZERO,
    };
    assert_eq!(cluster.run(bump(1)), replacement);
    assert_eq!(cluster.image.producer_epoch(id).get(), 1);
}

#[test]
fn a_group_keeps_its_offsets_and_loses_its_members() {
    let mut cluster = cluster();
    let commits = vec![commit(&cluster.image, None, P0, 7)];
    cluster.run(Command::CommitOffsets { commits });
    let changes = vec![alter(&cluster.image, vec![joins("a", &[P0])], &[])];
    cluster.run(Command::AlterGroups { changes });
    assert_eq!(cluster.image.group(&group()).unwrap().members.len(), 1);
    cluster.recover(&[]);

    let recovered = cluster.image.group(&group()).unwrap();
    assert!(recovered.members.is_empty() && recovered.empty_since.is_some());
    assert_eq!(
        cluster.image.offsets(&group())[&P0].offset,
        Offset::new(7).into()
    );
}

#[test]
fn a_recovery_fences_transactional_producers_and_commits_nothing() {
    let mut cluster = cluster();
    let committed = cluster.begin(init("a"));
    cluster.change(TransactionChange::End(EndTransaction {
        number: Some(4),
        ..EndTransaction::commit(committed)
    }));
    let open = committed.next();
    let later = open.next().next();
    cluster.recover(&[1, 2]);

    let transactions = cluster.image.transactions();
    let statuses = [committed, open, later].map(|key| transactions.status(key));
    let expected = [
        TransactionStatus::Committed,
        TransactionStatus::Aborted,
        TransactionStatus::Unknown,
    ];
    assert_eq!(statuses, expected);
    let successor = transactions.by_name(&name("a")).unwrap();
    assert_eq!(successor.last_committed_number, 4);
    assert!(successor.open.id.transactional_number() >= Some(1 << 30));

    let commit = cluster.change(TransactionChange::End(EndTransaction::commit(open)));
    let expired = TransactionResult::Refused(ErrorCode::InvalidProducerIdMapping);
    assert_eq!(commit, expired);
    let resumed = cluster.change(TransactionChange::Init(InitTransactions {
        previous_key: Some(open),
        ..init("a")
    }));
    assert_eq!(
        resumed,
        TransactionResult::Refused(ErrorCode::ProducerFenced)
    );

    let from = Offset::new(3);
    let to = Offset::new(8);
    let keys = [committed, open, later];
    let transactions = keys.map(|key| UnmarkedTransaction { key, from, to }).into();
    let log = ReportedLog {
        transactions,
        ..log(Some(0), 8)
    };
    cluster.rejoin_and_report(3, log);
    let is_named = keys.map(|key| cluster.has_event(&EventKind::TransactionAborted(key, from, to)));
    assert_eq!(is_named, [false, true, true]);
}

#[test]
fn the_most_recent_log_leads_once_all_survivors_have_reported() {
    let mut cluster = cluster();
    cluster.run(settings(&[("unclean.leader.election.enable", "true")], &[]));
    cluster.recover(&[1]);

    cluster.rejoin_and_report(2, log(Some(4), 100));
    cluster.rejoin(3, 2, 3);
    let by_hand = cluster.run(Command::ElectUncleanLeader {
        partition: P0,
        node: node(2),
    });
    assert_eq!(code(by_hand), Some(ErrorCode::EligibleLeadersNotAvailable));
    assert_eq!(cluster.p0().leader, None);

    cluster.report(3, Some(log(Some(5), 60)));
    let p0 = cluster.p0();
    assert_eq!((p0.leader, &p0.isr), (Some(node(3)), &nodes(&[3])));
    assert_eq!(p0.unclean_epoch, Some(p0.leader_epoch));
    assert!(cluster.has_event(&EventKind::RecordsInDoubt(p0.leader_epoch, Offset::new(30))));
}

#[test]
fn the_election_waits_for_the_winner_and_a_restart_voids_its_report() {
    let mut cluster = cluster();
    cluster.recover(&[1]);
    cluster.rejoin_and_report(2, log(Some(0), 100));
    cluster.fence(2);
    cluster.rejoin_and_report(3, log(Some(0), 60));
    assert_eq!(cluster.p0().leader, None);

    let delayed = report(&cluster.image, P0, 2, Some(log(Some(0), 100)));
    cluster.rejoin(2, 3, 2);
    assert_eq!(
        code(cluster.run(delayed)),
        Some(ErrorCode::StaleBrokerEpoch)
    );
    cluster.report(2, Some(log(Some(0), 10)));
    assert_eq!(cluster.p0().leader, Some(node(3)));
}

#[test]
fn an_empty_disk_leads_only_if_an_operator_accepts_the_loss() {
    let mut cluster = cluster();
    cluster.recover(&[1, 2]);
    cluster.rejoin(3, 2, 33);
    cluster.report(3, Some(log(None, 0)));
    assert_eq!(cluster.p0().leader, None);

    assert_eq!(cluster.accept_loss(), None);
    assert_eq!(cluster.p0().leader, Some(node(3)));
}

#[test]
fn an_operator_can_stop_waiting_for_a_node() {
    let mut cluster = cluster();
    cluster.recover(&[]);
    let nobody_runs = cluster.accept_loss();
    assert_eq!(nobody_runs, Some(ErrorCode::EligibleLeadersNotAvailable));

    cluster.rejoin_and_report(3, log(Some(0), 60));
    cluster.rejoin(2, 2, 2);
    assert_eq!(cluster.accept_loss(), None);
    assert_eq!(cluster.p0().election.unwrap().awaited, [node(2)]);

    cluster.report(2, None);
    assert_eq!(cluster.p0().leader, Some(node(3)));
    assert_eq!(cluster.accept_loss(), Some(ErrorCode::ElectionNotNeeded));
}

#[test]
fn a_complete_replica_that_returns_ends_a_requested_election() {
    let mut cluster = cluster();
    for id in [3, 2, 1] {
        cluster.fence(id);
    }
    cluster.unfence(3);
    assert_eq!(cluster.accept_loss(), None);

    cluster.unfence(1);
    let p0 = cluster.p0();
    assert_eq!((p0.leader, p0.unclean_epoch), (Some(node(1)), None));
    let late = cluster.report(3, Some(log(Some(0), 1)));
    assert_eq!(code(late), Some(ErrorCode::FencedLeaderEpoch));
}

#[test]
fn canceling_a_move_drops_no_replica_before_the_election() {
    let mut cluster = cluster();
    cluster.rejoin(4, 1, 4);
    let move_to = |target| Command::AlterReplicas {
        changes: vec![ReplicaChange::asked(P0, target)],
    };
    cluster.run(move_to(Some(nodes(&[4]))));
    cluster.recover(&[1, 2]);
    cluster.run(move_to(None));

    cluster.rejoin_and_report(3, log(Some(0), 10));
    cluster.rejoin_and_report(4, log(Some(2), 90));
    assert_eq!(cluster.p0().leader, Some(node(4)));
}

#[test]
fn a_partition_that_is_added_again_shares_nothing_with_the_lost_one() {
    let mut cluster = cluster();
    cluster.recover(&[]);
    cluster.rejoin(3, 2, 3);
    cluster.run(Command::AddPartitions(AddPartitions {
        topic_id: TOPIC,
        partitions: 4,
        seed: 0,
        assignment: Vec::new(),
        tenant: Tenant::Privileged,
    }));

    let image = &cluster.image;
    let added = TopicPartition::new(TOPIC, PartitionId::new(3));
    let registration = image.partition(&added).unwrap();
    assert!(registration.has_replica(node(1)));
    assert_eq!(registration.leader_epoch.get(), 1 << 20);

    let former = image.former_cluster(OLD_ID).unwrap();
    assert!(image.keeps_log(former, node(1), &P0));
    assert!(!image.keeps_log(former, node(4), &P0));
    assert!(!image.keeps_log(former, node(1), &added));
}
