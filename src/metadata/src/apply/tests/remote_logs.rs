//! Remote logs and deleted topics (TS-2, TS-6, TS-20, TS-24, TS-25).

use quorate_auth::Tenant;
use quorate_types::{
    ClusterId, ErrorCode, LeaderEpoch, Offset, RaftIndex, Timestamp, TopicId, TopicName,
    TopicPartition,
};

use crate::test_cluster::{Cluster, P0, TOPIC, code, node, settings};
use crate::{
    AlterRemoteLog, ClusterUptime, Command, DeletionId, Delta, MetadataImage, Outcome,
    RemoteChange, RemoteLog, RemoteTotals, RestoreTopic, StoreAccess, StoreChange,
};

const ENABLE: (&str, &str) = ("remote.storage.enable", "true");
const RESTORED: TopicId = TopicId::from_bytes([10; 16]);

pub(crate) fn report_access(id: u32, marker: Option<u64>) -> Command {
    let access = StoreAccess {
        location: "s3://bucket".to_owned(),
        marker,
        checked_at: RaftIndex::new(1_000_000),
        problem: marker.is_none().then(|| "access denied".to_owned()),
    };
    Command::AlterStore(StoreChange::ReportAccess {
        node: node(id),
        access: Some(access),
    })
}

/// A change by the partition's current leader.
pub(crate) fn change(
    image: &MetadataImage,
    partition: TopicPartition,
    change: RemoteChange,
) -> Command {
    let changes = vec![AlterRemoteLog {
        partition,
        leader_epoch: image.partition(&partition).unwrap().leader_epoch,
        run: image.remote_log(&partition).unwrap().current_run().id,
        change,
    }];
    Command::AlterRemoteLogs { changes }
}

/// Plans objects with these ends, and 100 bytes for each offset.
pub(crate) fn plan(next: u64, ends: &[u64]) -> RemoteChange {
    let totals = |end: &u64| RemoteTotals {
        end: Offset::new(*end),
        last_epoch: LeaderEpoch::ZERO,
        bytes: end * 100,
        max_timestamp: Timestamp::from_millis(*end as i64),
        retention_time: Timestamp::from_millis(*end as i64),
    };
    let objects = ends.iter().map(totals).collect();
    RemoteChange::Plan {
        next,
        start: Offset::ZERO,
        objects,
    }
}

pub(crate) fn done(next: u64, count: usize) -> RemoteChange {
    RemoteChange::ConfirmUpload {
        next,
        count,
        missing: None,
    }
}

pub(crate) fn restore(deletion: DeletionId, name: &str) -> Command {
    Command::RestoreTopic(RestoreTopic {
        deletion,
        name: TopicName::new(name).unwrap(),
        topic_id: RESTORED,
        seed: 0,
        tenant: Tenant::Privileged,
    })
}

fn message(outcome: Outcome) -> String {
    match outcome {
        Outcome::Refused(refusal) => refusal.message,
        other => panic!("not refused: {other:?}"),
    }
}

fn is_applied(cluster: &mut Cluster, command: Command) -> bool {
    cluster.run(command)
        == Outcome::ItemResults {
            refused: Vec::new(),
        }
}

fn try_change(cluster: &mut Cluster, remote_change: RemoteChange) -> bool {
    let command = change(&cluster.image, P0, remote_change);
    is_applied(cluster, command)
}

fn log(cluster: &Cluster) -> RemoteLog {
    RemoteLog::clone(cluster.image.remote_log(&P0).unwrap())
}

fn with_marker() -> Cluster {
    let mut cluster = Cluster::of_three();
    let cluster_id = ClusterId::from_bytes([7; 16]);
    cluster.run(Command::BootstrapCluster {
        cluster_id,
        level: 1,
    });
    cluster.run(Command::AlterStore(StoreChange::SetMarker { marker: 1 }));
    cluster
}

/// Partition 0 has stored objects up to offset 20, and has planned one up to 30.
pub(crate) fn with_objects() -> Cluster {
    let mut cluster = with_marker();
    for id in 1..=3 {
        cluster.run(report_access(id, Some(1)));
    }
    assert_eq!(cluster.run(settings(&[ENABLE], &[])), Outcome::Done);
    assert!(try_change(&mut cluster, plan(0, &[10, 20, 30])));
    assert!(try_change(&mut cluster, done(0, 2)));
    cluster
}

fn delete(cluster: &mut Cluster) -> DeletionId {
    cluster.run(Command::DeleteTopic { topic_id: TOPIC });
    cluster.image.store().deleted.get_max().unwrap().0
}

