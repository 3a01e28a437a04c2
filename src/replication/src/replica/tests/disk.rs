//! Replicas whose disk fails once or repeatedly, or returns damaged data (R13), or is full (R19).

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use quorate_log::{Damage, LogOptions, LogStart, PartitionLog, RecoveryContext};
use quorate_metadata::Command;
use quorate_record::{BatchBuilder, Compression};
use quorate_types::{Acks, LeaderEpoch, Offset};

use crate::test_cluster::{Cluster, ID, WALL, node, unrepairable};
use crate::{Event, ProduceError, Status};

#[test]
fn the_last_in_sync_replica_leads_again_after_its_disk_failed() {
    let mut cluster = Cluster::new();
    for id in [2, 3] {
        cluster.kill(id);
        cluster.fence(id);
    }
    assert_eq!(cluster.isr(), [1]);
    cluster.produce(1, 1, Acks::Leader, None);
    cluster.fail_flush(1);
    assert_eq!(cluster.partition().leader, None);
    cluster.pass(Duration::from_secs(1));
    // The controller does this regularly.
    let partitions = vec![ID];
    cluster.apply(Command::ElectPreferredLeaders { partitions });
    cluster.run();
    assert_eq!(cluster.leader(), 1);
    assert!(matches!(cluster.replica(1).status(), Status::Leader { .. }));
}

#[test]
fn a_damaged_replica_that_is_elected_hands_over_to_an_intact_one() {
    let mut cluster = Cluster::new();
    cluster.kill(3);
    cluster.fence(3);
    cluster.produce(1, 1, Acks::All, None);
    cluster.lose_proposals = true;
    cluster.fail_read(1);
    // The other replica is fenced before the report is applied. The damaged one stays as the last
    // ISR member.
    cluster.fence(2);
    cluster.lose_proposals = false;
    cluster.pass(Duration::from_secs(1));
    assert_eq!(cluster.isr(), [1]);
    assert_eq!(cluster.partition().leader, None);
    cluster.unfence(2);
    cluster.pass(Duration::from_secs(1));
    assert_eq!(cluster.leader(), 2);
    assert_eq!(cluster.isr(), [2]);
    assert_eq!(cluster.replica(1).status(), Status::Damaged);
}

#[test]
fn a_replica_joining_the_isr_is_not_truncated_before_the_quorum_has_its_report() {
    let mut cluster = Cluster::new();
    cluster.set_topic("durability", "page-cache");
    cluster.kill(3);
    cluster.fence(3);
    cluster.lose_proposals = true;
    cluster.start(3, 2);
    cluster.node_mut(3).flushes = false;
    cluster.run();
    // The leader has proposed the follower for the ISR, so its acks already count.
    cluster.produce(1, 7, Acks::All, None);
    cluster.pass(Duration::from_millis(200));
    assert_eq!(cluster.values(3), ["7"]);
    cluster.fail_flush(3);
    cluster.set_topic("max.message.bytes", "2000000");
    cluster.pass(Duration::from_millis(200));
    assert_eq!(cluster.isr(), [1, 2]);
    assert_eq!(cluster.replica(3).status(), Status::Idle);
    assert_eq!(cluster.values(3), ["7"], "the proposal may still count");
    cluster.lose_proposals = false;
    cluster.node_mut(3).flushes = true;
    cluster.pass(Duration::from_secs(2));
    assert_eq!(cluster.isr(), [1, 2, 3]);
    assert_eq!(cluster.values(3), ["7"], "from its leader");
}

#[test]
fn a_disk_that_fails_before_the_broker_has_registered_is_reported() {
    let mut cluster = Cluster::new();
    for id in [2, 3] {
        cluster.kill(id);
        cluster.fence(id);
    }
    assert_eq!((cluster.isr(), cluster.elr()), (vec![1], vec![3]));
    cluster.open(3, 2);
    cluster.fail_flush(3);
    cluster.register(3, 2);
    cluster.pass(Duration::from_secs(10));
    assert_eq!(cluster.isr(), [1, 3]);
}

