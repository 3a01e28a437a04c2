//! Tests our use of openraft: three voters on the real sled store, with faults drawn from a seed,
//! while clients propose.
//!
//! Checked after every seed:
//! - An index has one entry forever: the rolling hash after it is the same on every member and in
//!   every life, and all last images have equal bytes.
//! - The applied index never falls within a life, and a directory's snapshot never over its lives.
//!   The last images have every entry that any member ever applied.
//! - Every acknowledged proposal is in the last image exactly once. A proposal that failed with
//!   `NotCommitted` or `NotLeader` is not in it.
//! - No voter votes for two candidates in a term, and no term has two leaders.
//!
//! The faults:
//! - A killed voter leaves its directory as the kernel had it before or after a sync of the Raft
//!   log. After a power loss, sled's files are as of the last sync ([`power`]).
//! - A wiped voter comes back with an empty directory, as another member.
//! - The calls to a voter, from it, or both are refused, get lost, or lose their answers ([`net`]).
//! - A directory is restored from a backup.
//! - A second process starts with the id of a voter, on an empty disk or a copy of its directory.
//! - A change of voters is interrupted by one of these faults ([`voter_changes`]).
//!
//! Not tested here: writes after the last sync that reach the disk in part or in another order,
//! disks that lose synced data, and directory entries lost with the power (for those see
//! `sync_trace_tests` and `store_tests`). A seed fixes the faults and their order, but not how the
//! threads run.
//!
//! More seeds: `SEEDS=0..50 cargo test -p quorate-quorum --lib fault_tests -- --nocapture`.

mod brokers;
mod clients;
mod duplicates;
mod joining;
mod mutants;
mod net;
pub(crate) mod power;
mod record;
mod script;
mod voter;
mod voter_changes;

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use openraft::errors::Fatal;

use record::Record;
use script::Script;

/// The seeds of a normal run.
const SEEDS: Range<u64> = 0..2;
/// Far longer than any step takes, even on a busy machine.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

fn seeds(default: Range<u64>) -> Range<u64> {
    let Ok(range) = std::env::var("SEEDS") else {
        return default;
    };
    let parsed = range
        .split_once("..")
        .and_then(|(from, to)| Some(from.parse().ok()?..to.parse().ok()?));
    parsed.unwrap_or_else(|| panic!("SEEDS={range:?} must have the form FROM..TO"))
}

#[test]
fn voters_that_are_killed_wiped_and_cut_off_lose_nothing() {
    run_seeds(SEEDS, Script::run);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_state_machines_error_is_reported_even_if_raft_fails_first() {
    let script = Script::begin(Arc::new(Record::default())).await;
    let handle = script.handle(0);
    let cause = "an entry cannot be applied".to_owned();
    *handle.core.view.error.lock() = Some(cause.clone());

    let mut metrics = handle.core.metrics();
    metrics.running_state = Err(Fatal::Stopped);
    handle.core.on_metrics(&metrics);

    assert_eq!(*handle.failure().borrow(), Some(cause));
}

/// Runs a script for each seed, two at a time, and fails at the first violation. `script` returns a summary.
fn run_seeds<F: Future<Output = String>>(
    default: Range<u64>,
    script: impl Fn(u64, Arc<Record>) -> F,
) {
    let script = &script;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap();
    let all: Vec<u64> = seeds(default).collect();
    for concurrent in all.chunks(2) {
        let runs = concurrent.iter().map(|seed| async move {
            let record = Arc::new(Record::default());
            let summary = script(*seed, Arc::clone(&record)).await;
            (*seed, summary, record.violations())
        });
        for (seed, summary, violations) in runtime.block_on(futures::future::join_all(runs)) {
            println!("seed {seed}: {summary}");
            assert!(
                violations.is_empty(),
                "seed {seed}: {violations:#?}\nto repeat: SEEDS={seed}..{} cargo test -p \
                 quorate-quorum --lib fault_tests",
                seed + 1
            );
        }
    }
}
