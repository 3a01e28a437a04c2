//! Simulated clusters (`quorate_sim`): no seed breaks an invariant, and the same seed gives the same
//! run. `sim_mutants.rs` shows that injected bugs are found.
#![allow(clippy::unwrap_used, reason = "a test may fail where it stands")]

use std::time::Instant;

use quorate_sim::{
    first_failure, journal_seeds, queue_seeds, run, seeds_from_environment,
    seeds_with_conditional_appends, seeds_with_kafka_consumers, seeds_with_moves,
    seeds_with_recoveries, seeds_with_remote_logs,
};

/// Seeds in a normal run.
const SEEDS: u64 = 1_000;
/// Seeds with recoveries in a normal run.
const RECOVERIES: usize = 300;
/// Seeds with conditional appends in a normal run.
const CONDITIONAL_APPENDS: usize = 150;
/// Seeds with remote logs in a normal run.
const REMOTE_LOGS: usize = 200;
/// Seeds with Kafka consumers in a normal run.
const KAFKA_CONSUMERS: usize = 150;
/// Seeds that test the journal alone in a normal run.
const JOURNAL_SEEDS: usize = 10_000;
/// Seeds that test a queue in a normal run.
const QUEUE_SEEDS: usize = 1_000;

#[test]
fn seeds_hold() {
    let begun = Instant::now();
    match first_failure(None, seeds_from_environment(0..SEEDS)) {
        Ok(totals) => {
            let each = totals.seeds as f64 / begun.elapsed().as_secs_f64();
            println!("{totals}; {each:.0} seeds/s");
        }
        Err(failure) => panic!("{failure}"),
    }
}

/// In this seed, a sleep that begins just before the faults end delays a member's heartbeats beyond its session timeout.
#[test]
fn a_member_that_still_sleeps_does_not_count_as_running() {
    const SEED: u64 = 1_502_219_438;
    if let Err(failure) = first_failure(None, SEED..SEED + 1) {
        panic!("{failure}");
    }
}

/// `MOVES` sets the number of seeds.
#[test]
fn seeds_with_moves_hold() {
    let count = std::env::var("MOVES").map_or(SEEDS as usize, |given| given.parse().unwrap());
    match first_failure(None, seeds_with_moves().take(count)) {
        Ok(totals) => println!("{totals}"),
        Err(failure) => panic!("{failure}"),
    }
}

/// `RECOVERIES` sets the number of seeds.
#[test]
fn seeds_with_recoveries_hold() {
    let count = std::env::var("RECOVERIES").map_or(RECOVERIES, |count| count.parse().unwrap());
    match first_failure(None, seeds_with_recoveries().take(count)) {
        Ok(totals) => {
            println!("{totals}");
            assert!(totals.counts.recoveries >= totals.seeds);
        }
        Err(failure) => panic!("{failure}"),
    }
}

/// `CONDITIONAL_APPENDS` sets the number of seeds.
#[test]
fn seeds_with_conditional_appends_hold() {
    let count = std::env::var("CONDITIONAL_APPENDS");
    let count = count.map_or(CONDITIONAL_APPENDS, |count| count.parse().unwrap());
    let seeds = seeds_with_conditional_appends().take(count);
    let totals = first_failure(None, seeds).unwrap_or_else(|failure| panic!("{failure}"));
    println!("{totals}");

    let counts = totals.counts;
    assert!(counts.conditional_appends > totals.seeds);
    assert!(counts.conditional_refusals > totals.seeds);
    assert!(counts.conditional_retries > 0);
}

/// `REMOTE_LOGS` sets the number of seeds.
#[test]
fn seeds_with_remote_logs_hold() {
    let count = std::env::var("REMOTE_LOGS").map_or(REMOTE_LOGS, |count| count.parse().unwrap());
    let seeds = seeds_with_remote_logs().take(count);
    let totals = first_failure(None, seeds).unwrap_or_else(|failure| panic!("{failure}"));
    println!("{totals}");

    let counts = totals.counts.remote;
    assert!(counts.objects > totals.seeds * 5);
    assert!(counts.deleted_objects > totals.seeds * 5);
    assert!(counts.reads > totals.seeds * 2);
    assert!(counts.lookups > totals.seeds * 2);
    assert!(counts.late_writes > totals.seeds / 2);
    assert!(counts.skipping_copies > totals.seeds / 10);
    assert!(counts.leader_restarts > totals.seeds / 20);
    assert!(counts.dropped_plans > totals.seeds / 20);
    assert!(counts.restores > totals.seeds / 50);
    assert!(counts.foreign_objects > totals.seeds / 20);
}

/// Retention deletes the records of a plan before the leader's image shows that plan.
#[test]
fn a_plan_whose_records_have_expired_is_completed() {
    let seed = std::iter::once(5_000_308_256);
    first_failure(None, seed).unwrap_or_else(|failure| panic!("{failure}"));
}

/// The winner of an unclean election discards its log after the final deletion was requested.
#[test]
fn a_deletion_ends_although_the_log_has_become_shorter() {
    let seed = std::iter::once(5_000_531_049);
    first_failure(None, seed).unwrap_or_else(|failure| panic!("{failure}"));
}

/// A replica is killed while it discards records that the leader has deleted, and is then elected (TS-18).
#[test]
fn an_interrupted_reset_keeps_the_producers() {
    let seed = std::iter::once(5_000_564_640);
    first_failure(None, seed).unwrap_or_else(|failure| panic!("{failure}"));
}

