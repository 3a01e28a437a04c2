//! The load of `bench failover`: steady open-loop writes to all partitions. It measures the gaps in
//! their acknowledgements around leader changes, and finally checks that the log holds every
//! acknowledged record.
//!
//! A gap is the longest time without an acknowledgement in any one partition: as long as the
//! unluckiest client waits.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use quorate_client::Client;
use quorate_macros::boxed;
use quorate_types::NodeId;
use tokio::time::{Instant, interval, sleep};

use crate::history::check;
use crate::monitor::Monitor;
use crate::reader::read_from;
use crate::report::{FailoverReport, Gap, LoadFailed, Report, millis};
use crate::writer::{LeaderChange, Writer, WriterOptions};

/// The longest wait for the cluster.
const WAIT_LIMIT: Duration = Duration::from_secs(60);
/// A failover is over once every partition has acknowledged a record this long after the kill.
const SETTLED_AFTER: Duration = Duration::from_millis(1_500);
/// Roughly how often records are sent. At high rates, several are sent at a time.
const TICK_SECONDS: f64 = 0.002;
const KEYS_PER_PARTITION: u64 = 20;
/// How many violations the report shows in full.
const VIOLATIONS_SHOWN: usize = 10;

/// Options of a failover load.
#[derive(Debug, Clone)]
pub struct FailoverOptions {
    /// The topic, which must exist. Nothing else may write to it.
    pub topic: String,
    /// Records per second, above 0.
    pub rate: f64,
    /// Latencies and gaps during this first part do not count.
    pub warm_up: Duration,
    /// The length of the measured part. It ends then even if some kills are missing.
    pub duration: Duration,
}

/// Which nodes are killed, and how often.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KillPlan {
    /// The number of kills.
    pub kills: u32,
    /// Whether the node of the active controller is killed in its turn, too.
    pub controller: bool,
}

/// Kills and restarts nodes.
pub trait Nodes: Send {
    /// Kills a node with SIGKILL.
    fn kill(&mut self, node: NodeId) -> impl Future<Output = io::Result<()>> + Send;

    /// Starts the node again.
    fn start(&mut self, node: NodeId) -> impl Future<Output = io::Result<()>> + Send;
}

/// Writes, and kills one node after the other, each time after all replicas are in sync again.
///
/// # Errors
/// [`LoadFailed`] if the cluster does not recover in time, or the log could not be checked.
pub async fn failover(
    client: &Client,
    options: &FailoverOptions,
    plan: KillPlan,
    nodes: &mut impl Nodes,
    monitor: &Arc<Monitor>,
) -> Result<Report, LoadFailed> {
    let run = FailoverRun::start(client, options, monitor).await?;
    let mut gaps = Vec::new();
    let mut before = None;
    for _ in 0..plan.kills {
        if monitor.stop.is_cancelled() || run.measure_from.elapsed() >= options.duration {
            break;
        }
        run.wait_until_in_sync().await?;
        run.wait_until_acknowledged_after(Instant::now()).await?;
        let (node, controller) = run.next_node(plan, before).await?;
        before = Some(node);
        let at = Instant::now();
        let failed = |what| move |source| LoadFailed::Node { node, what, source };
        nodes.kill(node).await.map_err(failed("killed"))?;
        let recovered = tokio::select! {
            recovered = run.wait_until_acknowledged_after(at + SETTLED_AFTER) => Some(recovered),
            () = monitor.stop.cancelled() => None,
        };
        let gap = run.writer.gaps(at).into_values().max().unwrap_or_default();
        // Restart the node whatever happened.
        nodes.start(node).await.map_err(failed("started"))?;
        if let Some(result) = recovered {
            result?;
            gaps.push(Gap {
                gap_ms: millis(gap),
                partitions: partitions(&run.writer.leader_changes(at)),
                open: false,
                killed: Some(node.get()),
                controller: Some(controller),
            });
        }
    }
    run.wait_until_in_sync().await?;
    let missing = u64::from(plan.kills).saturating_sub(gaps.len() as u64);
    run.finish(gaps, missing, monitor).await
}

/// Writes, and watches for leader changes that something else causes.
///
/// # Errors
/// [`LoadFailed`] if the load could not start, or the log could not be checked.
#[boxed]
pub async fn watch_failovers(
    client: &Client,
    options: &FailoverOptions,
    monitor: &Arc<Monitor>,
) -> Result<Report, LoadFailed> {
    let run = FailoverRun::start(client, options, monitor).await?;
    tokio::select! {
        () = sleep(options.duration) => {}
        () = monitor.stop.cancelled() => {}
    }
    let open = run.writer.stalled(run.measure_from, SETTLED_AFTER);
    let gaps = gaps_of_events(run.writer.leader_changes(run.measure_from), open);
    run.finish(gaps, 0, monitor).await
}

