//! Copies: who may elect them, their pace and their turns, and compacted logs (OPS-8 to OPS-10, OPS-14).

use std::sync::Arc;
use std::time::Duration;

use quorate_config::Throttle;
use quorate_metadata::{AddPartitions, Command, DiskReport, DiskState, ReplicaChange, Tenant};
use quorate_record::{BatchBuilder, Compression};
use quorate_types::{Acks, Lanes, Offset, PartitionId, Timestamp, TopicPartition};

use crate::cleanup::tests::compaction::{compacted, end, write};
use crate::hosting::tests::logs;
use crate::hosting::{Hosting, HostingAction, OpenFailure};
use crate::test_cluster::{Cluster, ID, node};
use crate::{Event, Timing};

const SECOND: Duration = Duration::from_secs(1);

fn move_to(cluster: &mut Cluster, id: TopicPartition, target: &[u32]) {
    let nodes = target.iter().copied().map(node).collect();
    let changes = vec![ReplicaChange::asked(id, Some(nodes))];
    cluster.apply(Command::AlterReplicas { changes });
}

fn limit(cluster: &mut Cluster, bytes: usize) {
    let set = [("move-bytes".to_owned(), bytes.to_string())].into();
    cluster.apply(Command::AlterCluster {
        set,
        unset: Vec::new(),
    });
}

/// The leader sends one batch at a time.
fn one_at_a_time() -> Timing {
    Timing {
        window_bytes: 1,
        push_bytes: 1,
        ..Timing::default()
    }
}

/// Node 3 gives up its replica, and a move gives it an empty one, which gets ten batches a second.
fn begin_copy(cluster: &mut Cluster) {
    limit(cluster, crate::test_cluster::batch(0, None).size() * 10);
    move_to(cluster, ID, &[1, 2]);
    cluster.kill(3);
    std::fs::remove_dir_all(cluster.file(3, "")).unwrap();
    cluster.start(3, 2);
    move_to(cluster, ID, &[1, 2, 3]);
    cluster.run();
}

fn copied(cluster: &Cluster) -> u64 {
    cluster.replica(3).log().log_end().get()
}

fn copying(records: u64) -> Cluster {
    let mut cluster = Cluster::with(one_at_a_time());
    for _ in 0..records {
        cluster.produce(1, 0, Acks::All, None);
    }
    begin_copy(&mut cluster);
    cluster
}

#[test]
fn a_copy_keeps_the_limit_and_waits_for_space_while_producers_go_on() {
    let mut cluster = copying(100);
    cluster.pass(SECOND * 3);
    assert!(
        (29..=33).contains(&copied(&cluster)),
        "{}",
        copied(&cluster)
    );
    let request = cluster.produce(1, 0, Acks::All, None);
    assert_eq!(cluster.offset(request), 100);
    let report = |cluster: &mut Cluster, state| {
        let epoch = cluster.image.broker(node(3)).unwrap().epoch;
        let (report, why) = (DiskReport::State(state), String::new());
        cluster.apply(Command::ReportDisk {
            node: node(3),
            epoch,
            report,
            details: why,
        });
        cluster.pass(SECOND);
    };
    let before = copied(&cluster);
    report(&mut cluster, DiskState::Low);
    assert_eq!(copied(&cluster), before);
    limit(&mut cluster, 1 << 30);
    report(&mut cluster, DiskState::HasSpace);
    assert_eq!(cluster.isr(), [1, 2, 3]);
}

/// Sets the rate of one of Kafka's throttles for a broker, in batches a second, or removes it.
fn set_rate(cluster: &mut Cluster, throttle: Throttle, broker: u32, batches: Option<usize>) {
    let key = throttle.key(Some(node(broker)));
    let batch_bytes = crate::test_cluster::batch(0, None).size();
    cluster.apply(match batches {
        Some(batches) => Command::AlterCluster {
            set: [(key, (batches * batch_bytes).to_string())].into(),
            unset: Vec::new(),
        },
        None => Command::AlterCluster {
            set: [].into(),
            unset: vec![key],
        },
    });
}