#[test]
fn a_disk_that_fails_repeatedly_does_not_disturb_the_others() {
    let mut cluster = Cluster::new();
    let begun = cluster.leader_epoch();
    let mut failures = 0;
    for _ in 0..200 {
        cluster.pass(Duration::from_millis(50));
        if matches!(cluster.replica(2).status(), Status::Follower { .. }) {
            cluster.fail_flush(2);
            failures += 1;
        }
    }
    assert!((3..=5).contains(&failures), "{failures} in ten seconds");
    assert!(cluster.leader_epoch() <= begun + failures);
    cluster.pass(Duration::from_secs(30));
    assert_eq!(cluster.isr(), [1, 2, 3]);
}

#[test]
fn a_log_on_a_full_disk_is_truncated_when_there_is_space_again() {
    let mut cluster = Cluster::new();
    cluster.produce(1, 1, Acks::All, None);
    // The checkpoint that precedes a truncation cannot be written.
    let in_the_way = cluster.file(2, "checkpoint.tmp");
    std::fs::create_dir(&in_the_way).unwrap();
    cluster.fail_flush(2);
    cluster.pass(Duration::from_secs(3));
    assert_eq!(cluster.isr(), [1, 3]);
    assert_eq!(cluster.replica(2).status(), Status::Idle);
    std::fs::remove_dir(&in_the_way).unwrap();
    cluster.pass(Duration::from_secs(10));
    assert_eq!(cluster.isr(), [1, 2, 3]);
}

#[test]
fn a_follower_on_a_full_disk_starts_over_when_there_is_space_again() {
    let mut cluster = Cluster::new();
    cluster.produce(1, 0, Acks::All, None);
    cluster.kill(3);
    cluster.fence(3);
    for mark in 1..4 {
        cluster.produce(1, mark, Acks::All, None);
    }
    let epoch = cluster.partition().leader_epoch;
    let start = LogStart::at_batch(Offset::new(3));
    cluster.step(node(1), Event::DeleteBefore { epoch, start });
    cluster.pass(Duration::from_secs(1));

    // The checkpoint with the new log start cannot be written.
    cluster.open(3, 2);
    let in_the_way = cluster.file(3, "checkpoint.tmp");
    fs::create_dir(&in_the_way).unwrap();
    cluster.register(3, 2);
    cluster.pass(Duration::from_secs(3));
    assert!(!cluster.replica(3).log().is_usable());
    assert_eq!(cluster.isr(), [1, 2]);

    fs::remove_dir(&in_the_way).unwrap();
    cluster.pass(Duration::from_secs(10));
    assert_eq!(cluster.isr(), [1, 2, 3]);
    let log = cluster.replica(3).log();
    assert_eq!((log.start(), log.log_end()), (start, Offset::new(4)));
}

#[test]
fn a_follower_with_a_slow_disk_leaves_the_isr_for_some_time() {
    let mut cluster = Cluster::new();
    cluster.node_mut(3).flushes = false;
    cluster.produce(1, 0, Acks::All, None);
    cluster.pass(Duration::from_millis(900));
    assert_eq!(cluster.isr(), [1, 2, 3]);
    cluster.pass(Duration::from_millis(700));
    assert_eq!(cluster.isr(), [1, 2]);
    let request = cluster.produce(1, 1, Acks::All, None);
    assert_eq!(cluster.offset(request), 1);
    cluster.kill(3);
    cluster.start(3, 2);
    cluster.pass(Duration::from_secs(5));
    assert_eq!(cluster.isr(), [1, 2]);
    cluster.pass(Duration::from_secs(5));
    assert_eq!(cluster.isr(), [1, 2, 3]);
}

#[test]
fn a_follower_that_does_not_answer_leaves_the_isr_while_records_wait() {
    let mut cluster = Cluster::new();
    cluster.kill(3);
    cluster.pass(Duration::from_secs(5));
    assert_eq!(cluster.isr(), [1, 2, 3], "nothing waits for it");
    for life in 2_u64..5 {
        cluster.produce(1, life, Acks::Leader, None);
        cluster.pass(Duration::from_millis(1_600));
        assert_eq!(cluster.isr(), [1, 2]);
        cluster.start(3, life);
        cluster.pass(Duration::from_secs(2));
        // From the third time on, it has to wait.
        let is_back = cluster.isr() == [1, 2, 3];
        assert_eq!(is_back, life < 4, "{life}");
        cluster.kill(3);
    }
}

