//! Runs the simulator: no seed may violate an invariant, and the same seed must give the same run. `sim_mutants.rs`
//! shows that it finds injected bugs.
//!
//! `SEEDS=FROM..TO` replaces the default range of each test whose name ends with `hold`. The default ranges do not
//! overlap, so that no seed runs twice.

use std::ops::Range;
use std::time::Instant;

use quorate_sim::{
    SeedKind, Totals, TraceMode, first_failure, link_seeds, queue_seeds, run, schema_seeds,
    seeds_with_remote_logs,
};

/// Runs the seeds of a kind, and panics if one of them breaks an invariant.
fn run_seeds(kind: SeedKind, default: Range<u64>) -> Totals {
    let started_at = Instant::now();
    let seeds = kind.seeds_to_run(default);
    let totals = first_failure(None, seeds).unwrap_or_else(|failure| panic!("{failure}"));

    let rate = totals.seeds as f64 / started_at.elapsed().as_secs_f64();
    println!("{totals}; {rate:.0} seeds/s");
    totals
}

#[test]
fn seeds_hold() {
    run_seeds(SeedKind::Any, 0..600);
}

#[test]
fn seeds_with_moves_hold() {
    run_seeds(SeedKind::Moves, 600..3_200);
}

#[test]
fn seeds_with_recoveries_hold() {
    let totals = run_seeds(SeedKind::Recoveries, 1_000_000_000..1_000_000_150);
    assert!(totals.counts.recoveries >= totals.seeds);
}

#[test]
fn seeds_with_conditional_appends_hold() {
    let totals = run_seeds(SeedKind::ConditionalAppends, 4_000_000_000..4_000_000_100);

    let counts = totals.counts;
    assert!(counts.conditional_appends > totals.seeds);
    assert!(counts.conditional_refusals > totals.seeds);
    assert!(counts.conditional_retries > 0);
    assert!(counts.key_conflicts > 0);
}

#[test]
fn seeds_with_remote_logs_hold() {
    let totals = run_seeds(SeedKind::RemoteLogs, 5_000_000_000..5_000_000_200);

    let counts = totals.counts.remote;
    assert!(counts.objects > totals.seeds * 5);
    assert!(counts.deleted_objects > totals.seeds * 5);
    assert!(counts.reads > totals.seeds * 2);
    assert!(counts.lookups > totals.seeds * 2);
    assert!(counts.late_writes > totals.seeds / 4);
    assert!(counts.skipping_copies > totals.seeds / 10);
    assert!(counts.leader_restarts > totals.seeds / 100);
    assert!(counts.dropped_plans > totals.seeds / 100);
    assert!(counts.restores > totals.seeds / 50);
    assert!(counts.foreign_objects > totals.seeds / 20);
}

#[test]
fn seeds_with_kafka_consumers_hold() {
    let totals = run_seeds(SeedKind::KafkaConsumers, 3_200..4_500);

    let counts = totals.counts;
    assert!(counts.assigned_by_consumer_protocol > totals.seeds);
    assert!(counts.assigned_in_mixed_groups > totals.seeds);
    assert!(counts.conversions > totals.seeds / 4);
    assert!(counts.static_returns > totals.seeds / 10);
    assert!(counts.fault_free_restarts > totals.seeds * 2);
}

#[test]
fn journal_seeds_hold() {
    run_seeds(SeedKind::Journal, 2_000_000_000..2_000_005_000);
}

#[test]
fn queue_seeds_hold() {
    let totals = run_seeds(SeedKind::Queue, 3_000_000_000..3_000_000_150);

    let counts = totals.counts;
    assert!(counts.queue.deliveries > totals.seeds * 25);
    assert!(counts.queue.given_up > totals.seeds / 2);
    assert!(counts.queue.dead_letters > totals.seeds / 4);
    assert!(counts.queue.remote_reads > totals.seeds);
    assert!(counts.moves > totals.seeds / 10);
    assert!(counts.transactions > totals.seeds / 4);
    assert!(counts.unclean_elections > totals.seeds / 10);
}

#[test]
fn link_seeds_hold() {
    let totals = run_seeds(SeedKind::Link, 9_000_000_000..9_000_000_200);

    let counts = totals.counts.link;
    assert!(counts.copied_records > totals.seeds * 20);
    assert!(counts.copied_offsets > totals.seeds * 2);
    assert!(counts.rounds > totals.seeds * 2);
    assert!(counts.syncs > totals.seeds / 2);
    assert!(counts.moved_groups > totals.seeds / 10);
    assert!(counts.skips > totals.seeds / 4);
    assert!(counts.raised_log_starts > totals.seeds / 4);
    assert!(counts.failures > totals.seeds / 10);
    assert!(counts.planned_promotions > totals.seeds / 25);
    assert!(counts.forced_promotions > totals.seeds / 10);
    assert!(counts.reversals > totals.seeds / 25);
    assert!(counts.refused_batches > totals.seeds);
    assert!(counts.batches_after_promotion > totals.seeds / 2);
}

#[test]
fn schema_seeds_hold() {
    let totals = run_seeds(SeedKind::Schemas, 10_000_000_000..10_000_000_150);

    let counts = totals.counts.schemas;
    assert!(counts.registrations > totals.seeds * 5);
    assert!(counts.references > totals.seeds);
    assert!(counts.incompatible > totals.seeds);
    assert!(counts.conflicts > totals.seeds);
    assert!(counts.soft_deletions > totals.seeds);
    assert!(counts.permanent_deletions > totals.seeds);
    assert!(counts.imports > totals.seeds / 2);
    assert!(counts.reused_keys > totals.seeds / 10);
    assert!(counts.lost_keys > totals.seeds / 4);
    assert!(counts.missing_schemas > totals.seeds);
    assert!(counts.unconfirmed_lookups > totals.seeds);
    assert!(totals.counts.recoveries > totals.seeds / 4);
}

#[test]
fn upgrade_seeds_hold() {
    let totals = run_seeds(SeedKind::Upgrades, 11_000_000_000..11_000_000_100);

    assert!(totals.counts.upgrades > totals.seeds / 3);
    assert!(totals.counts.refused_levels > totals.seeds / 20);
}

#[test]
fn clusters_use_the_journal_and_read_from_followers() {
    let totals = first_failure(None, 0..20).unwrap_or_else(|failure| panic!("{failure}"));
    assert!(totals.counts.journal_checkpoints > 0, "{totals}");
    assert!(totals.counts.follower_reads > 0, "{totals}");
}

#[test]
fn the_same_seed_is_the_same_run() {
    for seed in (0..5)
        .chain(seeds_with_remote_logs().take(2))
        .chain(queue_seeds().take(2))
        .chain(link_seeds().take(2))
        .chain(schema_seeds().take(3))
    {
        let (first, second) = (
            run(None, seed, TraceMode::Full),
            run(None, seed, TraceMode::Full),
        );
        assert_eq!(first, second, "seed {seed}");
        assert!(!first.lines.is_empty());

        // Keeping the trace does not change the run.
        assert_eq!(
            run(None, seed, TraceMode::HashOnly).hash,
            first.hash,
            "seed {seed}"
        );
    }

    let one = run(None, 1, TraceMode::HashOnly);
    let other = run(None, 2, TraceMode::HashOnly);
    assert_ne!(one.hash, other.hash);
}
