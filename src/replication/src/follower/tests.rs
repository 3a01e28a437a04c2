//! A follower whose log starts at another offset than its leader's (R15).

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use quorate_log::{Compacted, LogOptions, LogStart, OsDir, PartitionLog, RecoveryContext};
use quorate_record::{Batch, BatchBuilder, Compression};
use quorate_types::{
    Acks, ClusterTime, Durability, LeaderEpoch, Offset, SubscriptionId, Timestamp,
};
use tempfile::TempDir;

use crate::NoStreams;
use crate::follower::{MessageOutcome, ReplicaFollower};
use crate::messages::{Accepted, Batches, Diverged, FollowerMessage, LeaderMessage, OutOfRange};
use crate::replica::Role;
use crate::test_cluster::{self, Cluster, ID, node};
use crate::{Action, Context, Event, PartitionView, Timing};

const SUBSCRIPTION: SubscriptionId = SubscriptionId::new(1);

struct Fixture {
    root: TempDir,
    log: PartitionLog<OsDir>,
    follower: ReplicaFollower,
}

fn batch(records: usize, base: u64, epoch: u32) -> Batch {
    let mut builder = BatchBuilder::new(Compression::None);
    for _ in 0..records {
        builder.push(Timestamp::from_millis(1), None, Some(b"v"), &[]);
    }
    builder
        .build()
        .stamped(Offset::new(base), LeaderEpoch::new(epoch))
}

fn open_log(root: &TempDir) -> PartitionLog<OsDir> {
    let dir = Arc::new(OsDir::new(root.path()));
    let cx = RecoveryContext {
        same_boot: true,
        was_clean: false,
    };
    let (log, _) = PartitionLog::open(dir, "logs/t-0", LogOptions::default(), cx).unwrap();
    log
}

impl Fixture {
    /// A follower that has subscribed at epoch 5. `unclean` says whether that epoch began with an
    /// unclean election.
    fn new(unclean: bool, prepare: impl FnOnce(&mut PartitionLog<OsDir>)) -> Self {
        let root = TempDir::new().unwrap();
        let mut log = open_log(&root);
        prepare(&mut log);
        let cluster = Cluster::new();
        let mut view = PartitionView::of(&cluster.image, &ID, node(2), None).unwrap();
        let registration = Arc::make_mut(&mut view.registration);
        registration.leader_epoch = LeaderEpoch::new(5);
        registration.unclean_epoch = unclean.then_some(LeaderEpoch::new(5));
        let timing = Timing::default();
        let mut follower = ReplicaFollower::new(node(1), view, &timing, Duration::ZERO);
        let mut out: Vec<Action<OsDir>> = Vec::new();
        follower.subscribe(&context(), ID, &log, SUBSCRIPTION, &mut out);
        Self {
            root,
            log,
            follower,
        }
    }

    fn handle(&mut self, message: LeaderMessage) {
        let timing = Timing::default();
        let followed = self
            .follower
            .handle_message(&context(), &mut self.log, &timing, message);
        assert!(matches!(followed, MessageOutcome::Done), "{followed:?}");
    }

    fn accept(&mut self, log_start: u64) {
        self.handle(LeaderMessage::Accepted(Accepted {
            partition: ID,
            subscription: SUBSCRIPTION,
            log_start: LogStart::at_batch(Offset::new(log_start)),
            clean_end: Offset::ZERO,
            remote_end: Offset::ZERO,
            producers: Box::default(),
        }));
    }

    fn push(&mut self, batch: &Batch, high_watermark: u64, log_start: u64) {
        self.handle(LeaderMessage::Batches(Batches {
            partition: ID,
            subscription: SUBSCRIPTION,
            high_watermark: Offset::new(high_watermark),
            log_start: LogStart::at_batch(Offset::new(log_start)),
            from: batch.base_offset(),
            to: batch.end_offset(),
            bytes: batch.bytes().clone(),
            compacted: None,
            appended_bytes: 0,
        }));
    }

    fn flush(&mut self) {
        let done = self.log.start_flush().unwrap().run();
        self.log.complete_flush(done).unwrap();
    }

    /// What the ack says that is due at `now`: log end and flushed end.
    fn ack(&mut self, now: Duration) -> Option<(u64, u64)> {
        let mut out: Vec<Action<OsDir>> = Vec::new();
        let (cx, timing) = (Context { now, ..context() }, Timing::default());
        self.follower
            .ack_if_due(&cx, ID, &self.log, &timing, &mut out);
        match out.pop()? {
            Action::ToLeader {
                message: FollowerMessage::Ack(ack),
                ..
            } => Some((ack.leo.get(), ack.flushed_leo.get())),
            _ => panic!("the follower owes only acks"),
        }
    }