/// A leader whose disk fails truncates its log during a lookup by time.
#[test]
fn a_lookup_does_not_answer_from_a_truncated_log() {
    let seed = std::iter::once(5_000_670_477);
    first_failure(None, seed).unwrap_or_else(|failure| panic!("{failure}"));
}

/// Two brokers stop at once, and the first shutdown completes a move that removes an in-sync replica (OPS-27).
#[test]
fn a_shutdown_waits_although_another_one_completes_a_move() {
    let seed = std::iter::once(4_000_048_418);
    first_failure(None, seed).unwrap_or_else(|failure| panic!("{failure}"));
}

/// A replica is removed and created again while the save of its old index is still pending.
#[test]
fn a_removed_log_writes_nothing_into_the_directory_of_its_successor() {
    let seed = std::iter::once(9_200_734_914);
    first_failure(None, seed).unwrap_or_else(|failure| panic!("{failure}"));
}

/// A copy is elected while its reset waits for a stalled disk (OPS-8).
#[test]
fn a_copy_may_complete_its_reset_after_its_election() {
    let seed = std::iter::once(5_000_509_694);
    first_failure(None, seed).unwrap_or_else(|failure| panic!("{failure}"));
}

/// A second unclean election returns the lead to a replica whose records differ from those in the store (TS-20).
#[test]
fn a_leader_reports_the_records_that_it_discards() {
    let seed = std::iter::once(5_002_047_452);
    first_failure(None, seed).unwrap_or_else(|failure| panic!("{failure}"));
}

/// The only surviving replica is a copy whose first attempt to create its log fails (OPS-34).
#[test]
fn an_election_by_report_ends_after_a_copy_failed_to_create_its_log() {
    let seed = std::iter::once(1_502_081_856);
    first_failure(None, seed).unwrap_or_else(|failure| panic!("{failure}"));
}

/// Retention trims a follower's log, an unclean election shortens it, and the follower then leads a remote log that has
/// no objects yet (TS-21).
#[test]
fn a_remote_log_without_objects_starts_where_its_new_leader_does() {
    let seed = std::iter::once(5_002_089_902);
    first_failure(None, seed).unwrap_or_else(|failure| panic!("{failure}"));
}

/// One of two observers restarts just before the third node vanishes, so it cannot be a witness (M28).
#[test]
fn a_restarted_observer_may_delay_the_fencing_of_a_vanished_broker() {
    let seed = std::iter::once(9_200_223_912);
    first_failure(None, seed).unwrap_or_else(|failure| panic!("{failure}"));
}

/// A static consumer is replaced before the image shows that it is away (G5).
#[test]
fn a_replaced_static_consumer_does_not_return() {
    let seed = std::iter::once(9_200_300_078);
    first_failure(None, seed).unwrap_or_else(|failure| panic!("{failure}"));
}

/// The response to a join is lost, and the repeated join arrives after the rebalance timeout (G5).
#[test]
fn a_consumer_that_misses_a_revocation_is_removed_when_it_rejoins() {
    let seed = std::iter::once(1_502_116_494);
    first_failure(None, seed).unwrap_or_else(|failure| panic!("{failure}"));
}

/// `KAFKA_CONSUMERS` sets the number of seeds, and `SEEDS` the range from which they are taken.
#[test]
fn seeds_with_kafka_consumers_hold() {
    let count = std::env::var("KAFKA_CONSUMERS");
    let count = count.map_or(KAFKA_CONSUMERS, |count| count.parse().unwrap());
    let seeds = seeds_with_kafka_consumers(seeds_from_environment(0..u64::MAX)).take(count);
    let totals = first_failure(None, seeds).unwrap_or_else(|failure| panic!("{failure}"));
    println!("{totals}");

    let counts = totals.counts;
    assert!(counts.taken_by_consumer_protocol > totals.seeds);
    assert!(counts.taken_in_mixed_groups > totals.seeds);
    assert!(counts.conversions > totals.seeds / 4);
    assert!(counts.static_returns > totals.seeds / 10);
    assert!(counts.calm_restarts > totals.seeds * 2);
}

#[test]
fn journal_seeds_hold() {
    let seeds = journal_seeds().take(JOURNAL_SEEDS);
    first_failure(None, seeds).unwrap_or_else(|failure| panic!("{failure}"));
}

#[test]
fn queue_seeds_hold() {
    let seeds = queue_seeds().take(QUEUE_SEEDS);
    first_failure(None, seeds).unwrap_or_else(|failure| panic!("{failure}"));
}

#[test]
fn clusters_use_the_journal_and_read_from_followers() {
    let totals = first_failure(None, 0..20).unwrap_or_else(|failure| panic!("{failure}"));
    assert!(totals.counts.journal_checkpoints > 0, "{totals}");
    assert!(totals.counts.follower_reads > 0, "{totals}");
}

#[test]
fn the_same_seed_is_the_same_run() {
    for seed in (0..5).chain(seeds_with_remote_logs().take(2)) {
        let (once, again) = (run(None, seed, true), run(None, seed, true));
        assert_eq!(once, again, "seed {seed}");
        assert!(!once.lines.is_empty());
        // Keeping the trace does not change the run.
        assert_eq!(run(None, seed, false).hash, once.hash, "seed {seed}");
    }
    let (one, other) = (run(None, 1, false), run(None, 2, false));
    assert_ne!(one.hash, other.hash);
}
