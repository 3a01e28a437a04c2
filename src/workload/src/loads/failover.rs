//! The load of `bench failover`: writes to all partitions at a fixed rate. It measures the gaps in
//! their acknowledgments around leader changes, and finally checks that the log holds every
//! acknowledged record.
//!
//! A gap is the longest time without an acknowledgment in any single partition, which is how long the worst-affected
//! client waits.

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

/// The maximum time to wait for the cluster to reach a state.
const WAIT_LIMIT: Duration = Duration::from_secs(60);
/// A failover is over once every partition has acknowledged a record at least this long after the kill.
const SETTLED_AFTER: Duration = Duration::from_millis(1_500);
/// The approximate interval between sends. At high rates, several records are sent at a time.
const TICK_SECONDS: f64 = 0.002;
const KEYS_PER_PARTITION: u64 = 20;
/// The maximum number of violations that the report shows in full.
const VIOLATIONS_SHOWN: usize = 10;

/// Options of a failover load.
#[derive(Debug, Clone)]
pub struct FailoverOptions {
    /// The topic, which must exist. Nothing else may write to it.
    pub topic: String,
    /// Records per second, above 0.
    pub rate: f64,
    /// The length of the warm-up, whose latencies and gaps are not counted.
    pub warm_up: Duration,
    /// The maximum length of the measured part. The load ends then even if some kills remain.
    pub duration: Duration,
}

/// Which nodes are killed, and how often.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KillPlan {
    /// The number of kills.
    pub kills: u32,
    /// Whether the node of the active controller is among those to kill.
    pub controller: bool,
}

/// Kills and restarts nodes.
pub trait Nodes: Send {
    /// Kills a node with SIGKILL.
    fn kill(&mut self, node: NodeId) -> impl Future<Output = io::Result<()>> + Send;

    /// Starts the node again.
    fn start(&mut self, node: NodeId) -> impl Future<Output = io::Result<()>> + Send;
}

/// Writes records while killing one node after another. Before each kill, waits until all replicas are in sync.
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
    let mut previous = None;
    for _ in 0..plan.kills {
        if monitor.stop.is_cancelled() || run.measure_from.elapsed() >= options.duration {
            break;
        }

        run.wait_until_in_sync().await?;
        run.wait_until_acknowledged_after(Instant::now()).await?;
        let (node, was_controller) = run.next_node(plan, previous).await?;
        previous = Some(node);

        let killed_at = Instant::now();
        let node_error = |what| move |source| LoadFailed::Node { node, what, source };
        nodes.kill(node).await.map_err(node_error("killed"))?;
        let recovery = tokio::select! {
            recovery = run.wait_until_acknowledged_after(killed_at + SETTLED_AFTER) => Some(recovery),
            () = monitor.stop.cancelled() => None,
        };
        let gap = run
            .writer
            .gaps(killed_at)
            .into_values()
            .max()
            .unwrap_or_default();

        // Restart the node even if the cluster did not recover.
        nodes.start(node).await.map_err(node_error("started"))?;
        if let Some(result) = recovery {
            result?;
            gaps.push(Gap {
                gap_ms: millis(gap),
                partitions: partitions(&run.writer.leader_changes(killed_at)),
                open: false,
                killed: Some(node.get()),
                controller: Some(was_controller),
            });
        }
    }

    run.wait_until_in_sync().await?;
    let missing = u64::from(plan.kills).saturating_sub(gaps.len() as u64);
    run.finish(gaps, missing, monitor).await
}

/// Writes records, and measures the gaps of leader changes that have an external cause.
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
    let stalled = run.writer.stalled(run.measure_from, SETTLED_AFTER);
    let gaps = gaps_of_events(run.writer.leader_changes(run.measure_from), stalled);
    run.finish(gaps, 0, monitor).await
}

fn partitions(changes: &[LeaderChange]) -> Vec<u32> {
    let mut partitions: Vec<u32> = changes
        .iter()
        .map(|change| change.partition.get())
        .collect();
    partitions.sort_unstable();
    partitions.dedup();
    partitions
}

