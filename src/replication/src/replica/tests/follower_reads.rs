//! What a follower gives to consumers, and when a leader may send them to it (OPS-44).

use std::time::Duration;

use quorate_log::LogStart;
use quorate_metadata::{Command, ReplicaChange};
use quorate_types::{Acks, LeaderEpoch, Offset};

use crate::cleanup::tests::compaction::end;
use crate::test_cluster::{Cluster, ID, node};
use crate::{Event, FetchError, FetchPosition};

const MOMENT: Duration = Duration::from_millis(100);
const REFUSED: Result<u64, FetchError> = Err(FetchError::NotLeader);

/// The position of a Kafka consumer.
fn at(offset: u64) -> FetchPosition {
    FetchPosition {
        offset: Offset::new(offset),
        skip_data_loss_check: true,
        ..FetchPosition::default()
    }
}

/// The offset up to which a node serves the position as a follower.
fn read(cluster: &Cluster, id: u32, position: FetchPosition) -> Result<u64, FetchError> {
    let history = || &cluster.nodes[&node(id)].history;
    let view = cluster.replica(id).read_view();
    view.next_follower_read(&position, history).map(Offset::get)
}

fn may_redirect(cluster: &Cluster, id: u32, position: FetchPosition) -> bool {
    let history = || &cluster.nodes[&node(id)].history;
    let view = cluster.replica(id).read_view();
    view.may_redirect(&position, history)
}

/// Node 1 leads, and all replicas know that three records are committed.
fn with_three_records() -> Cluster {
    let mut cluster = Cluster::in_racks();
    for mark in 0..3 {
        cluster.produce(1, mark, Acks::All, None);
    }
    cluster.pass(MOMENT);
    cluster
}

#[test]
fn a_reader_whose_last_epoch_is_older_than_the_whole_log_stays_at_the_leader() {
    let mut cluster = Cluster::new();
    cluster.kill(1);
    cluster.fence(1);
    cluster.pass(MOMENT);
    assert_eq!(cluster.leader(), 2);
    for mark in 0..3 {
        cluster.produce(2, mark, Acks::All, None);
    }
    cluster.pass(MOMENT);

    let after_epoch = |epoch| FetchPosition {
        last_fetched_epoch: Some(LeaderEpoch::new(epoch)),
        ..at(2)
    };
    assert_eq!(read(&cluster, 3, after_epoch(1)), Ok(3));
    assert_eq!(read(&cluster, 3, after_epoch(0)), REFUSED);
    assert!(may_redirect(&cluster, 2, after_epoch(1)));
    assert!(!may_redirect(&cluster, 2, after_epoch(0)));
}

#[test]
fn a_follower_serves_only_committed_records_and_leaves_all_errors_to_the_leader() {
    let mut cluster = with_three_records();
    let epoch = cluster.partition().leader_epoch;
    let start = LogStart::at_batch(Offset::new(1));
    cluster.step(node(1), Event::DeleteBefore { epoch, start });
    cluster.pass(MOMENT);
    cluster.node_mut(3).paused = true;
    cluster.produce(1, 3, Acks::All, None);
    cluster.pass(MOMENT);
    assert_eq!(cluster.replica(2).log().log_end(), Offset::new(4));

    let reads = [0, 1, 3, 4, 5].map(|offset| read(&cluster, 2, at(offset)));
    assert_eq!(reads, [REFUSED, Ok(3), Ok(3), Ok(3), REFUSED]);
    let redirects = [0, 1, 3, 4, 5].map(|offset| may_redirect(&cluster, 1, at(offset)));
    assert_eq!(redirects, [false, true, true, false, false]);
    assert!(!may_redirect(&cluster, 2, at(1)), "it does not lead");

    let in_epoch = |epoch| FetchPosition {
        current_epoch: Some(epoch),
        ..at(1)
    };
    let next_epoch = LeaderEpoch::new(epoch.get() + 1);
    assert_eq!(read(&cluster, 2, in_epoch(epoch)), Ok(3));
    assert_eq!(read(&cluster, 2, in_epoch(next_epoch)), REFUSED);
    assert!(!may_redirect(&cluster, 1, in_epoch(next_epoch)));

    let storage_error = || FetchError::Storage("CRC".to_owned());
    let errors = [1, 2].map(|id| cluster.replica(id).read_view().read_error(storage_error()));
    assert_eq!(errors, [storage_error(), FetchError::NotLeader]);
}

#[test]
fn a_follower_learns_of_the_last_commit_within_10_ms_although_no_record_follows() {
    let mut cluster = with_three_records();
    cluster.produce(1, 3, Acks::All, None);
    assert_eq!(read(&cluster, 2, at(0)), Ok(3));

    let deadline = cluster.replica(1).next_deadline().unwrap();
    assert!(deadline <= cluster.now + Duration::from_millis(10));
    cluster.now = deadline;
    cluster.step(node(1), Event::Tick);
    cluster.run();
    assert_eq!(read(&cluster, 2, at(0)), Ok(4));
}