    fn ends(&self) -> (u64, u64) {
        (self.log.log_start().get(), self.log.log_end().get())
    }
}

fn context() -> Context<'static> {
    Context {
        now: Duration::from_secs(1),
        wall: Timestamp::from_millis(1),
        controller_contact: Duration::ZERO,
        cluster_time: ClusterTime::Unknown,
        streams: &NoStreams,
        transactions: Box::leak(Box::default()),
        confirmed_image: None,
    }
}

#[test]
fn a_log_that_starts_above_the_divergence_restarts_there() {
    let mut fixture = Fixture::new(true, |log| {
        log.truncate_fully_and_start_at(Offset::new(7)).unwrap()
    });
    fixture.handle(LeaderMessage::Diverged(Diverged {
        partition: ID,
        subscription: SUBSCRIPTION,
        epoch: None,
        end_offset: Offset::new(3),
    }));
    assert_eq!(fixture.ends(), (3, 3));
}

#[test]
fn a_log_that_diverges_at_its_start_forgets_the_epochs_of_its_deleted_records() {
    let mut fixture = Fixture::new(true, |log| {
        let deleted = batch(3, 0, 2);
        log.append(&deleted, Timestamp::from_millis(1)).unwrap();
        let flush = log.start_flush().unwrap().run();
        log.complete_flush(flush).unwrap();
        log.set_high_watermark(log.log_end());
        let start = LogStart::at_batch(log.log_end());
        log.delete_before(start).unwrap();
    });
    let registration = Arc::make_mut(&mut fixture.follower.view.registration);
    registration.isr.retain(|member| *member != node(2));
    assert_eq!(fixture.log.epochs().entries().len(), 1);

    fixture.handle(LeaderMessage::Diverged(Diverged {
        partition: ID,
        subscription: SUBSCRIPTION,
        epoch: None,
        end_offset: Offset::new(3),
    }));
    assert_eq!(fixture.ends(), (3, 3));
    assert!(fixture.log.epochs().entries().is_empty());
}

#[test]
fn after_an_unclean_election_a_log_forgets_the_epochs_that_the_leader_cannot_compare() {
    for own_start in [0, 3] {
        let mut fixture = Fixture::new(true, |log| {
            let lost = batch(3, 0, 2);
            log.append(&lost, Timestamp::from_millis(1)).unwrap();
        });
        fixture.flush();
        fixture.log.set_high_watermark(Offset::new(3));
        let start = LogStart::at_batch(Offset::new(own_start));
        fixture.log.delete_before(start).unwrap();
        let registration = Arc::make_mut(&mut fixture.follower.view.registration);
        registration.isr.retain(|member| *member != node(2));

        fixture.accept(3);
        assert!(fixture.log.epochs().entries().is_empty(), "{own_start}");
        assert_eq!(fixture.ends(), (3, 3));
        assert!(fixture.follower.accepted().is_some());
    }
}

#[test]
fn an_in_sync_replica_truncates_even_below_what_compaction_has_compared() {
    let mut fixture = Fixture::new(false, |log| {
        let compacted = Compacted {
            compared_end: Offset::new(10),
            ..Compacted::default()
        };
        log.note_copied(compacted).unwrap();
    });
    fixture.accept(0);
    fixture.push(&batch(2, 0, 4), 2, 0);
    fixture.push(&batch(1, 2, 4), 2, 0);
    assert_eq!(fixture.log.compacted().compared_end, Offset::new(10));

    fixture
        .follower
        .subscribe(&context(), ID, &fixture.log, SUBSCRIPTION, &mut Vec::new());
    fixture.handle(LeaderMessage::Diverged(Diverged {
        partition: ID,
        subscription: SUBSCRIPTION,
        epoch: Some(LeaderEpoch::new(4)),
        end_offset: Offset::new(2),
    }));
    assert_eq!(fixture.ends(), (0, 2));
}

#[test]
fn after_an_unclean_election_an_empty_log_accepts_a_batch_across_its_start() {
    let mut fixture = Fixture::new(true, |log| {
        log.truncate_fully_and_start_at(Offset::new(1)).unwrap()
    });
    fixture.accept(0);
    fixture.push(&batch(3, 0, 5), 0, 0);
    assert_eq!(fixture.ends(), (0, 3));
}

#[test]
fn uncommitted_records_below_the_leaders_start_are_deleted_before_the_first_ack() {
    let mut fixture = Fixture::new(false, |log| {
        let old = batch(2, 0, 1);
        log.append(&old, Timestamp::from_millis(1)).unwrap();
    });
    fixture.accept(2);
    assert_eq!(fixture.ends(), (2, 2));
    fixture.push(&batch(1, 2, 5), 3, 2);
    assert_eq!(fixture.ends(), (2, 3));
}