/// Merges leader changes that overlap in time into one gap, because they belong to one event. `stalled` has an entry
/// for each partition that is still not acknowledging records.
fn gaps_of_events(mut changes: Vec<LeaderChange>, stalled: Vec<LeaderChange>) -> Vec<Gap> {
    changes.extend(&stalled);
    changes.sort_by_key(|change| change.last);

    // Each event is the time at which it ended, and its changes. A change lasts from `change.last`, the last
    // acknowledgment by the old leader, to `change.next`, the first one by the new leader.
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

    let longest =
        |event: &[LeaderChange]| event.iter().map(|change| change.next - change.last).max();
    let gap = |(_, event): (Instant, Vec<LeaderChange>)| Gap {
        gap_ms: millis(longest(&event).unwrap_or_default()),
        partitions: partitions(&event),
        open: event.iter().any(|change| stalled.contains(change)),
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
            let response = client.describe_topic(topic).await;
            let description = response.map_err(|error| error.to_string())?;
            let ends = description.partitions.iter();
            ends.map(|partition| {
                Some((
                    partition.partition.unsigned_abs(),
                    partition.high_watermark?,
                ))
            })
            .collect::<Option<BTreeMap<u32, i64>>>()
            .ok_or_else(|| "a leader has no high watermark yet".to_owned())
        })
        .await?;

        let records = (options.rate * TICK_SECONDS).round().max(1.0);
        let partitions = u32::try_from(starts.len()).unwrap_or(u32::MAX);
        let start = Instant::now();
        let writer = Writer::start(
            client,
            WriterOptions {
                topic: topic.clone(),
                partitions,
                keys: KEYS_PER_PARTITION * u64::from(partitions),
                records: records as u32,
                interval: Duration::from_secs_f64(records / options.rate),
            },
        );

        let mut run = Self {
            client: client.clone(),
            topic: topic.clone(),
            writer,
            starts,
            measure_from: start,
        };

        run.wait_until_acknowledged_after(start).await?;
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
            let count = self.writer.acknowledged();
            let is_done = self.writer.all_acknowledged_after(at);
            is_done
                .then_some(())
                .ok_or(format!("{count} records acknowledged so far"))
        })
        .await
    }

    async fn wait_until_in_sync(&self) -> Result<(), LoadFailed> {
        retry_until_ok("every replica to be in sync", || async {
            let response = self.client.describe_topic(&self.topic).await;
            let description = response.map_err(|error| error.to_string())?;
            let mut partitions = description.partitions.iter();
            match partitions.find(|partition| {
                partition.leader.is_none()
                    || partition.isr.len() + partition.adding.len() < partition.replicas.len()
            }) {
                None => Ok(()),
                Some(partition) => Err(format!(
                    "partition {} has ISR {:?}",
                    partition.partition, partition.isr
                )),
            }
        })
        .await
    }

    /// Returns the node to kill after `previous`, and whether it runs the active controller.
    async fn next_node(
        &self,
        plan: KillPlan,
        previous: Option<NodeId>,
    ) -> Result<(NodeId, bool), LoadFailed> {
        retry_until_ok("an active controller", || async {
            let response = self.client.describe_cluster().await;
            let cluster = response.map_err(|error| error.to_string())?;
            let controller = cluster.controller.ok_or("no controller is active")?;
            let node_ids = cluster.brokers.iter().map(|broker| broker.node_id);
            let mut nodes: Vec<u32> = node_ids
                .filter(|node| plan.controller || *node != controller)
                .collect();
            nodes.sort_unstable();

            let previous_id = previous.map(NodeId::get);
            let next = nodes
                .iter()
                .find(|node| Some(**node) > previous_id)
                .or(nodes.first());
            let next = *next.ok_or("there is no other node to kill")?;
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
        let elapsed = self.measure_from.elapsed();
        self.writer.stop_and_wait().await?;
        let stats = self.writer.stats();
        let acknowledged = self.writer.acknowledged();
        let history = self.writer.finish().await?;
        let stored_records = read_from(&self.client, &self.topic, &self.starts).await?;

        let violations = check(&history, &stored_records);
        let unknown = history.len() as u64 - acknowledged;
        let records = stats.latencies.count();
        let examples = violations
            .iter()
            .take(VIOLATIONS_SHOWN)
            .map(|violation| format!("{violation:?}"));

        let mut report = Report {
            records,
            warm_up_records: acknowledged - records,
            failed: unknown + violations.len() as u64,
            first_error: stats.first_error.map(|error| error.to_string()),
            latency: stats.latencies.percentiles(),
            behind_ms: Some(millis(stats.behind)),
            stopped_early: monitor.stop.is_cancelled(),
            failover: Some(FailoverReport {
                gaps_ms: gaps.iter().map(|gap| gap.gap_ms).collect(),
                gaps,
                kills_missing,
                leader_changes,
                violations: violations.len() as u64,
                first_violations: examples.collect(),
                checked: acknowledged,
            }),
            ..Report::default()
        };
        report.set_rates(stats.bytes, elapsed);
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
    let mut ticker = interval(Duration::from_millis(20));
    loop {
        ticker.tick().await;
        match attempt().await {
            Ok(value) => return Ok(value),
            Err(why) if Instant::now() >= deadline => {
                let seconds = WAIT_LIMIT.as_secs();
                return Err(LoadFailed::NotInTime { what, seconds, why });
            }
            Err(_) => {}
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
