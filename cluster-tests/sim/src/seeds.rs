//! Selects seeds by the features of their runs, and runs them on all cores.
#![allow(missing_docs)] // Fields without a comment are named after what they hold.

use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

use quorate_types::{Bug, TopicPartition};
use rand::SeedableRng;
use rand::rngs::StdRng;

use super::counts::Counts;
use super::groups::{Groups, GroupsPlan};
use super::links::plan::{LINK_SEEDS, Operation};
use super::links::state::LinkRun;
use super::plan::{Fault, Plan};
use super::queues::plan::{PoisonEffect, QUEUE_SEEDS, QueuePlan};
use super::recovery::state::RECOVERY_SEEDS;
use super::remote::state::{REMOTE_SEEDS, RemoteRun};
use super::schemas::plan::SCHEMA_SEEDS;
use super::storage::{STORAGE_SEEDS, StorageRun};
use super::trace::{Line, Trace, TraceMode, excerpt, short_name};
use super::transactions::has_transactions;
use super::world::{World, has_duplicates};
use crate::environment::clock::has_wrong_clock;
use crate::workload::clients::CONDITIONAL_SEEDS;
use crate::workload::settings_plan::has_setting_changes;
use crate::workload::upgrade_plan::UPGRADE_SEEDS;

/// The number of steps during which faults are injected, unless the variable `STEPS` is set.
const DEFAULT_STEPS: u64 = 500;

/// The result of one run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Run {
    /// The violated invariant, with its partition if it concerns one.
    pub violation: Option<(Option<TopicPartition>, String)>,
    /// A fingerprint of the run. The same seed always gives the same hash.
    pub hash: u64,
    /// The trace, if the run was traced.
    pub lines: Vec<Line>,
    pub counts: Counts,
}

/// A seed whose run violated an invariant.
#[derive(Debug, Clone)]
pub struct Failure {
    pub seed: u64,
    pub violation: String,
    /// The end of the trace, limited to the affected partition, the nodes and the quorum.
    pub trace: String,
    steps: u64,
}

fn steps_from_environment() -> u64 {
    let Ok(text) = std::env::var("STEPS") else {
        return DEFAULT_STEPS;
    };
    text.parse()
        .unwrap_or_else(|_| panic!("STEPS={text}: expected a number"))
}

/// The kinds of seeds that have a test of their own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SeedKind {
    /// Every seed, of whatever kind.
    Any,
    Moves,
    KafkaConsumers,
    Recoveries,
    ConditionalAppends,
    RemoteLogs,
    Journal,
    Queue,
    Link,
    Schemas,
    Upgrades,
}

impl SeedKind {
    /// The range that is reserved for this kind. The seeds outside all such ranges are called ordinary.
    fn reserved_range(self) -> Option<Range<u64>> {
        match self {
            Self::Any | Self::Moves | Self::KafkaConsumers => None,
            Self::Recoveries => Some(RECOVERY_SEEDS),
            Self::ConditionalAppends => Some(CONDITIONAL_SEEDS),
            Self::RemoteLogs => Some(REMOTE_SEEDS),
            Self::Journal => Some(STORAGE_SEEDS),
            Self::Queue => Some(QUEUE_SEEDS),
            Self::Link => Some(LINK_SEEDS),
            Self::Schemas => Some(SCHEMA_SEEDS),
            Self::Upgrades => Some(UPGRADE_SEEDS),
        }
    }

    /// The seeds of this kind in a range.
    fn seeds_in(self, range: Range<u64>) -> impl Iterator<Item = u64> {
        let bounds = self.reserved_range().unwrap_or(0..u64::MAX);
        let range = range.start.max(bounds.start)..range.end.min(bounds.end);
        range.filter(move |seed| match self {
            Self::Moves => is_ordinary(*seed) && has_plan(*seed, |plan| plan.has_moves),
            Self::KafkaConsumers => is_ordinary(*seed) && GroupsPlan::has_kafka_consumers(*seed),
            _ => true,
        })
    }

    /// The seeds of this kind in the range `SEEDS=FROM..TO`, or in `default` if that variable is not set.
    ///
    /// # Panics
    /// If `SEEDS` is not a range, or if the range has no seed of this kind.
    pub fn seeds_to_run(self, default: Range<u64>) -> impl Iterator<Item = u64> {
        let range = range_from_environment().unwrap_or(default);
        let mut seeds = self.seeds_in(range.clone()).peekable();
        if seeds.peek().is_none() {
            panic!(
                "SEEDS={range:?} has no seed of the kind {self:?}. Choose another range from the table in \
                 cluster-tests/sim/README.md, or select another test, with --exact"
            );
        }
        seeds
    }
}