/// The replica may be elected before it has finished, and must then recognize a retry (TS-18).
#[test]
fn a_follower_saves_the_leaders_producers_before_it_discards_uncompared_records() {
    let old = test_cluster::batch(0, Some((1, 0))).stamped(Offset::ZERO, LeaderEpoch::new(1));
    let mut fixture = Fixture::new(false, |log| {
        log.append(&old, Timestamp::from_millis(1)).unwrap();
    });
    let accepted = LeaderMessage::Accepted(Accepted {
        partition: ID,
        subscription: SUBSCRIPTION,
        log_start: LogStart::at_batch(old.end_offset()),
        clean_end: Offset::ZERO,
        remote_end: Offset::ZERO,
        producers: Box::new(fixture.log.producers().clone()),
    });

    // The follower removes its old segment, and then cannot create the new one.
    let segment = |base: u64| fixture.root.path().join(format!("logs/t-0/{base:020}.log"));
    fs::create_dir(segment(1)).unwrap();
    let timing = Timing::default();
    let outcome = fixture
        .follower
        .handle_message(&context(), &mut fixture.log, &timing, accepted);
    assert!(matches!(outcome, MessageOutcome::DiskFailed(_)));
    assert!(!segment(0).exists());

    fs::remove_dir(segment(1)).unwrap();
    assert!(!open_log(&fixture.root).producers().is_empty());
}

#[test]
fn a_follower_behind_the_log_start_waits_if_its_image_shows_it_in_sync() {
    let mut fixture = Fixture::new(false, |_| {});
    let out_of_range = || {
        LeaderMessage::OutOfRange(OutOfRange {
            partition: ID,
            subscription: SUBSCRIPTION,
            log_start: LogStart::at_batch(Offset::new(7)),
        })
    };
    fixture.handle(out_of_range());
    assert_eq!(fixture.ends(), (0, 0));
    let registration = Arc::make_mut(&mut fixture.follower.view.registration);
    registration.isr.retain(|member| *member != node(2));
    let mut out: Vec<Action<OsDir>> = Vec::new();
    fixture
        .follower
        .subscribe(&context(), ID, &fixture.log, SUBSCRIPTION, &mut out);
    fixture.handle(out_of_range());
    assert_eq!(fixture.ends(), (7, 7));
}

#[test]
fn after_an_unclean_election_an_empty_log_restarts_at_the_leaders_start() {
    let mut fixture = Fixture::new(true, |log| {
        log.truncate_fully_and_start_at(Offset::new(1)).unwrap()
    });
    let registration = Arc::make_mut(&mut fixture.follower.view.registration);
    registration.isr.retain(|member| *member != node(2));
    fixture.accept(0);
    assert_eq!(fixture.ends(), (0, 0));
}

#[test]
fn the_reported_loss_starts_at_the_truncated_batch() {
    let mut fixture = Fixture::new(true, |log| {
        for batch in [batch(2, 0, 1), batch(3, 2, 2)] {
            log.append(&batch, Timestamp::from_millis(1)).unwrap();
        }
    });
    let diverged = LeaderMessage::Diverged(Diverged {
        partition: ID,
        subscription: SUBSCRIPTION,
        epoch: Some(LeaderEpoch::new(3)),
        end_offset: Offset::new(4),
    });
    let timing = Timing::default();
    let followed = fixture
        .follower
        .handle_message(&context(), &mut fixture.log, &timing, diverged);
    let MessageOutcome::DataLoss(report) = followed else {
        panic!("{followed:?}")
    };
    let range = (report.from, report.to);
    assert_eq!(range, (Offset::new(2), Some(Offset::new(5))));
    assert_eq!(
        fixture.ends(),
        (0, 5),
        "nothing is truncated before it is reported"
    );
}

#[test]
fn a_batch_costs_one_ack_of_the_position_that_counts() {
    const SECOND: Duration = Duration::from_secs(1);
    for (durability, appended, flushed) in [
        (Durability::Fsync, None, Some((1, 1))),
        (Durability::PageCache, Some((1, 0)), None),
    ] {
        let mut fixture = Fixture::new(false, |_| {});
        fixture.follower.view.settings.durability = durability;
        fixture.accept(0);
        assert_eq!(fixture.ack(SECOND), Some((0, 0)));
        fixture.push(&batch(1, 0, 5), 0, 0);
        assert_eq!(fixture.ack(SECOND), appended);
        fixture.flush();
        assert_eq!(fixture.ack(SECOND), flushed);
        assert_eq!(fixture.ack(SECOND), None);
    }
}

