//! Runs the planner on the active controller, and asks the brokers for their loads (OPS-4, OPS-15).

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::{StreamExt, stream};
use quorate_balance::{BalanceTiming, BrokerLoad, Loads, Plan, Planner};
use quorate_macros::boxed;
use quorate_metadata::{Command, MetadataImage};
use quorate_quorum::QuorumHandle;
use quorate_types::{Endpoint, NodeId, Term, Timestamp};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tracing::debug;

/// How often the planner looks whether it has to run.
const LOOK_INTERVAL: Duration = Duration::from_millis(500);
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a broker may take to report its load.
const LOAD_TIMEOUT: Duration = Duration::from_secs(2);
/// Brokers that are asked at a time.
const MAX_ASKED: usize = 64;

/// Asks brokers for their loads.
#[async_trait]
pub trait LoadSource: Send + Sync {
    /// Asks the broker at this internal address. `None` if it does not answer.
    async fn load(&self, at: &Endpoint) -> Option<BrokerLoad>;
}

/// The planner's last run, while this node is the active controller.
pub type LastPlan = watch::Sender<Option<Arc<Plan>>>;

/// Adds the reports of these brokers to `loads`, as of `now`. Leaves out those that are gone, or take longer than `patience`.
#[boxed]
pub async fn gather_loads(
    source: &dyn LoadSource,
    image: &MetadataImage,
    nodes: Vec<NodeId>,
    patience: Duration,
    (loads, now): (&mut Loads, Duration),
) {
    let ask = |node| async move {
        let broker = image.broker(node).filter(|known| !known.is_gone())?;
        Some((
            node,
            timeout(patience, source.load(&broker.internal))
                .await
                .ok()??,
        ))
    };
    let mut answers = stream::iter(nodes).map(ask).buffer_unordered(MAX_ASKED);
    while let Some(answer) = answers.next().await {
        if let Some((node, load)) = answer {
            loads.add(node, load, now);
        }
    }
}

/// Plans whenever this node leads the quorum. Never returns.
#[boxed]
pub async fn run_planner(quorum: QuorumHandle, source: Arc<dyn LoadSource>, last: LastPlan) {
    let mut leadership = quorum.leadership();
    loop {
        let elected = leadership
            .wait_for(|now| now.is_self)
            .await
            .map(|now| now.term);
        let Ok(term) = elected else {
            return std::future::pending().await;
        };
        tokio::select! {
            _ = leadership.wait_for(|now| !now.is_self || now.term != term) => {}
            () = plan_in_term(&quorum, &*source, &last, term) => {}
        }
        last.send_replace(None);
    }
}

/// Whether a move has ended, or a broker or a setting has changed.
fn calls_for_a_run(old: &MetadataImage, new: &MetadataImage) -> bool {
    let states = |image: &MetadataImage| {
        let brokers = image.brokers().values();
        brokers
            .map(|it| (it.node, it.epoch, it.state, it.mark, it.disk))
            .collect::<Vec<_>>()
    };
    old.settings() != new.settings()
        || !old.moves().ptr_eq(new.moves()) && !old.moves().is_subset(new.moves())
        || !old.brokers().ptr_eq(new.brokers()) && states(old) != states(new)
}

async fn plan_in_term(quorum: &QuorumHandle, source: &dyn LoadSource, last: &LastPlan, term: Term) {
    let (timing, start) = (BalanceTiming::default(), Instant::now());
    let mut planner = Planner::new(timing);
    let (mut seen, mut runs_at, mut asks_at) = (quorum.image(), start, start);
    loop {
        // Also at first: a failover needs the processor.
        sleep(LOOK_INTERVAL).await;
        let newest = quorum.image();
        let is_due = calls_for_a_run(&seen, &newest) || runs_at <= Instant::now();
        seen = newest;
        if !is_due {
            continue;
        }
        runs_at = Instant::now() + timing.interval.min(seen.settings().replace_after / 4);
        let asks_all = asks_at <= Instant::now();
        if asks_all {
            asks_at = Instant::now() + timing.load_interval;
        }
        let brokers = seen.brokers().keys().copied();
        let nodes = brokers
            .filter(|node| asks_all || planner.loads.of(*node).is_none())
            .collect();
        let into = (&mut planner.loads, start.elapsed());
        gather_loads(source, &seen, nodes, LOAD_TIMEOUT, into).await;
        let image = quorum.image();
        let run = tokio::task::spawn_blocking(move || {
            let plan = planner.plan(&image, start.elapsed(), Timestamp::now());
            (planner, plan)
        });
        let Ok((returned, plan)) = run.await else {
            return;
        };
        planner = returned;
        propose(quorum, term, &plan).await;
        if !plan.changes.is_empty() {
            // Short moves begin and end between two looks.
            runs_at = runs_at.min(Instant::now() + LOOK_INTERVAL);
        }
        last.send_replace(Some(Arc::new(plan)));
    }
}

async fn propose(quorum: &QuorumHandle, term: Term, plan: &Plan) {
    let voters = quorum.describe().voters;
    let emptied = plan.emptied.iter().copied();
    let observers = emptied.filter(|(node, _)| voters.iter().all(|voter| voter.id.node != *node));
    let mut commands: Vec<_> = observers
        .map(|(node, epoch)| Command::ForgetBroker { node, epoch })
        .collect();
    if !plan.changes.is_empty() {
        let changes = plan.changes.clone();
        commands.push(Command::AlterReplicas { changes });
    }
    for command in commands {
        // The next run finds what is still to do.
        if let Err(error) = quorum
            .propose_in_term(term, vec![command], PROPOSE_TIMEOUT)
            .await
        {
            debug!(%error, "the quorum did not decide a proposal of the planner");
        }
    }
}