#[test]
fn a_silent_follower_whose_stream_stays_open_is_not_proposed_again() {
    let mut cluster = Cluster::new();
    let changes = |known: &Cluster| known.image.partition(&ID).unwrap().partition_epoch;
    cluster.produce(1, 0, Acks::All, None);
    let before = changes(&cluster);
    cluster.node_mut(3).paused = true;
    cluster.produce(1, 1, Acks::Leader, None);
    cluster.pass(Duration::from_millis(1_200));
    assert_eq!(cluster.replica(1).log().high_watermark(), Offset::new(2));
    assert_eq!(changes(&cluster), before.next());
}

#[test]
fn a_leader_that_stood_still_blames_nobody_for_a_second() {
    let mut cluster = Cluster::new();
    cluster.node_mut(3).paused = true;
    cluster.produce(1, 0, Acks::Leader, None);
    let before = cluster.image.partition(&ID).cloned();
    cluster.now += Duration::from_secs(60);
    cluster.streams.resumed_at = Some(cluster.now);
    cluster.pass(Duration::from_millis(900));
    assert_eq!(cluster.image.partition(&ID).cloned(), before);
    cluster.pass(Duration::from_millis(200));
    assert_eq!(cluster.isr(), [1, 2]);
}

#[test]
fn a_leader_resigns_after_a_second_if_only_the_controller_hears_its_followers() {
    for (cut_links, leader) in [(vec![node(2), node(3)], 2), (vec![node(2)], 1)] {
        let mut cluster = Cluster::new();
        cluster.streams.cut_links = cut_links;
        cluster.kill(2);
        cluster.kill(3);
        cluster.produce(1, 0, Acks::All, None);
        cluster.pass(Duration::from_millis(1_200));
        let registration = cluster.image.partition(&ID).unwrap();
        assert_eq!(registration.leader, Some(node(leader)));
    }
}

#[test]
fn a_leader_with_a_slow_disk_resigns_if_enough_others_remain() {
    let mut cluster = Cluster::new();
    cluster.node_mut(1).flushes = false;
    cluster.produce(1, 0, Acks::All, None);
    let begun = cluster.leader_epoch();
    cluster.pass(Duration::from_secs(3));
    assert_eq!((cluster.leader(), cluster.isr()), (2, vec![2, 3]));
    let request = cluster.produce(2, 1, Acks::All, None);
    assert_eq!(cluster.offset(request), 1);
    // The ISR would be too small without this one.
    cluster.node_mut(2).flushes = false;
    cluster.produce(2, 2, Acks::All, None);
    cluster.pass(Duration::from_secs(6));
    assert_eq!(cluster.leader_epoch(), begun + 1);
}

#[test]
fn a_follower_that_was_slow_is_back_at_once_when_it_is_needed() {
    let mut cluster = Cluster::new();
    cluster.node_mut(3).flushes = false;
    cluster.produce(1, 0, Acks::All, None);
    cluster.pass(Duration::from_millis(1_600));
    assert_eq!(cluster.isr(), [1, 2]);
    cluster.kill(3);
    cluster.start(3, 2);
    cluster.kill(2);
    cluster.fence(2);
    cluster.pass(Duration::from_secs(1));
    assert_eq!(cluster.isr(), [1, 3]);
}