/// How many batches node 3 copies in the next five seconds.
fn copied_in_five_seconds(cluster: &mut Cluster) -> u64 {
    let before = copied(cluster);
    cluster.pass(SECOND * 5);
    copied(cluster) - before
}

#[test]
fn a_throttle_slows_a_listed_copy_and_leaves_move_bytes_in_force() {
    for (throttle, list, broker) in [
        (Throttle::Leader, "leader.replication.throttled.replicas", 1),
        (
            Throttle::Follower,
            "follower.replication.throttled.replicas",
            3,
        ),
    ] {
        let mut cluster = copying(250);
        let assert_pace = |cluster: &mut Cluster, expected: u64, what: &str| {
            let batches = copied_in_five_seconds(cluster);
            assert!(batches.abs_diff(expected) <= 3, "{list}, {what}: {batches}");
        };

        set_rate(&mut cluster, throttle, broker, Some(2));
        cluster.set_topic(list, "0:2");
        assert_pace(&mut cluster, 50, "another replica is listed");

        cluster.set_topic(list, &format!("0:{broker}"));
        assert_pace(&mut cluster, 10, "listed");
        let request = cluster.produce(1, 0, Acks::All, None);
        assert_eq!(cluster.offset(request), 250, "producers do not wait");

        set_rate(&mut cluster, throttle, broker, Some(1_000));
        assert_pace(&mut cluster, 50, "a rate above move-bytes");

        set_rate(&mut cluster, throttle, broker, Some(0));
        assert_pace(&mut cluster, 0, "a rate of 0");

        set_rate(&mut cluster, throttle, broker, None);
        assert_pace(&mut cluster, 50, "removed");
    }
}

/// Kafka's tool sets both throttles to the same rate. Their delays must not add up.
#[test]
fn both_throttles_together_keep_their_rate_even_if_the_copy_falls_behind() {
    let mut cluster = copying(20);
    cluster.set_topic("leader.replication.throttled.replicas", "*");
    cluster.set_topic("follower.replication.throttled.replicas", "*");
    set_rate(&mut cluster, Throttle::Leader, 1, Some(2));
    set_rate(&mut cluster, Throttle::Follower, 3, Some(2));

    for _ in 0..4 {
        for _ in 0..15 {
            cluster.produce(1, 0, Acks::All, None);
        }
        let batches = copied_in_five_seconds(&mut cluster);
        assert!(batches.abs_diff(10) <= 2, "{batches}");
    }
}

#[test]
fn a_copy_that_producers_outpace_gets_the_limit_on_top_of_their_writes() {
    let mut cluster = copying(40);
    for second in 0..17 {
        // After ten seconds it lacks about 50 batches, and gains ten a second from then on.
        assert!(second > 13 || cluster.isr() == [1, 2], "second {second}");
        for _ in 0..11 {
            cluster.produce(1, 0, Acks::All, None);
        }
        cluster.pass(SECOND);
    }
    assert_eq!(cluster.isr(), [1, 2, 3]);
}

#[test]
fn long_delays_of_acks_do_not_make_moderate_writes_exempt_from_the_limit() {
    let mut cluster = Cluster::with(Timing {
        window_bytes: crate::test_cluster::batch(0, None).size() as u64 * 40,
        ..one_at_a_time()
    });
    for _ in 0..500 {
        cluster.produce(1, 0, Acks::All, None);
    }
    begin_copy(&mut cluster);

    // The copy gets 40 batches every four seconds, and producers write 80% of that.
    for _ in 0..42 {
        cluster.pass(SECOND);
        for _ in 0..8 {
            cluster.produce(1, 0, Acks::All, None);
        }
    }
    assert_eq!(copied(&cluster), 440);
}