fn is_ordinary(seed: u64) -> bool {
    let reserved_ranges = [
        RECOVERY_SEEDS,
        STORAGE_SEEDS,
        QUEUE_SEEDS,
        CONDITIONAL_SEEDS,
        REMOTE_SEEDS,
        LINK_SEEDS,
        SCHEMA_SEEDS,
        UPGRADE_SEEDS,
    ];
    !reserved_ranges.iter().any(|range| range.contains(&seed))
}

fn range_from_environment() -> Option<Range<u64>> {
    let text = std::env::var("SEEDS").ok()?;
    let range = text
        .split_once("..")
        .and_then(|(from, to)| Some(from.parse().ok()?..to.parse().ok()?));
    Some(range.unwrap_or_else(|| panic!("SEEDS={text}: expected FROM..TO, for example 0..1000")))
}

/// Runs one seed with `bug` injected. A panic in the code under test counts as a violation.
pub fn run(bug: Option<Bug>, seed: u64, trace_mode: TraceMode) -> Run {
    let _bug_guard = bug.map(Bug::inject);
    if STORAGE_SEEDS.contains(&seed) {
        let mut storage = StorageRun::new(seed, trace_mode);
        let result = catch_panic(|| storage.run());
        return run_without_cluster(result, storage.trace);
    }

    let steps = steps_from_environment();
    let mut world = World::new(seed, trace_mode);
    if let Err(panic) = catch_panic(|| world.run(steps)) {
        world.report_violation(None, panic);
    }

    Run {
        violation: world.violation.take(),
        hash: world.trace.hash(),
        counts: world.counts,
        lines: world.trace.into_lines(),
    }
}

/// The result of a run that tests one component, which has either panicked or returned its violation.
fn run_without_cluster(result: Result<Result<(), String>, String>, trace: Trace) -> Run {
    let violation = result.and_then(|result| result).err();
    Run {
        violation: violation.map(|violation| (None, violation)),
        hash: trace.hash(),
        counts: Counts::default(),
        lines: trace.into_lines(),
    }
}

/// Describes the panic, if `run` panics.
fn catch_panic<T>(run: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(run)).map_err(|panic| {
        let owned = panic.downcast_ref::<String>().cloned();
        let text = owned.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
        format!("panic: {}", text.unwrap_or_default())
    })
}

/// Runs a failed seed again to get its trace. Keeps the whole trace if `SIM_TRACE` is set.
fn explain(bug: Option<Bug>, seed: u64) -> Failure {
    let run = run(bug, seed, TraceMode::Full);
    let (partition, violation) = run.violation.unwrap_or_default();
    let trace = if std::env::var_os("SIM_TRACE").is_some() {
        let lines = run.lines.iter().map(|line| format!("{line}\n"));
        lines.collect()
    } else {
        excerpt(&run.lines, partition)
    };
    let prefix = partition.map_or_else(String::new, |id| format!("{}: ", short_name(id)));
    Failure {
        seed,
        violation: format!("{prefix}{violation}"),
        trace,
        steps: steps_from_environment(),
    }
}

/// The seeds whose runs change only a few settings. They are shorter than the others and have more faults, so they find most
/// injected bugs sooner.
pub fn seeds_with_fixed_policies() -> impl Iterator<Item = u64> {
    (0..).filter(|seed| !has_setting_changes(*seed))
}

/// The seeds whose runs have consumer groups.
pub fn seeds_with_groups() -> impl Iterator<Item = u64> {
    seeds_with_fixed_policies().filter(|seed| GroupsPlan::has_groups(*seed))
}

fn has_groups_plan(seed: u64, condition: fn(&GroupsPlan) -> bool) -> bool {
    Groups::draw(seed).is_some_and(|groups| condition(&groups.plan))
}

/// The seeds whose runs have a classic group with many slow messages.
pub fn seeds_with_slow_classic_groups() -> impl Iterator<Item = u64> {
    seeds_with_groups().filter(|seed| has_groups_plan(*seed, GroupsPlan::has_slow_classic_group))
}