#[test]
fn remote_storage_needs_the_marker_on_all_active_nodes() {
    let mut cluster = with_marker();
    cluster.run(report_access(1, Some(1)));
    let refusal = message(cluster.run(settings(&[ENABLE], &[])));
    assert!(
        refusal.contains("nodes 2 and 3") && refusal.contains("--store"),
        "{refusal}"
    );

    cluster.run(report_access(2, None));
    cluster.fence(3);
    let refusal = message(cluster.run(settings(&[ENABLE], &[])));
    assert!(
        refusal.contains("node 2") && refusal.contains("access denied"),
        "{refusal}"
    );

    cluster.run(report_access(2, Some(1)));
    assert_eq!(cluster.run(settings(&[ENABLE], &[])), Outcome::Done);
    let new_marker = cluster.run(Command::AlterStore(StoreChange::SetMarker { marker: 2 }));
    assert_eq!(code(new_marker), Some(ErrorCode::InvalidRequest));
}

#[test]
fn changes_that_are_based_on_another_state_change_nothing() {
    let mut cluster = with_objects();
    let before = log(&cluster);
    let start = Offset::new(10);
    for stale in [
        plan(2, &[40]),
        done(0, 1),
        done(2, 2),
        RemoteChange::DropObjects {
            first: 3,
            dropped_bytes: 0,
        },
        RemoteChange::Expire {
            start,
            retention_ms: Some(1),
            retention_bytes: None,
        },
    ] {
        assert!(!try_change(&mut cluster, stale.clone()), "{stale:?}");
    }

    let of_replaced_leader = change(&cluster.image, P0, done(2, 1));
    cluster.fence(cluster.p0().leader.unwrap().get());
    assert!(!is_applied(&mut cluster, of_replaced_leader));
    assert_eq!(log(&cluster), before);

    // The next leader finishes the plan.
    assert!(try_change(&mut cluster, done(2, 1)));
    assert!(!try_change(&mut cluster, plan(3, &[30])));
}

#[test]
fn a_change_reaches_the_replicas_without_a_new_partition_epoch() {
    let mut cluster = with_objects();
    let before = cluster.image.clone();
    assert!(try_change(&mut cluster, done(2, 1)));

    assert_eq!(Delta::between(&before, &cluster.image).partitions, [P0]);
    assert_eq!(before.partition(&P0), cluster.image.partition(&P0));
}

#[test]
fn an_unclean_election_drops_the_plan_and_its_names() {
    let mut cluster = with_objects();
    let before = log(&cluster);
    cluster.run(settings(&[("unclean.leader.election.enable", "true")], &[]));
    let [first, second, third] = cluster.p0().isr[..] else {
        panic!("three replicas are in sync");
    };
    for node in [third, second, first] {
        cluster.fence(node.get());
    }
    cluster.unfence(third.get());
    assert!(cluster.p0().unclean_epoch.is_some());

    let after = log(&cluster);
    assert_eq!((after.stored, after.planned.len()), (before.stored, 0));
    assert_eq!(after.path(P0.partition, 1), before.path(P0.partition, 1));
    assert_ne!(after.path(P0.partition, 2), before.path(P0.partition, 2));
}

#[test]
fn switching_off_needs_consent_and_cannot_be_undone() {
    let mut cluster = with_objects();
    let before = log(&cluster);
    let refusal = message(cluster.run(settings(&[], &[ENABLE.0])));
    assert!(
        refusal.contains("remote.log.delete.on.disable"),
        "{refusal}"
    );

    cluster.run(settings(
        &[("remote.log.delete.on.disable", "true")],
        &[ENABLE.0],
    ));
    assert_eq!(cluster.image.remote_log(&P0), None);
    let deletion = cluster.image.store().deleted.get_max().unwrap().0;
    assert!(code(cluster.run(restore(deletion, "again"))).is_some());

    cluster.run(settings(&[ENABLE], &[]));
    assert_ne!(
        log(&cluster).current_run().folder,
        before.current_run().folder
    );
}