#[test]
fn a_write_neither_waits_for_the_delayed_ack_of_a_small_copy_nor_ends_the_delay() {
    let mut cluster = Cluster::new();
    for _ in 0..100 {
        cluster.produce(1, 0, Acks::All, None);
    }
    begin_copy(&mut cluster);
    assert_eq!((copied(&cluster), cluster.isr()), (100, vec![1, 2]));

    let request = cluster.produce(1, 0, Acks::All, None);
    assert_eq!(cluster.offset(request), 100);
    cluster.pass(SECOND * 9);
    assert_eq!(cluster.isr(), [1, 2]);
    cluster.pass(SECOND * 2);
    assert_eq!(cluster.isr(), [1, 2, 3]);
}

#[test]
fn a_copy_keeps_the_limit_while_it_falls_behind_in_offsets_but_not_in_bytes() {
    let mut cluster = copying(200);
    let mut builder = BatchBuilder::new(Compression::None);
    for _ in 0..20 {
        builder.push(Timestamp::from_millis(1), None, None, &[]);
    }
    let small_records = builder.build();

    for _ in 0..15 {
        cluster.produce_batch(1, small_records.clone(), Acks::All);
        cluster.pass(SECOND);
    }
    let batches = copied(&cluster);
    assert!((149..=153).contains(&batches), "{batches}");
}

#[test]
fn a_leader_that_reaches_only_a_copy_gives_way() {
    let mut cluster = copying(200);
    cluster.cut_off.insert(node(2));
    let epoch = cluster.leader_epoch();
    cluster.pass(SECOND * 12);
    assert_eq!((cluster.leader(), cluster.leader_epoch()), (2, epoch + 1));
}

#[test]
fn a_copy_of_a_compacted_log_survives_a_failover_and_need_not_compact() {
    let mut cluster = compacted(one_at_a_time());
    for key in 0..30 {
        write(
            &mut cluster,
            &key.to_string(),
            (key % 10 > 0).then_some("v"),
        );
    }
    cluster.pass(SECOND);
    let horizon = cluster.partition().tombstone_horizon;
    assert!(horizon >= Offset::new(29));
    begin_copy(&mut cluster);
    cluster.pass(SECOND);
    assert!(cluster.replica(3).log().compacted().source_clean_end >= horizon);
    write(&mut cluster, "1", None);
    write(&mut cluster, "2", Some("new"));
    end(&mut cluster, 1);
    cluster.pass(SECOND);
    assert_eq!(
        cluster.partition().tombstone_horizon,
        horizon,
        "it waits for the copy"
    );
    cluster.pass(SECOND * 2);
    assert_eq!(cluster.isr(), [2, 3]);
    let log = cluster.replica(3).log();
    assert_eq!(log.generation(), 0, "it has not started over");
    assert!(log.clean_end() >= horizon);
}

#[test]
fn a_follower_is_listed_as_a_copy_before_it_drops_its_records() {
    let mut cluster = compacted(one_at_a_time());
    write(&mut cluster, "key", Some("old"));
    end(&mut cluster, 3);
    for value in ["1", "2", "3"] {
        write(&mut cluster, "key", Some(value));
    }
    cluster.pass(SECOND);
    cluster.lose_proposals = true;
    cluster.start(3, 2);
    cluster.pass(SECOND);
    assert_eq!(cluster.values(3), ["old"]);
    (cluster.lose_proposals, cluster.kept_acks) = (false, Some(Vec::new()));
    cluster.pass(SECOND * 2);
    assert_eq!(cluster.partition().incomplete, [node(3)]);
    assert_eq!(cluster.replica(3).log().generation(), 1);
}

#[test]
fn a_copy_that_resets_its_log_after_its_election_reports_the_whole_loss() {
    let mut cluster = compacted(one_at_a_time());
    write(&mut cluster, "key", Some("old"));
    end(&mut cluster, 3);
    for value in ["1", "2", "3"] {
        write(&mut cluster, "key", Some(value));
    }
    cluster.pass(SECOND);
    cluster.start(3, 2);
    cluster.run();
    assert_eq!(cluster.partition().incomplete, [node(3)]);

    // Node 3 subscribes again, but handles the leader's `OutOfRange` only after the election.
    cluster.now += SECOND;
    cluster.step(node(3), Event::Tick);
    cluster.node_mut(3).paused = true;
    cluster.run();
    end(&mut cluster, 2);
    end(&mut cluster, 1);
    cluster.apply(Command::ElectUncleanLeader {
        partition: ID,
        node: node(3),
    });
    assert_eq!(cluster.isr(), [3]);
    assert_eq!(cluster.values(3), ["old"]);

    cluster.node_mut(3).paused = false;
    cluster.pass(SECOND);
    assert_eq!(cluster.losses(), [(cluster.leader_epoch(), 0, None)]);
    let request = cluster.produce(3, 0, Acks::All, None);
    assert_eq!(cluster.offset(request), 0);
}