fn partitions(changes: &[LeaderChange]) -> Vec<u32> {
    let mut partitions: Vec<u32> = changes.iter().map(|c| c.partition.get()).collect();
    partitions.sort_unstable();
    partitions.dedup();
    partitions
}

/// Merges leader changes that overlap in time into one gap, because they belong to one event. Those
/// in `open` have not ended.
fn gaps_of_events(mut changes: Vec<LeaderChange>, open: Vec<LeaderChange>) -> Vec<Gap> {
    changes.extend(&open);
    changes.sort_by_key(|change| change.last);
    let mut events: Vec<(Instant, Vec<LeaderChange>)> = Vec::new();
    for change in changes {
        match events.last_mut() {
            Some((until, event)) if change.last < *until => {
                *until = change.next.max(*until);
                event.push(change);
            }
            _ => events.push((change.next, vec![change])),
        }
    }
    let longest = |event: &[LeaderChange]| event.iter().map(|c| c.next - c.last).max();
    let gap = |(_, event): (Instant, Vec<LeaderChange>)| Gap {
        gap_ms: millis(longest(&event).unwrap_or_default()),
        partitions: partitions(&event),
        open: event.iter().any(|change| open.contains(change)),
        killed: None,
        controller: None,
    };
    events.into_iter().map(gap).collect()
}

/// A running writer, and the time from which it is measured.
struct FailoverRun {
    client: Client,
    topic: String,
    writer: Writer,
    /// The end offsets of the partitions before the load.
    starts: BTreeMap<u32, i64>,
    measure_from: Instant,
}

impl FailoverRun {
    async fn start(
        client: &Client,
        options: &FailoverOptions,
        monitor: &Arc<Monitor>,
    ) -> Result<Self, LoadFailed> {
        let topic = &options.topic;
        let starts = retry_until_ok("the end offset of every partition", || async {
            let answer = client.describe_topic(topic).await;
            let described = answer.map_err(|error| error.to_string())?;
            let ends = described.partitions.iter();
            ends.map(|p| Some((p.partition.unsigned_abs(), p.high_watermark?)))
                .collect::<Option<BTreeMap<u32, i64>>>()
                .ok_or_else(|| "a leader has no high watermark yet".to_owned())
        })
        .await?;
        let records = (options.rate * TICK_SECONDS).round().max(1.0);
        let partitions = u32::try_from(starts.len()).unwrap_or(u32::MAX);
        let started = Instant::now();
        let writer = Writer::start(
            client,
            WriterOptions {
                topic: topic.clone(),
                partitions,
                keys: KEYS_PER_PARTITION * u64::from(partitions),
                records: records as u32,
                every: Duration::from_secs_f64(records / options.rate),
            },
        );
        let mut run = Self {
            client: client.clone(),
            topic: topic.clone(),
            writer,
            starts,
            measure_from: started,
        };
        run.wait_until_acknowledged_after(started).await?;
        tokio::select! {
            () = sleep(options.warm_up) => {}
            () = monitor.stop.cancelled() => {}
        }
        run.measure_from = Instant::now();
        run.writer.measure_from(run.measure_from);
        Ok(run)
    }

    /// Waits until every partition has acknowledged a record after `at`.
    async fn wait_until_acknowledged_after(&self, at: Instant) -> Result<(), LoadFailed> {
        retry_until_ok("every partition to acknowledge a record", || async {
            let so_far = self.writer.acknowledged();
            let all = self.writer.all_acknowledged_after(at);
            all.then_some(())
                .ok_or(format!("{so_far} records acknowledged so far"))
        })
        .await
    }

    async fn wait_until_in_sync(&self) -> Result<(), LoadFailed> {
        retry_until_ok("every replica to be in sync", || async {
            let answer = self.client.describe_topic(&self.topic).await;
            let described = answer.map_err(|error| error.to_string())?;
            let mut partitions = described.partitions.iter();
            match partitions
                .find(|p| p.leader.is_none() || p.isr.len() + p.adding.len() < p.replicas.len())
            {
                None => Ok(()),
                Some(p) => Err(format!("partition {} has ISR {:?}", p.partition, p.isr)),
            }
        })
        .await
    }