/// The seeds whose members often exceed their rebalance timeout, and whose faults delay the removal of these members.
pub fn seeds_with_late_removals() -> impl Iterator<Item = u64> {
    let delays_proposals = |plan: &Plan| {
        plan.faults.contains(&Fault::Silence) || plan.faults.contains(&Fault::QuorumUnavailable)
    };
    seeds_with(delays_proposals)
        .filter(|seed| has_groups_plan(*seed, GroupsPlan::has_overdue_members))
}

/// The seeds whose runs have Kafka consumers, which restart with other protocols.
pub fn seeds_with_kafka_consumers() -> impl Iterator<Item = u64> {
    SeedKind::KafkaConsumers.seeds_in(0..u64::MAX)
}

/// The seeds whose runs start duplicate processes of nodes.
pub fn seeds_with_duplicates() -> impl Iterator<Item = u64> {
    (0..).filter(|seed| has_duplicates(*seed))
}

/// The seeds whose runs have transactions.
pub fn seeds_with_transactions() -> impl Iterator<Item = u64> {
    seeds_with_fixed_policies().filter(|seed| has_transactions(*seed))
}

/// The seeds whose runs change all settings of their topics.
pub fn seeds_with_setting_changes() -> impl Iterator<Item = u64> {
    (0..).filter(|seed| has_setting_changes(*seed))
}

/// Keeps the seeds in whose runs one node's clock is off by days. `seeds` must have setting changes, remote logs or a
/// queue, because nothing depends on the time in other runs.
pub fn with_wrong_clock(seeds: impl Iterator<Item = u64>) -> impl Iterator<Item = u64> {
    seeds.filter(|seed| has_wrong_clock(*seed))
}

/// The seeds whose runs destroy and recover the quorum. No other function returns them.
pub fn seeds_with_recoveries() -> impl Iterator<Item = u64> {
    RECOVERY_SEEDS
}

/// The seeds whose runs have conditional appends. No other function returns them.
pub fn seeds_with_conditional_appends() -> impl Iterator<Item = u64> {
    CONDITIONAL_SEEDS
}

/// The seeds whose runs have remote logs. No function for another kind of run returns them.
pub fn seeds_with_remote_logs() -> impl Iterator<Item = u64> {
    REMOTE_SEEDS
}

/// The seeds whose runs have remote logs and transactions.
pub fn seeds_with_remote_transactions() -> impl Iterator<Item = u64> {
    REMOTE_SEEDS.filter(|seed| has_transactions(*seed))
}

/// The seeds whose runs test the journal alone, without a cluster. No other function returns them.
pub fn journal_seeds() -> impl Iterator<Item = u64> {
    STORAGE_SEEDS
}

/// The seeds whose runs have a link. No function for another kind of run returns them.
pub fn link_seeds() -> impl Iterator<Item = u64> {
    LINK_SEEDS
}

/// The seeds whose runs force the promotion of mirrors that have three replicas.
pub fn link_seeds_with_forced_promotions() -> impl Iterator<Item = u64> {
    LINK_SEEDS.filter(|seed| {
        let mut plan = Plan::draw(&mut StdRng::seed_from_u64(*seed));
        let run = LinkRun::draw(*seed, &mut plan);
        plan.topics[0].replication_factor == 3
            && run.is_some_and(|run| run.plan.operations.contains(&Operation::ForcePromotion))
    })
}

/// The seeds whose runs have a schema registry. No function for another kind of run returns them.
pub fn schema_seeds() -> impl Iterator<Item = u64> {
    SCHEMA_SEEDS
}

/// The seeds whose runs have a queue. No function for another kind of run returns them.
pub fn queue_seeds() -> impl Iterator<Item = u64> {
    QUEUE_SEEDS
}

/// The seeds whose runs have a queue in which few crashes of workers give up a record.
pub fn queue_seeds_with_crashes() -> impl Iterator<Item = u64> {
    QUEUE_SEEDS.filter(|seed| {
        let plan = QueuePlan::draw(*seed, &mut Plan::draw(&mut StdRng::seed_from_u64(*seed)));
        plan.is_some_and(|plan| {
            plan.poison_effect == PoisonEffect::Crash && plan.delivery_limit <= 2
        })
    })
}