#[test]
fn a_node_copies_one_partition_at_a_time_from_each_leader_and_deletes_what_leaves() {
    let mut cluster = Cluster::new();
    move_to(&mut cluster, ID, &[1]);
    cluster.apply(Command::AddPartitions(AddPartitions {
        topic_id: ID.topic_id,
        partitions: 4,
        seed: 0,
        assignment: [1, 1, 2].map(|id| vec![node(id)]).into(),
        tenant: Tenant::Privileged,
    }));
    let ids = [0, 1, 2, 3].map(|number| TopicPartition::new(ID.topic_id, PartitionId::new(number)));
    let mut hosting = Hosting::new(node(3), Lanes::ALL, SECOND);
    hosting.on_registered(
        cluster.image.broker(node(3)).unwrap().epoch,
        SECOND,
        &mut Vec::new(),
    );
    let mut look = |cluster: &Cluster, seconds| {
        let (mut out, now) = (Vec::new(), SECOND * seconds);
        hosting.on_image(Arc::new(cluster.image.clone()), now, &mut out);
        hosting.tick(now, &mut out);
        let (opened, deleted) = logs(out);
        hosting.on_opened(
            opened.iter().map(|id| (*id, Ok(()))).collect(),
            now,
            &mut Vec::new(),
        );
        (opened, deleted)
    };
    ids.iter().for_each(|id| move_to(&mut cluster, *id, &[3]));
    assert_eq!(look(&cluster, 1), (vec![ids[0], ids[3]], vec![]));
    move_to(&mut cluster, ID, &[1]);
    assert_eq!(look(&cluster, 2), (vec![ids[1]], vec![ID]));
    assert_eq!(look(&cluster, 601), (vec![], vec![]));
    assert_eq!(look(&cluster, 602), (vec![ids[2]], vec![]));
}

/// Without a log, the copy would tell every later election by report that it cannot lead (OPS-34).
#[test]
fn a_copy_without_a_leader_tries_again_to_create_its_log() {
    let mut cluster = Cluster::new();
    move_to(&mut cluster, ID, &[1]);
    cluster.kill(3);
    move_to(&mut cluster, ID, &[1, 3]);
    cluster.kill(1);
    cluster.fence(1);
    cluster.apply(Command::RecoverPartition { partition: ID });

    let (mut hosting, mut out) = (Hosting::new(node(3), Lanes::ALL, SECOND), Vec::new());
    let epoch = cluster.image.broker(node(3)).unwrap().epoch;
    hosting.on_registered(epoch, SECOND, &mut out);
    hosting.on_image(Arc::new(cluster.image.clone()), SECOND, &mut out);
    assert_eq!(logs(std::mem::take(&mut out)), (vec![ID], vec![]));

    let failure = OpenFailure {
        can_retry: true,
        reason: "the disk is full".to_owned(),
    };
    hosting.on_opened(vec![(ID, Err(failure))], SECOND, &mut out);
    let Some(HostingAction::Propose { command, .. }) = out.pop() else {
        panic!("the copy must report that it cannot lead");
    };
    cluster.apply(*command);
    assert!(!cluster.partition().awaits_report_of(node(3)));

    hosting.on_image(Arc::new(cluster.image.clone()), SECOND, &mut out);
    hosting.tick(SECOND * 2, &mut out);
    assert_eq!(logs(out), (vec![ID], vec![]));
}