#[test]
fn without_racks_the_high_watermark_waits_for_the_next_batch_unless_the_isr_is_at_its_minimum() {
    let mut cluster = Cluster::new();
    let high_watermark = |cluster: &Cluster| cluster.replica(2).log().high_watermark().get();
    let tick_after = |cluster: &mut Cluster, millis| {
        cluster.now += Duration::from_millis(millis);
        cluster.step(node(1), Event::Tick);
        cluster.run();
    };
    cluster.produce(1, 0, Acks::All, None);
    tick_after(&mut cluster, 100);
    assert_eq!(high_watermark(&cluster), 0);
    cluster.produce(1, 1, Acks::All, None);
    assert_eq!(high_watermark(&cluster), 1);
    tick_after(&mut cluster, 500);
    assert_eq!(high_watermark(&cluster), 2);

    cluster.node_mut(3).flushes = false;
    cluster.produce(1, 2, Acks::All, None);
    cluster.pass(Duration::from_millis(1_500));
    assert_eq!(cluster.isr(), [1, 2]);
    cluster.produce(1, 3, Acks::All, None);
    tick_after(&mut cluster, 10);
    assert_eq!(high_watermark(&cluster), 4);
}

#[test]
fn a_follower_serves_nothing_while_it_is_out_of_the_isr() {
    let mut cluster = with_three_records();
    cluster.node_mut(3).flushes = false;
    cluster.produce(1, 3, Acks::All, None);
    cluster.pass(Duration::from_millis(1_500));

    assert_eq!(cluster.isr(), [1, 2]);
    assert_eq!(read(&cluster, 3, at(0)), REFUSED);
    assert_eq!(read(&cluster, 2, at(0)), Ok(4));
}

#[test]
fn a_follower_with_an_old_image_stops_serving_when_its_leader_is_silent() {
    let mut cluster = with_three_records();
    cluster.node_mut(3).has_old_image = true;
    cluster.cut_off.insert(node(3));
    cluster.pass(Duration::from_millis(1_500));
    assert_eq!(read(&cluster, 3, at(0)), Ok(3));
    cluster.pass(MOMENT);
    assert_eq!(read(&cluster, 3, at(0)), REFUSED);

    cluster.cut_off.clear();
    cluster.pass(MOMENT);
    assert_eq!(read(&cluster, 3, at(0)), Ok(3));
}

#[test]
fn a_follower_serves_again_once_the_next_leader_has_accepted_it() {
    let mut cluster = with_three_records();
    let old_epoch = cluster.partition().leader_epoch;
    cluster.kill(1);
    cluster.run();
    assert_eq!(read(&cluster, 3, at(0)), REFUSED);

    cluster.fence(1);
    assert_eq!(cluster.leader(), 2);
    cluster.produce(2, 3, Acks::All, None);
    cluster.pass(MOMENT);
    let new_epoch = cluster.partition().leader_epoch;
    let after = |epoch, offset| FetchPosition {
        last_fetched_epoch: Some(epoch),
        ..at(offset)
    };
    assert_eq!(read(&cluster, 3, after(old_epoch, 3)), Ok(4));
    assert_eq!(read(&cluster, 3, after(new_epoch, 4)), Ok(4));

    // This consumer has read a record that the log does not have.
    assert_eq!(read(&cluster, 3, after(old_epoch, 4)), REFUSED);
    assert!(!may_redirect(&cluster, 2, after(old_epoch, 4)));
}

#[test]
fn a_replica_that_a_move_removes_stops_serving() {
    let mut cluster = with_three_records();
    let changes = vec![ReplicaChange::asked(ID, Some(vec![node(1), node(2)]))];
    cluster.apply(Command::AlterReplicas { changes });
    cluster.pass(MOMENT);

    assert_eq!(read(&cluster, 3, at(0)), REFUSED);
    assert_eq!(read(&cluster, 2, at(0)), Ok(3));
}

#[test]
fn a_reader_can_tell_that_a_truncation_has_voided_its_view() {
    let mut cluster = Cluster::new();
    cluster.set_topic("unclean.leader.election.enable", "true");
    end(&mut cluster, 3);
    cluster.produce(1, 0, Acks::All, None);
    cluster.pass(MOMENT);
    let view = cluster.replica(2).read_view();
    let reader = cluster.replica(2).log().reader();
    assert_eq!(read(&cluster, 2, at(0)), Ok(1));
    assert_eq!(reader.generation(), view.generation);

    // Node 3 is elected without the record, while node 2 keeps running.
    cluster.fence(2);
    end(&mut cluster, 1);
    cluster.start(3, 2);
    cluster.run();
    cluster.unfence(2);
    cluster.pass(Duration::from_secs(1));
    assert_eq!(cluster.isr(), [2, 3]);

    assert_ne!(reader.generation(), view.generation);
    assert_eq!(
        reader.generation(),
        cluster.replica(2).read_view().generation
    );
    assert_eq!(read(&cluster, 2, at(0)), Ok(0));
    assert_eq!(read(&cluster, 2, at(1)), REFUSED);
    let wants_losses = FetchPosition::default();
    assert_eq!(read(&cluster, 2, wants_losses), REFUSED);
}