/// The node whose full disk the produce error names.
fn full_disk(cluster: &Cluster, request: u64) -> u32 {
    match cluster.answers.get(&request) {
        Some(Err(ProduceError::DiskFull { node, free })) if *free > 0 => node.get(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_follower_leaves_the_isr_while_its_disk_is_full() {
    let mut cluster = Cluster::new();
    cluster.produce(1, 0, Acks::All, None);
    cluster.fill_disks(&[2]);
    for mark in 1..4 {
        let request = cluster.produce(1, mark, Acks::All, None);
        assert_eq!(cluster.offset(request), mark);
    }
    assert_eq!(cluster.isr(), [1, 3]);
    assert_eq!(cluster.values(2), ["0"]);
    cluster.pass(Duration::from_secs(5));
    assert!(matches!(
        cluster.replica(2).status(),
        Status::Follower { .. }
    ));
    cluster.fill_disks(&[]);
    cluster.pass(Duration::from_secs(1));
    assert_eq!(cluster.isr(), [1, 2, 3]);
    assert_eq!(cluster.values(2), ["0", "1", "2", "3"]);
}

#[test]
fn nothing_is_appended_if_too_many_followers_have_full_disks() {
    let mut cluster = Cluster::new();
    cluster.fill_disks(&[2, 3]);
    let first = cluster.produce(1, 0, Acks::All, None);
    assert!(!cluster.answers.contains_key(&first), "it was appended");
    for mark in 1..4 {
        let refused = cluster.produce(1, mark, Acks::All, None);
        assert_eq!(full_disk(&cluster, refused), 2);
    }
    // Both followers have left the ISR by now. The reported reason stays the same.
    cluster.pass(Duration::from_secs(15));
    assert_eq!(cluster.isr(), [1]);
    let refused = cluster.produce(1, 4, Acks::All, None);
    assert_eq!(full_disk(&cluster, refused), 2);
    cluster.fill_disks(&[]);
    cluster.pass(Duration::from_secs(1));
    assert_eq!(cluster.isr(), [1, 2, 3]);
    let request = cluster.produce(1, 5, Acks::All, None);
    assert_eq!(cluster.offset(request), 1);
    assert_eq!(cluster.values(2), ["0", "5"]);
}

#[test]
fn a_leader_with_a_full_disk_hands_over() {
    let mut cluster = Cluster::new();
    cluster.fill_disks(&[1]);
    let refused = cluster.produce(1, 0, Acks::All, None);
    assert_eq!(full_disk(&cluster, refused), 1);
    let leader = cluster.leader();
    assert_ne!(leader, 1);
    let request = cluster.produce(leader, 1, Acks::All, None);
    assert_eq!(cluster.offset(request), 0);
    assert_eq!(cluster.isr(), [2, 3]);
    cluster.fill_disks(&[]);
    cluster.pass(Duration::from_secs(1));
    assert_eq!(cluster.isr(), [1, 2, 3]);
}

#[test]
fn full_disks_everywhere_cost_few_leader_epochs_and_recover() {
    let mut cluster = Cluster::new();
    let begun = cluster.leader_epoch();
    cluster.fill_disks(&[1, 2, 3]);
    for mark in 0..60 {
        let leader = cluster.leader();
        let refused = cluster.produce(leader, mark, Acks::All, None);
        full_disk(&cluster, refused);
        cluster.pass(Duration::from_secs(1));
    }
    assert!(cluster.leader_epoch() <= begun + 2);
    assert_eq!(cluster.isr(), [1, 2, 3]);
    cluster.fill_disks(&[]);
    cluster.pass(Duration::from_secs(1));
    let request = cluster.produce(cluster.leader(), 60, Acks::All, None);
    assert_eq!(cluster.offset(request), 0);
}

#[test]
fn a_leader_with_a_failed_disk_hands_over_and_returns() {
    let mut cluster = Cluster::new();
    cluster.produce(1, 0, Acks::All, None);
    cluster.node_mut(1).flushes = false;
    let request = cluster.produce(1, 1, Acks::Leader, None);
    assert_eq!(cluster.offset(request), 1);
    cluster.node_mut(1).flushes = true;
    cluster.fail_flush(1);
    assert_ne!(cluster.leader(), 1);
    cluster.pass(Duration::from_secs(2));
    assert_eq!(cluster.isr(), [1, 2, 3]);
    let leader = cluster.leader();
    assert_eq!(cluster.values(1), cluster.values(leader));
    assert_eq!(cluster.values(1)[0], "0");
}

/// Flips a bit in the log of a node.
fn damage(cluster: &Cluster, id: u32) {
    let path = cluster.path(id).join("p/00000000000000000000.log");
    let mut bytes = fs::read(&path).unwrap();
    bytes[66] ^= 1;
    fs::write(path, bytes).unwrap();
}

fn found_in_first_segment() -> Event {
    Event::Unreadable(Damage {
        segment: Some(Offset::ZERO),
        why: "p/0.log: CRC".to_owned(),
    })
}

#[test]
fn a_leader_repairs_a_damaged_segment_and_keeps_its_role() {
    let mut cluster = Cluster::new();
    let epoch = cluster.leader_epoch();
    for mark in 0..3 {
        cluster.produce(1, mark, Acks::All, None);
    }
    cluster.run();
    damage(&cluster, 1);
    cluster.step(node(1), found_in_first_segment());
    assert!(cluster.replica(1).is_repairing());
    cluster.run();
    assert!(!cluster.replica(1).is_repairing());
    assert_eq!(cluster.leader_epoch(), epoch);
    let log = cluster.replica(1).log();
    assert_eq!(log.active_segment(), (Offset::new(3), false));
    let read = log.reader().read(Offset::ZERO, log.log_end(), 1 << 20);
    assert_eq!(read.unwrap().to, log.log_end());
    assert_eq!(cluster.values(1), cluster.values(2));
}

#[test]
fn a_leader_whose_damage_no_other_replica_can_repair_hands_over() {
    let mut cluster = Cluster::new();
    cluster.produce(1, 0, Acks::All, None);
    cluster.run();
    damage(&cluster, 1);
    cluster.kill(2);
    cluster.kill(3);
    cluster.step(node(1), found_in_first_segment());
    cluster.run();
    assert_ne!(cluster.partition().leader, Some(node(1)));
    cluster.start(2, 2);
    cluster.start(3, 2);
    cluster.pass(Duration::from_secs(3));
    // Without a restart.
    assert_eq!(cluster.isr(), [1, 2, 3]);
    assert_eq!(cluster.values(1), cluster.values(2));
}

#[test]
fn a_segment_that_stays_unreadable_although_it_looks_intact_is_not_repaired_for_ever() {
    let mut cluster = Cluster::new();
    cluster.produce(1, 0, Acks::All, None);
    cluster.run();
    for leader in [1, 1, 1, 2] {
        for _ in 0..5 {
            cluster.step(node(1), found_in_first_segment());
            cluster.run();
        }
        assert_eq!(cluster.leader(), leader);
        cluster.pass(Duration::from_secs(10));
    }
    cluster.pass(Duration::from_secs(3));
    assert_eq!(cluster.isr(), [1, 2, 3]);
}

#[test]
fn records_that_are_not_committed_are_not_repaired_for_ever() {
    let mut cluster = Cluster::new();
    cluster.node_mut(2).paused = true;
    cluster.node_mut(3).paused = true;
    cluster.produce(1, 0, Acks::Leader, None);
    cluster.run();
    cluster.step(node(1), found_in_first_segment());
    cluster.pass(Duration::from_secs(5));
    assert!(cluster.replica(1).is_repairing());
    cluster.pass(Duration::from_secs(6));
    assert!(!cluster.replica(1).is_repairing());
    assert_ne!(cluster.partition().leader, Some(node(1)));
}

#[test]
fn the_result_of_repairing_an_earlier_log_is_ignored() {
    let mut cluster = Cluster::new();
    cluster.node_mut(2).paused = true;
    cluster.node_mut(3).paused = true;
    cluster.produce(1, 0, Acks::Leader, None);
    cluster.step(node(1), found_in_first_segment());

    let log = cluster.replica(2).log().instance();
    let result = Err(quorate_log::RepairError::Stopped);
    cluster.step(node(1), Event::Repaired { log, result });
    assert!(cluster.replica(1).is_repairing());
}

#[test]
fn a_leader_that_cannot_read_a_batch_hands_over_and_the_next_start_reports_it() {
    let mut cluster = Cluster::new();
    cluster.produce(1, 0, Acks::All, None);
    cluster.run();
    cluster.fail_read(1);
    assert_ne!(cluster.leader(), 1);
    assert_eq!(cluster.isr(), [2, 3]);
    assert_eq!(cluster.replica(1).status(), Status::Damaged);
    let leader = cluster.leader();
    cluster.produce(leader, 1, Acks::All, None);
    cluster.run();

    cluster.kill(1);
    let dir = Arc::clone(&cluster.dirs[&node(1)]);
    let cx = RecoveryContext {
        same_boot: true,
        was_clean: false,
    };
    let (log, report) = PartitionLog::open(dir, "p", LogOptions::default(), cx).unwrap();
    assert!(report.damaged.unwrap().contains("position 0"));
    // This holds until the cluster knows about the damage.
    log.clear_damage_mark().unwrap();
    drop(log);
    cluster.start(1, 2);
    cluster.pass(Duration::from_secs(2));
    assert_eq!(cluster.isr(), [1, 2, 3]);
    assert_eq!(cluster.values(1), cluster.values(leader));
}

#[test]
fn a_failed_flush_does_not_reactivate_a_damaged_replica() {
    let mut cluster = Cluster::new();
    cluster.produce(1, 0, Acks::All, None);
    cluster.run();
    cluster.node_mut(1).flushes = false;
    cluster.produce(1, 1, Acks::Leader, None);
    cluster.step(node(1), Event::Unreadable(unrepairable()));
    cluster.fail_flush(1);
    cluster.pass(Duration::from_secs(2));
    assert_eq!(cluster.replica(1).status(), Status::Damaged);
    assert_eq!(cluster.isr(), [2, 3]);
}

#[test]
fn the_only_in_sync_replica_continues_with_the_readable_records() {
    let mut cluster = Cluster::new();
    for id in [2, 3] {
        cluster.kill(id);
        cluster.fence(id);
    }
    assert_eq!(cluster.isr(), [1]);
    cluster.fail_read(1);
    assert_eq!(cluster.leader(), 1);
}

#[test]
fn only_followers_without_consumers_or_compaction_drop_records_from_the_page_cache() {
    // Each case has the seconds that have passed since a consumer read from the followers.
    for (policy, unread_seconds, followers_evict) in [
        ("delete", None, true),
        ("compact", None, false),
        ("delete", Some(0), false),
        ("delete", Some(60), true),
    ] {
        let mut cluster = Cluster::new();
        cluster.set_topic("cleanup.policy", policy);
        let leader = cluster.leader();
        if let Some(seconds) = unread_seconds {
            let read_at = cluster.now - Duration::from_secs(seconds);
            for id in 1..=3 {
                let replica = cluster.node_mut(id).replica.as_mut().unwrap();
                replica.note_consumer(read_at);
            }
        }

        // The pauses bring saves and checkpoints.
        for number in 1..=15 {
            if number % 5 == 0 {
                cluster.pass(Duration::from_secs(11));
            }
            let mut builder = BatchBuilder::new(Compression::None);
            builder.push(WALL, Some(b"k"), Some(&vec![0; 1_000_000]), &[]);
            let request = cluster.produce_batch(leader, builder.build(), Acks::All);
            cluster.offset(request);
        }
        for id in 1..=3 {
            let evicts = followers_evict && id != leader;
            assert_eq!(cluster.node_mut(id).has_evicted, evicts, "{policy}, {id}");
        }
    }
}

#[test]
fn a_replica_with_a_corrupt_leader_epoch_does_not_lead() {
    let mut cluster = Cluster::new();
    cluster.produce(1, 7, Acks::All, None);
    cluster.run();
    let replica = cluster.node_mut(2).replica.as_mut().unwrap();
    replica.log.begin_epoch(LeaderEpoch::new(1 << 20)).unwrap();

    cluster.kill(1);
    cluster.fence(1);
    cluster.pass(Duration::from_secs(2));

    assert_eq!(cluster.replica(2).status(), Status::Damaged);
    assert_eq!(cluster.leader(), 3);
    assert_eq!(cluster.values(3), ["7"]);
}