    /// The next node to kill after `before`, and whether it runs the active controller.
    async fn next_node(
        &self,
        plan: KillPlan,
        before: Option<NodeId>,
    ) -> Result<(NodeId, bool), LoadFailed> {
        retry_until_ok("an active controller", || async {
            let answer = self.client.describe_cluster().await;
            let cluster = answer.map_err(|error| error.to_string())?;
            let controller = cluster.controller.ok_or("no controller is active")?;
            let all = cluster.brokers.iter().map(|broker| broker.node_id);
            let mut nodes: Vec<u32> = all
                .filter(|node| plan.controller || *node != controller)
                .collect();
            nodes.sort_unstable();
            let after = before.map_or(0, NodeId::get);
            let found = nodes.iter().find(|node| **node > after).or(nodes.first());
            let next = *found.ok_or("there is no other node to kill")?;
            Ok((NodeId::new(next), next == controller))
        })
        .await
    }

    async fn finish(
        mut self,
        gaps: Vec<Gap>,
        kills_missing: u64,
        monitor: &Monitor,
    ) -> Result<Report, LoadFailed> {
        let leader_changes = self.writer.leader_changes(self.measure_from).len() as u64;
        let took = self.measure_from.elapsed();
        self.writer.stop_and_wait().await?;
        let measured = self.writer.stats();
        let acknowledged = self.writer.acknowledged();
        let history = self.writer.finish().await?;
        let stored = read_from(&self.client, &self.topic, &self.starts).await?;
        let violations = check(&history, &stored);
        let unknown = history.len() as u64 - acknowledged;
        let records = measured.latencies.count();
        let shown = violations
            .iter()
            .take(VIOLATIONS_SHOWN)
            .map(|v| format!("{v:?}"));
        let mut report = Report {
            records,
            warm_up_records: acknowledged - records,
            failed: unknown + violations.len() as u64,
            first_error: measured.first_error.map(|error| error.to_string()),
            latency: measured.latencies.percentiles(),
            behind_ms: Some(millis(measured.behind)),
            stopped_early: monitor.stop.is_cancelled(),
            failover: Some(FailoverReport {
                gaps_ms: gaps.iter().map(|gap| gap.gap_ms).collect(),
                gaps,
                kills_missing,
                leader_changes,
                violations: violations.len() as u64,
                violations_seen: shown.collect(),
                checked: acknowledged,
            }),
            ..Report::default()
        };
        report.set_rates(measured.bytes, took);
        Ok(report)
    }
}

/// Repeats `attempt` until it succeeds or [`WAIT_LIMIT`] has passed.
async fn retry_until_ok<T, F>(
    what: &'static str,
    mut attempt: impl FnMut() -> F,
) -> Result<T, LoadFailed>
where
    F: Future<Output = Result<T, String>>,
{
    let deadline = Instant::now() + WAIT_LIMIT;
    let mut again = interval(Duration::from_millis(20));
    loop {
        again.tick().await;
        match attempt().await {
            Ok(value) => return Ok(value),
            Err(why) if Instant::now() >= deadline => {
                let seconds = WAIT_LIMIT.as_secs();
                return Err(LoadFailed::NotInTime { what, seconds, why });
            }
            Err(_not_yet) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_types::PartitionId;

    #[test]
    fn overlapping_leader_changes_are_one_event_with_its_longest_gap() {
        let begin = Instant::now();
        let change = |partition, last, next| LeaderChange {
            partition: PartitionId::new(partition),
            last: begin + Duration::from_millis(last),
            next: begin + Duration::from_millis(next),
        };
        let changes = vec![
            change(2, 5_000, 5_020),
            change(4, 1_100, 1_900),
            change(1, 1_000, 1_300),
            change(1, 1_250, 1_400),
        ];
        let found = |open| {
            let gaps = gaps_of_events(changes.clone(), open).into_iter();
            gaps.map(|gap| (gap.gap_ms, gap.partitions, gap.open))
                .collect::<Vec<_>>()
        };
        let ended = (800.0, vec![1, 4], false);
        assert_eq!(found(Vec::new()), [ended.clone(), (20.0, vec![2], false)]);
        // A partition that never recovered belongs to the event in which it failed.
        let open = vec![change(3, 5_010, 9_000)];
        assert_eq!(found(open), [ended, (3_990.0, vec![2, 3], true)]);
    }
}