#[test]
fn while_a_flush_takes_long_a_follower_still_shows_that_it_lives_and_keeps_up() {
    let (start, timing) = (Duration::from_secs(1), Timing::default());
    let mut fixture = Fixture::new(false, |_| {});
    fixture.accept(0);
    assert_eq!(fixture.ack(start), Some((0, 0)));
    fixture.push(&batch(1, 0, 5), 0, 0);
    let next_sign = start + timing.heartbeat_interval;
    assert_eq!(fixture.ack(next_sign - Duration::from_millis(1)), None);
    assert_eq!(fixture.ack(next_sign), Some((1, 0)));
    // Without an ack in time, the leader's window would close.
    let mut builder = BatchBuilder::new(Compression::None);
    let value = vec![0; timing.window_bytes as usize / 4];
    builder.push(Timestamp::from_millis(1), None, Some(&value), &[]);
    let large = builder.build().stamped(Offset::new(1), LeaderEpoch::new(5));
    fixture.push(&large, 0, 0);
    assert_eq!(fixture.ack(next_sign), Some((2, 0)));
}

/// S34: the range of a message counts, not its last batch.
#[test]
fn a_follower_appends_a_range_in_which_offsets_are_missing() {
    let mut fixture = Fixture::new(false, |_| {});
    fixture.accept(0);
    let push = |fixture: &mut Fixture, (from, to), batches: &[Batch]| {
        let bytes: Vec<&[u8]> = batches.iter().map(|batch| &batch.bytes()[..]).collect();
        fixture.handle(LeaderMessage::Batches(Batches {
            partition: ID,
            subscription: SUBSCRIPTION,
            high_watermark: Offset::ZERO,
            log_start: LogStart::default(),
            from: Offset::new(from),
            to: Offset::new(to),
            bytes: bytes.concat().into(),
            compacted: None,
            appended_bytes: 0,
        }));
        fixture.ends().1
    };
    assert_eq!(
        push(&mut fixture, (0, 9), &[batch(1, 4, 5), batch(2, 7, 5)]),
        9
    );
    assert_eq!(push(&mut fixture, (9, 20), &[]), 20);
    assert_eq!(push(&mut fixture, (20, 21), &[batch(1, 20, 5)]), 21);
    assert!(fixture.follower.accepted().is_some());
    // A message between these two was lost.
    assert_eq!(push(&mut fixture, (25, 26), &[batch(1, 25, 5)]), 21);
    assert!(fixture.follower.accepted().is_none());
}

#[test]
fn followers_copy_a_log_in_which_offsets_are_missing() {
    let mut cluster = Cluster::new();
    cluster.produce(1, 7, Acks::All, None);
    (1..=3).for_each(|id| cluster.kill(id));
    let epoch = cluster.leader_epoch();
    // Node 2 leads after all have restarted.
    let (dir, cx) = (
        &cluster.dirs[&node(2)],
        RecoveryContext {
            same_boot: true,
            was_clean: false,
        },
    );
    let opened = PartitionLog::open(Arc::clone(dir), "p", LogOptions::default(), cx);
    let (mut log, _) = opened.unwrap();
    let batches = [batch(1, 10, epoch), batch(2, 30, epoch)];
    let range = log.log_end()..Offset::new(50);
    log.append_range(range, &batches, Timestamp::default())
        .unwrap();
    drop(log);
    (1..=3).for_each(|id| cluster.start(id, 2));
    cluster.run();
    cluster.pass(Duration::from_secs(2));
    assert_eq!(cluster.leader(), 2);
    let request = cluster.produce(2, 8, Acks::All, None);
    assert_eq!(cluster.offset(request), 50);
    for id in 1..=3 {
        let log = cluster.replica(id).log();
        assert_eq!(log.log_end(), Offset::new(51), "node {id}");
        assert_eq!(cluster.values(id), ["7", "v", "v", "v", "8"]);
    }
}

#[test]
fn a_message_of_an_earlier_subscription_does_not_wait_for_the_disk() {
    let cluster = Cluster::new();
    let replica = cluster.replica(2);
    let Role::Follower(follower) = &replica.role else {
        panic!("node 2 does not follow");
    };
    let waits = |subscription| {
        let message = LeaderMessage::Diverged(Diverged {
            partition: ID,
            subscription,
            epoch: None,
            end_offset: Offset::ZERO,
        });
        let from = follower.leader;
        replica.waits_for_disk(cluster.now, &Event::FromLeader { from, message })
    };

    let current = follower.accepted().unwrap();
    assert!(waits(current));
    assert!(!waits(SubscriptionId::new(current.get() - 1)));
}