#[test]
fn a_restored_topic_continues_the_stored_objects_with_a_higher_epoch() {
    let mut cluster = with_objects();
    cluster.fence(cluster.p0().leader.unwrap().get());
    let old_epoch = cluster.p0().leader_epoch;
    let old = log(&cluster);
    let deletion = delete(&mut cluster);
    assert_eq!(
        MetadataImage::decode(&cluster.image.encode()).unwrap(),
        cluster.image
    );
    assert!(
        code(
            cluster.run(Command::AlterStore(StoreChange::RemoveDeletedTopic {
                deletion
            }))
        )
        .is_some()
    );

    assert_eq!(
        cluster.run(restore(deletion, "again")),
        Outcome::Created { topic_id: RESTORED }
    );
    let id = TopicPartition::new(RESTORED, P0.partition);
    let new = cluster.image.remote_log(&id).unwrap();
    assert_eq!((new.stored, new.planned.len()), (old.stored, 0));
    assert_eq!(new.path(id.partition, 1), old.path(id.partition, 1));
    assert!(new.path(id.partition, 2).contains("/again."));
    assert!(cluster.image.partition(&id).unwrap().leader_epoch > old_epoch);
    assert!(cluster.image.store().deleted.is_empty());
}

#[test]
fn a_deleted_topic_stays_restorable_for_the_grace_and_charged_until_it_is_forgotten() {
    let mut cluster = with_objects();
    let deletion = delete(&mut cluster);
    let is_restorable = |cluster: &Cluster| {
        cluster.image.store().deleted[&deletion]
            .remains
            .is_restorable
    };

    let steps = cluster.image.settings().store_grace.as_secs() / ClusterUptime::STEP.as_secs();
    for _ in 0..steps {
        cluster.run(Command::AdvanceUptime);
    }
    assert!(is_restorable(&cluster));
    cluster.run(Command::AdvanceUptime);
    assert!(!is_restorable(&cluster));

    assert!(cluster.image.topic_accounts.bytes.total() > 0);
    cluster.run(Command::AlterStore(StoreChange::RemoveDeletedTopic {
        deletion,
    }));
    assert_eq!(cluster.image.topic_accounts.bytes.total(), 0);
    assert!(!cluster.image.store().is_in_use());
}

/// The report of a node that has found this marker at this location, and now cannot reach the store.
fn report_outage(id: u32, location: &str, marker: Option<u64>) -> Command {
    let access = Some(StoreAccess {
        location: location.to_owned(),
        marker,
        checked_at: RaftIndex::new(1_000_000),
        problem: Some("connection refused".to_owned()),
    });
    let node = node(id);
    Command::AlterStore(StoreChange::ReportAccess { node, access })
}

#[test]
fn a_new_node_with_the_same_location_is_excused_only_during_an_outage() {
    let mut cluster = with_marker();
    cluster.run(report_outage(1, "s3://bucket", Some(1)));
    cluster.run(report_access(2, Some(1)));
    cluster.run(report_outage(3, "s3://bucket", None));
    assert!(cluster.image.check_store().is_err());

    cluster.run(report_outage(2, "s3://bucket", Some(1)));
    assert_eq!(cluster.image.check_store(), Ok(()));

    cluster.run(report_outage(3, "s3://other", None));
    assert!(cluster.image.check_store().is_err());
}

#[test]
fn a_node_without_access_leads_only_if_no_other_has_access() {
    let mut cluster = with_objects();
    let replicas: Vec<_> = cluster.image.partition(&P0).unwrap().nodes().collect();
    let leader = |cluster: &Cluster| cluster.image.partition(&P0).unwrap().leader;
    cluster.run(report_outage(replicas[1].get(), "s3://bucket", Some(1)));

    cluster.fence(replicas[0].get());
    assert_eq!(leader(&cluster), Some(replicas[2]));
    assert!(cluster.image.lacks_store_for(&P0, replicas[1]));

    cluster.run(report_outage(replicas[2].get(), "s3://bucket", Some(1)));
    assert!(!cluster.image.lacks_store_for(&P0, replicas[1]));
}

#[test]
fn a_noted_wait_lasts_until_its_records_are_stored_or_deleted() {
    let mut cluster = with_objects();
    let since = Timestamp::from_millis(5);
    let delete_before = |offset| RemoteChange::DeleteRecords {
        start: Offset::new(offset),
    };

    for (remote_change, expected) in [
        (RemoteChange::ReportWaiting { next: 2, since }, Some(since)),
        (done(2, 1), None),
        (RemoteChange::ReportWaiting { next: 2, since }, None),
        (RemoteChange::ReportWaiting { next: 3, since }, Some(since)),
        (delete_before(30), Some(since)),
        (delete_before(31), None),
    ] {
        try_change(&mut cluster, remote_change.clone());
        assert_eq!(log(&cluster).waiting_since, expected, "{remote_change:?}");
    }
}
