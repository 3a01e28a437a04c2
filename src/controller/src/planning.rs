//! Runs the replica planner on the active controller, and collects the brokers' load reports for it (OPS-4, OPS-15).

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::{StreamExt, stream};
use quorate_balance::{BalanceTiming, BrokerLoad, Loads, Plan, Planner, VoterReplacement};
use quorate_macros::boxed;
use quorate_metadata::{Command, MetadataImage};
use quorate_quorum::QuorumHandle;
use quorate_types::{Endpoint, NodeId, Term, Timestamp};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, info, warn};

use crate::terms::run_in_next_term;

/// The interval between checks of whether the planner needs to run.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a broker may take to report its load.
const LOAD_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of brokers whose load is requested at a time.
const MAX_CONCURRENT_REQUESTS: usize = 64;

/// Requests load reports from brokers.
#[async_trait]
pub trait LoadSource: Send + Sync {
    /// Requests the report of the broker at this internal address. Returns `None` if it does not respond.
    async fn load(&self, address: &Endpoint) -> Option<BrokerLoad>;
}

/// Publishes the planner's latest plan, or `None` unless this node is the active controller.
pub type LastPlan = watch::Sender<Option<Arc<Plan>>>;

/// Requests the load reports of `nodes` and adds them to `loads` with the time `now`. Skips brokers that are gone or do
/// not respond within `request_timeout`.
#[boxed]
pub async fn gather_loads(
    source: &dyn LoadSource,
    image: &MetadataImage,
    nodes: Vec<NodeId>,
    request_timeout: Duration,
    loads: &mut Loads,
    now: Duration,
) {
    let request = |node| async move {
        let broker = image.broker(node).filter(|broker| !broker.is_gone())?;
        let response = timeout(request_timeout, source.load(&broker.internal)).await;
        Some((node, response.ok()??))
    };

    let mut reports = stream::iter(nodes)
        .map(request)
        .buffer_unordered(MAX_CONCURRENT_REQUESTS);
    while let Some(report) = reports.next().await {
        if let Some((node, load)) = report {
            loads.add(node, load, now);
        }
    }
}

/// Runs the planner whenever this node leads the quorum. Never returns.
#[boxed]
pub async fn run_planner(quorum: QuorumHandle, source: Arc<dyn LoadSource>, last_plan: LastPlan) {
    loop {
        let plan = |term| plan_in_term(&quorum, &*source, &last_plan, term);
        run_in_next_term(&quorum, plan).await;
        last_plan.send_replace(None);
    }
}

/// Whether a move has ended, or a broker or a setting has changed.
fn needs_replanning(old: &MetadataImage, new: &MetadataImage) -> bool {
    let states = |image: &MetadataImage| {
        let brokers = image.brokers().values();
        brokers
            .map(|broker| {
                (
                    broker.node,
                    broker.epoch,
                    broker.state,
                    broker.mark,
                    broker.disk,
                )
            })
            .collect::<Vec<_>>()
    };
    // `ptr_eq` is a shortcut that skips the comparison of an unchanged map.
    let has_move_ended = || !old.moves().ptr_eq(new.moves()) && !old.moves().is_subset(new.moves());
    let has_broker_changed = || !old.brokers().ptr_eq(new.brokers()) && states(old) != states(new);
    old.settings() != new.settings() || has_move_ended() || has_broker_changed()
}

async fn plan_in_term(
    quorum: &QuorumHandle,
    source: &dyn LoadSource,
    last_plan: &LastPlan,
    term: Term,
) {
    let timing = BalanceTiming::default();
    let start = Instant::now();
    let mut planner = Planner::new(timing);
    let mut last_image = quorum.image();
    let mut next_run = start;
    let mut next_load_refresh = start;

    loop {
        // Sleep before the first run too, to leave the CPU to the failover that made this node the controller.
        sleep(POLL_INTERVAL).await;

        let image = quorum.image();
        let is_due = needs_replanning(&last_image, &image) || next_run <= Instant::now();
        last_image = image;
        if !is_due {
            continue;
        }
        next_run = Instant::now() + timing.interval.min(last_image.settings().replace_after / 4);

        // Between full refreshes, request only the loads that are still missing.
        let refresh_all = next_load_refresh <= Instant::now();
        if refresh_all {
            next_load_refresh = Instant::now() + timing.load_interval;
        }
        let now = start.elapsed();
        let brokers = last_image.brokers().keys().copied();
        let nodes = brokers
            .filter(|node| refresh_all || planner.needs_report(*node, now))
            .collect();
        gather_loads(
            source,
            &last_image,
            nodes,
            LOAD_TIMEOUT,
            &mut planner.loads,
            now,
        )
        .await;

        let image = quorum.image();
        let voters = quorum.describe().voting_nodes();
        let task = tokio::task::spawn_blocking(move || {
            let plan = planner.plan(&image, start.elapsed(), Timestamp::now());
            let replacement = planner.plan_voters(&image, &voters, start.elapsed());
            (planner, plan, replacement)
        });
        let Ok((updated_planner, plan, replacement)) = task.await else {
            return;
        };
        planner = updated_planner;

        propose(quorum, term, &plan).await;
        if !plan.changes.is_empty() || replacement.is_some() {
            // `needs_replanning` notices neither new voters nor a short move that begins and ends between two polls.
            next_run = next_run.min(Instant::now() + POLL_INTERVAL);
        }
        last_plan.send_replace(Some(Arc::new(plan)));

        if let Some(replacement) = replacement {
            // A leader that gives away its own vote loses its term, which cancels this function before the event is proposed.
            let quorum = quorum.clone();
            let task = tokio::spawn(async move { replace_voter(&quorum, replacement).await });
            let _panicked = task.await;
        }
    }
}

/// Moves a vote (OPS-22). A failure is not retried here, because the next run plans the replacement again.
async fn replace_voter(quorum: &QuorumHandle, replacement: VoterReplacement) {
    let VoterReplacement { old, new } = replacement;
    info!(%old, %new, "moving the vote of a dead or leaving controller");
    if let Err(error) = quorum.replace_voter(old, new).await {
        warn!(%old, %new, %error, "the vote of a dead or leaving controller has not moved");
        return;
    }

    // Nothing was replaced if an operator has changed the voters in the meantime.
    let voters = quorum.describe().voting_nodes();
    if voters.contains(&new) && !voters.contains(&old) {
        let command = Command::ReportVoters {
            voters: voters.into_iter().collect(),
            replaced: Some(old),
        };
        if let Err(error) = quorum.propose(vec![command], PROPOSE_TIMEOUT).await {
            warn!(%error, "the vote has moved, but the event may be missing");
        }
    }
}

/// Proposes the plan's moves, and the removal of leaving brokers that have no replicas left, unless they are voters.
async fn propose(quorum: &QuorumHandle, term: Term, plan: &Plan) {
    let voters = quorum.describe().voting_nodes();
    let emptied = plan.emptied_brokers.iter().copied();
    let non_voters = emptied.filter(|(node, _)| !voters.contains(node));
    let mut commands: Vec<_> = non_voters
        .map(|(node, epoch)| Command::UnregisterBroker { node, epoch })
        .collect();
    if !plan.changes.is_empty() {
        let changes = plan.changes.clone();
        commands.push(Command::AlterReplicas { changes });
    }

    for command in commands {
        // A failed proposal is not retried here, because the next run plans the change again.
        if let Err(error) = quorum
            .propose_in_term(term, vec![command], PROPOSE_TIMEOUT)
            .await
        {
            debug!(%error, "the quorum did not decide a proposal of the planner");
        }
    }
}