/// The seeds whose runs have a queue, and remote logs that lose all their in-sync replicas.
pub fn queue_seeds_with_remote_logs() -> impl Iterator<Item = u64> {
    QUEUE_SEEDS.filter(|seed| {
        let remote = RemoteRun::draw(*seed, &mut Plan::draw(&mut StdRng::seed_from_u64(*seed)));
        remote.is_some_and(|remote| remote.has_replica_losses && !remote.toggles_remote_storage)
    })
}

/// The seeds whose runs have recoveries and consumer groups.
pub fn seeds_with_recoveries_of_groups() -> impl Iterator<Item = u64> {
    seeds_with_recoveries().filter(|seed| GroupsPlan::has_groups(*seed))
}

/// The seeds whose runs have recoveries and transactions.
pub fn seeds_with_recoveries_of_transactions() -> impl Iterator<Item = u64> {
    seeds_with_recoveries().filter(|seed| has_transactions(*seed))
}

/// Whether a seed's plan meets a condition, and its run has neither setting changes nor transactions, which alter the plan.
fn has_plan(seed: u64, condition: fn(&Plan) -> bool) -> bool {
    !has_setting_changes(seed)
        && !has_transactions(seed)
        && condition(&Plan::draw(&mut StdRng::seed_from_u64(seed)))
}

fn seeds_with(condition: fn(&Plan) -> bool) -> impl Iterator<Item = u64> {
    (0..).filter(move |seed| has_plan(*seed, condition))
}

/// The seeds whose runs have pulses.
pub fn seeds_with_pulses() -> impl Iterator<Item = u64> {
    seeds_with(|plan| plan.has_pulses)
}

/// The seeds whose runs have controlled shutdowns.
pub fn seeds_with_shutdowns() -> impl Iterator<Item = u64> {
    seeds_with(|plan| plan.faults.contains(&Fault::Shutdown))
}

/// The seeds whose runs have idle partitions.
pub fn seeds_with_idle_partitions() -> impl Iterator<Item = u64> {
    seeds_with(|plan| plan.has_idle_partitions)
}

/// The seeds whose runs defer ticks, and have streams that break again and again among few other faults.
pub fn seeds_with_flapping_streams() -> impl Iterator<Item = u64> {
    seeds_with(|plan| {
        plan.host.deferral.ticks_per_turn <= 2
            && plan.faults.len() <= 4
            && plan.faults.contains(&Fault::FlapStreams)
    })
}

/// The seeds whose runs have moves.
pub fn seeds_with_moves() -> impl Iterator<Item = u64> {
    SeedKind::Moves.seeds_in(0..u64::MAX)
}

/// The seeds whose runs move compacted topics with small segments.
pub fn seeds_with_compaction_and_moves() -> impl Iterator<Item = u64> {
    seeds_with(|plan| plan.has_moves && plan.segment_bytes < 1_000 && plan.topics[0].compacts)
}

/// The seeds whose runs have compacted topics.
pub fn seeds_with_compaction() -> impl Iterator<Item = u64> {
    seeds_with(|plan| plan.topics.iter().any(|topic| topic.compacts))
}

/// The seeds whose runs may lose records of compacted topics, and have small segments, so that much is compacted by then.
pub fn seeds_with_compaction_and_losses() -> impl Iterator<Item = u64> {
    seeds_with(|plan| {
        let mut topics = plan.topics.iter();
        plan.segment_bytes < 1_000 && topics.any(|topic| topic.compacts && topic.unclean)
    })
}

/// Runs seeds with `bug` injected until one fails, and returns the totals if none does. The seeds must be in ascending
/// order.
///
/// # Errors
/// The failure of the lowest seed that failed.
pub fn first_failure(
    bug: Option<Bug>,
    seeds: impl Iterator<Item = u64> + Send,
) -> Result<Totals, Box<Failure>> {
    let seeds = Mutex::new(seeds);
    let lowest_failed_seed = AtomicU64::new(u64::MAX);
    let totals = Mutex::new(Totals::default());
    let threads = thread::available_parallelism().map_or(1, usize::from);
    thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                loop {
                    let next = seeds.lock().ok().and_then(|mut seeds| seeds.next());
                    let Some(seed) =
                        next.filter(|seed| *seed <= lowest_failed_seed.load(Ordering::Relaxed))
                    else {
                        return;
                    };

                    let run = run(bug, seed, TraceMode::HashOnly);
                    if run.violation.is_some() {
                        lowest_failed_seed.fetch_min(seed, Ordering::Relaxed);
                    } else if let Ok(mut totals) = totals.lock() {
                        totals.seeds += 1;
                        totals.counts.add(&run.counts);
                    }
                }
            });
        }
    });

    match lowest_failed_seed.into_inner() {
        u64::MAX => Ok(totals.into_inner().unwrap_or_default()),
        seed => Err(Box::new(explain(bug, seed))),
    }
}

/// Statistics of several runs.
#[derive(Debug, Clone, Copy, Default)]
pub struct Totals {
    pub seeds: u64,
    /// The sums over all runs.
    pub counts: Counts,
}

impl std::fmt::Display for Totals {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let seeds = self.seeds.max(1) as f64;
        let average = |count: u64| count as f64 / seeds;
        let Counts {
            steps,
            steps_with_faults,
            events,
            faults,
            acked,
            conditional_appends,
            conditional_retries,
            conditional_refusals,
            key_conflicts,
            follower_reads,
            elections,
            unclean_elections,
            truncations,
            starts,
            duplicates,
            takeovers,
            damaged,
            repaired,
            journal_checkpoints,
            topics_deleted,
            commits,
            assigned,
            assigned_by_consumer_protocol,
            assigned_in_mixed_groups,
            conversions,
            conversions_between_rounds,
            static_returns,
            fault_free_restarts,
            groups_deleted,
            final_answers,
            vanished_brokers,
            transactions,
            moves,
            recoveries,
            upgrades,
            refused_levels,
            remote,
            queue,
            link,
            schemas,
        } = self.counts;
        write!(
            f,
            "{} seeds, each: {:.0} steps with faults, {:.0} in all, {:.0} events; {:.1} faults, \
             {:.1} acknowledged, {:.1} follower reads, {:.2} elections, {:.3} unclean, {:.2} truncations, {:.2} starts, \
             {:.2} duplicates, {:.3} takeovers, \
             {:.3} damaged, {:.3} repaired, {:.1} journal checkpoints, \
             {:.3} topics and {:.3} groups deleted, {:.1} commits, {:.1} partitions \
             assigned to members ({:.2} with the consumer protocol, {:.2} to classic members of mixed groups), \
             {:.3} conversions ({:.3} between two rounds), {:.3} returns of static members, {:.2} fault-free restarts, \
             {:.3} final answers, {:.3} vanished brokers, {:.2} transactions, {:.2} moves, \
             {:.2} recoveries, {:.1} conditional appends ({:.2} retries), {:.1} refused ({:.1} for their keys)",
            self.seeds,
            average(steps_with_faults),
            average(steps),
            average(events),
            average(faults),
            average(acked),
            average(follower_reads),
            average(elections),
            average(unclean_elections),
            average(truncations),
            average(starts),
            average(duplicates),
            average(takeovers),
            average(damaged),
            average(repaired),
            average(journal_checkpoints),
            average(topics_deleted),
            average(groups_deleted),
            average(commits),
            average(assigned),
            average(assigned_by_consumer_protocol),
            average(assigned_in_mixed_groups),
            average(conversions),
            average(conversions_between_rounds),
            average(static_returns),
            average(fault_free_restarts),
            average(final_answers),
            average(vanished_brokers),
            average(transactions),
            average(moves),
            average(recoveries),
            average(conditional_appends),
            average(conditional_retries),
            average(conditional_refusals),
            average(key_conflicts)
        )?;

        if upgrades > 0 {
            write!(
                f,
                "; in all seeds: {upgrades} upgrades, {refused_levels} refusals of the old release"
            )?;
        }
        if queue.deliveries > 0 {
            write!(f, "; in all seeds: {queue:?}")?;
        }
        if link.rounds > 0 {
            write!(f, "; in all seeds: {link:?}")?;
        }
        if schemas.registrations > 0 {
            write!(f, "; in all seeds: {schemas:?}")?;
        }
        if remote.objects > 0 {
            write!(f, "; in all seeds: {remote:?}")?;
        }
        Ok(())
    }
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let seed = self.seed;
        let steps = self.steps;
        writeln!(f, "seed {seed}: {}", self.violation)?;
        f.write_str(&self.trace)?;
        write!(
            f,
            "to repeat it with the whole trace: SIM_TRACE=1 STEPS={steps} SEEDS={seed}..{} cargo test -p quorate-sim --test sim_cluster seeds_hold -- --exact --nocapture",
            seed + 1
        )
    }
}
