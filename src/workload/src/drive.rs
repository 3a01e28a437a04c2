//! Drives a load that writes. A *sender* passes records to a [`Sink`], and gets back a *delivery* for each: a handle to
//! the record's future acknowledgment. Each sender runs on its own thread, so that pacing is exact and a slow send does
//! not delay other senders. For each delivery queue of a sender, a task called the *recorder* awaits the deliveries in
//! the order in which they were sent.
//!
//! An *open loop* sends at a fixed rate, and measures latency from a record's intended send time until its
//! acknowledgment arrives. A *closed loop* sends as fast as possible, and measures from the actual send time.

pub(crate) mod batch_sink;
pub(crate) mod request_sink;
pub(crate) mod schedule;

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorate_client::ClientError;
use tokio::runtime::Handle;
use tokio::sync::{Notify, mpsc};
use tokio::task::{JoinHandle, JoinSet};

use crate::drive::schedule::{ProducerSchedule, Schedule};
use crate::latencies::Latencies;
use crate::monitor::Monitor;
use crate::payload::Payload;
use crate::report::LoadFailed;

/// The maximum time to wait for pending deliveries after the schedule has ended.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum time to wait for pending deliveries after the load was stopped early.
const DRAIN_TIMEOUT_STOPPED: Duration = Duration::from_secs(5);
/// The maximum number of deliveries that are handed to a recorder in one block.
const BLOCK_RECORDS: usize = 1_024;
/// The interval at which a busy sender hands its deliveries to the recorders.
const HAND_OVER_INTERVAL: Duration = Duration::from_micros(500);
/// In a closed loop, up to this many records share one reading of the clock, unless the sender has waited.
const RECORDS_PER_CLOCK_READ: u64 = 16;
/// How often a sleeping sender checks whether it has to stop.
const STOP_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The destination of a sender's records.
pub(crate) trait Sink: Send + 'static {
    /// The delivery of one record.
    type Delivery: PendingDelivery;

    /// The delivery queue of the next record, below [`queue_count`](Sink::queue_count).
    fn next_queue(&mut self) -> usize;

    /// The number of delivery queues. A sink that produces plain records has one queue for each partition.
    fn queue_count(&self) -> usize;

    /// Sends a record. This may wait for space in a buffer.
    fn send(
        &mut self,
        queue: usize,
        value: &[u8],
    ) -> impl Future<Output = Result<Self::Delivery, ClientError>> + Send;
}

/// A record that is in flight. The records in one delivery queue complete in order.
pub(crate) trait PendingDelivery: Send + 'static {
    /// Waits until the record is acknowledged or has failed.
    fn wait(self) -> impl Future<Output = Result<(), ClientError>> + Send;
}

/// The outcome of all records.
#[derive(Debug, Default)]
pub(crate) struct Tally {
    pub(crate) latencies: Latencies,
    /// Measured records that were acknowledged or, in a consumer's tally, received.
    pub(crate) succeeded: u64,
    /// Like `succeeded`, for the records of the warm-up.
    pub(crate) warm_up: u64,
    pub(crate) failed: u64,
    pub(crate) first_error: Option<String>,
    /// When the last measured record succeeded.
    pub(crate) last: Option<Instant>,
}

impl Tally {
    pub(crate) fn fail(&mut self, records: u64, error: impl ToString) {
        self.failed += records;
        if records > 0 {
            self.first_error.get_or_insert_with(|| error.to_string());
        }
    }

    /// Counts records that have just completed. Each result is paired with the time from which its latency is measured.
    /// Returns the number of records that failed.
    fn count(
        &mut self,
        results: &[(Instant, Result<(), ClientError>)],
        measure_from: Instant,
    ) -> u64 {
        let now = Instant::now();
        let failed_before = self.failed;

        // Consecutive records with the same start time and the same outcome are counted at once.
        let is_alike = |one: &(_, Result<_, _>), next: &(_, Result<_, _>)| {
            one.0 == next.0 && one.1.is_ok() == next.1.is_ok()
        };
        for run in results.chunk_by(is_alike) {
            let records = run.len() as u64;
            match &run[0] {
                (start, Ok(())) if *start >= measure_from => {
                    self.succeeded += records;
                    let latency = now.saturating_duration_since(*start);
                    self.latencies.record_many(latency, records);
                    self.last = Some(now);
                }
                (_, Ok(())) => self.warm_up += records,
                (_, Err(error)) => self.fail(records, error),
            }
        }

        self.failed - failed_before
    }

    fn add(&mut self, other: &Self) {
        self.latencies.add(&other.latencies);
        self.succeeded += other.succeeded;
        self.warm_up += other.warm_up;
        self.failed += other.failed;
        if self.first_error.is_none() {
            self.first_error.clone_from(&other.first_error);
        }
        self.last = self.last.max(other.last);
    }
}

/// Statistics on how well a sender kept to its schedule.
#[derive(Debug, Default)]
pub(crate) struct SendStats {
    sent: u64,
    /// Scheduled records that were not sent.
    unsent: u64,
    /// Records that the sink refused.
    refused: u64,
    /// The error of the first refused record.
    error: Option<ClientError>,
    /// The longest delay behind an intended send time, after the warm-up.
    pub(crate) behind: Duration,
    /// How long the sender waited for buffer space or for its in-flight limit, after the warm-up.
    pub(crate) waited: Duration,
}

impl SendStats {
    fn add(&mut self, other: Self) {
        self.sent += other.sent;
        self.unsent += other.unsent;
        self.refused += other.refused;
        self.error = self.error.take().or(other.error);
        self.behind = self.behind.max(other.behind);
        self.waited += other.waited;
    }
}

/// Counts a sender's completed records, to limit those in flight.
#[derive(Debug)]
struct CompletedCount {
    records: AtomicU64,
    /// The count that the sender is waiting for, or `u64::MAX` if it is not waiting.
    wake_count: AtomicU64,
    wake: Notify,
}

impl CompletedCount {
    fn add(&self, count: u64) {
        let records = self.records.fetch_add(count, Ordering::SeqCst) + count;
        if records >= self.wake_count.load(Ordering::SeqCst) {
            self.wake.notify_one();
        }
    }

    async fn wait_for(&self, records: u64) {
        self.wake_count.store(records, Ordering::SeqCst);
        while self.records.load(Ordering::SeqCst) < records {
            self.wake.notified().await;
        }
        self.wake_count.store(u64::MAX, Ordering::SeqCst);
    }
}

/// Deliveries, each paired with the time from which its latency is measured.
type DeliveryBlock<D> = Vec<(Instant, D)>;

/// Hands the deliveries of one queue to its recorder.
struct DeliveryQueue<D> {
    queue: mpsc::Sender<DeliveryBlock<D>>,
    block: DeliveryBlock<D>,
}

/// A load whose senders are running.
struct RunningLoad<S> {
    senders: Vec<JoinHandle<(S, SendStats)>>,
    recorders: JoinSet<()>,
    /// One tally for each recorder. It is shared so that its counts survive if the recorder is aborted.
    tallies: Vec<Arc<Mutex<Tally>>>,
}

/// Runs all sinks through the schedule, and waits for their deliveries.
///
/// # Errors
/// [`LoadFailed::Task`] if a task panicked. All other failures are counted.
pub(crate) async fn drive<S: Sink>(
    sinks: Vec<S>,
    schedule: &Arc<Schedule>,
    payload: &Payload,
    max_in_flight: usize,
    monitor: &Arc<Monitor>,
) -> Result<(Tally, SendStats), LoadFailed> {
    let mut load = start(sinks, schedule, payload, max_in_flight, monitor);

    let mut stats = SendStats::default();
    let mut sinks = Vec::new();
    for sender in load.senders {
        let (sink, sender_stats) = sender.await?;
        // Dropping a sink would fail its pending records.
        sinks.push(sink);
        stats.add(sender_stats);
    }

    drain(&mut load.recorders, monitor).await?;
    drop(sinks);
    Ok((sum(&load.tallies, &stats), stats))
}

/// Starts a sender for each sink, and a recorder for each of its delivery queues.
fn start<S: Sink>(
    sinks: Vec<S>,
    schedule: &Arc<Schedule>,
    payload: &Payload,
    max_in_flight: usize,
    monitor: &Arc<Monitor>,
) -> RunningLoad<S> {
    let producers = sinks.len();
    let mut load = RunningLoad {
        senders: Vec::new(),
        recorders: JoinSet::new(),
        tallies: Vec::new(),
    };

    for (index, sink) in sinks.into_iter().enumerate() {
        let completed = Arc::new(CompletedCount {
            records: AtomicU64::new(0),
            wake_count: AtomicU64::new(u64::MAX),
            wake: Notify::new(),
        });

        let mut queues = Vec::new();
        for _ in 0..sink.queue_count() {
            let (queue, blocks) = mpsc::channel(max_in_flight.max(1));
            let tally = Arc::<Mutex<Tally>>::default();
            load.recorders.spawn(record_deliveries(
                blocks,
                schedule.measure_from(),
                Arc::clone(&tally),
                Arc::clone(&completed),
                Arc::clone(monitor),
            ));
            load.tallies.push(tally);
            queues.push(DeliveryQueue {
                queue,
                block: Vec::new(),
            });
        }

        let sender = Sender {
            sink,
            queues,
            completed,
            own_schedule: ProducerSchedule::new(Arc::clone(schedule), index, producers),
            schedule: Arc::clone(schedule),
            payload: payload.clone(),
            max_in_flight: max_in_flight.max(1) as u64,
            monitor: Arc::clone(monitor),
            handed_over: Instant::now(),
            has_waited: false,
            stats: SendStats::default(),
        };

        let runtime = Handle::current();
        let handle = tokio::task::spawn_blocking(move || runtime.block_on(sender.run()));
        load.senders.push(handle);
    }
    load
}

/// Adds up the outcomes of all records. Records that were refused, never sent or never answered count as failed.
fn sum(tallies: &[Arc<Mutex<Tally>>], stats: &SendStats) -> Tally {
    let mut tally = Tally::default();
    for recorder_tally in tallies {
        tally.add(&recorder_tally.lock());
    }

    let completed = tally.succeeded + tally.warm_up + tally.failed;
    let unanswered = stats.sent.saturating_sub(completed);
    if let Some(error) = &stats.error {
        tally.fail(stats.refused, error);
    }
    tally.fail(unanswered, "no response had arrived when the run ended");
    let unsent = "the cluster stopped accepting records, so some scheduled records were not sent";
    tally.fail(stats.unsent, unsent);
    tally
}

/// Waits until every recorder has processed all deliveries, or until the drain timeout.
async fn drain(recorders: &mut JoinSet<()>, monitor: &Monitor) -> Result<(), LoadFailed> {
    let all_finished = async {
        while let Some(result) = recorders.join_next().await {
            result?;
        }
        Ok(())
    };
    let time_limit = async {
        let after_stop = async {
            monitor.stop.cancelled().await;
            tokio::time::sleep(DRAIN_TIMEOUT_STOPPED).await;
        };
        let _ = tokio::time::timeout(DRAIN_TIMEOUT, after_stop).await;
    };

    tokio::select! {
        biased;
        result = all_finished => result,
        () = time_limit => {
            recorders.shutdown().await;
            Ok(())
        }
    }
}

/// Sends one producer's share of the schedule to a sink.
struct Sender<S: Sink> {
    sink: S,
    queues: Vec<DeliveryQueue<S::Delivery>>,
    completed: Arc<CompletedCount>,
    own_schedule: ProducerSchedule,
    schedule: Arc<Schedule>,
    payload: Payload,
    max_in_flight: u64,
    monitor: Arc<Monitor>,
    /// When deliveries were last handed to the recorders because of [`HAND_OVER_INTERVAL`].
    handed_over: Instant,
    /// Whether the last send may have blocked, in which case the clock must be read again.
    has_waited: bool,
    stats: SendStats,
}

/// A wait ended because the load was stopped or its time is over.
struct Stopped;

impl<S: Sink> Sender<S> {
    async fn run(mut self) -> (S, SendStats) {
        let was_stopped = self.send_all().await.is_err();
        self.hand_over().await;
        // In an open loop, the rest of the schedule counts as unsent. The last record taken from the schedule is also
        // unsent if the sender was stopped while it waited. If the sink refused that record, `send` has counted it.
        if !self.monitor.stop.is_cancelled() && self.schedule.is_open_loop() {
            let now = Instant::now();
            self.stats.unsent += u64::from(was_stopped);
            while self.own_schedule.next(now).is_some() {
                self.stats.unsent += 1;
            }
        }
        (self.sink, self.stats)
    }

    async fn send_all(&mut self) -> Result<(), Stopped> {
        let open_loop = self.schedule.is_open_loop();
        let mut now = Instant::now();
        // Reading the clock for every record would slow a closed loop down. The stop signal is checked equally rarely.
        let mut has_read_clock = true;
        while !(has_read_clock && self.monitor.stop.is_cancelled()) {
            let Some(intended) = self.own_schedule.next(now) else {
                return Ok(());
            };

            if open_loop && intended > now {
                self.hand_over().await;
                now = self.sleep_until(intended)?;
            }

            if self.stats.sent - self.completed.records.load(Ordering::Relaxed)
                >= self.max_in_flight
            {
                self.wait_below_limit().await?;
                now = Instant::now();
            }

            if now.saturating_duration_since(self.handed_over) >= HAND_OVER_INTERVAL {
                self.hand_over().await;
                self.handed_over = now;
            }

            if open_loop && intended >= self.schedule.measure_from() {
                self.stats.behind = self
                    .stats
                    .behind
                    .max(now.saturating_duration_since(intended));
            }

            let start = if open_loop { intended } else { now };
            self.has_waited = false;
            if !self.send(start).await? {
                return Ok(());
            }

            has_read_clock = open_loop
                || self.has_waited
                || self.stats.sent.is_multiple_of(RECORDS_PER_CLOCK_READ);
            if has_read_clock {
                now = Instant::now();
            }
        }
        Ok(())
    }

    /// Sends the next record, whose latency is measured from `start`. Returns whether sending can continue.
    async fn send(&mut self, start: Instant) -> Result<bool, Stopped> {
        let queue_index = self.sink.next_queue();
        let mut send = pin!(self.sink.send(queue_index, self.payload.next(start)));
        let result = tokio::select! {
            biased;
            result = &mut send => result,
            () = std::future::ready(()) => {
                // The sink is waiting for space. Meanwhile, let the recorders await earlier
                // deliveries.
                let wait_start = Instant::now();
                self.has_waited = true;
                hand_over(&mut self.queues).await;
                let result = tokio::select! {
                    result = &mut send => result,
                    stopped = until_stopped(&self.monitor, &self.schedule) => return Err(stopped),
                };
                if start >= self.schedule.measure_from() {
                    self.stats.waited += wait_start.elapsed();
                }
                result
            }
        };

        let delivery = match result {
            Ok(delivery) => delivery,
            Err(error) => {
                self.monitor.add_failed(1);
                self.stats.refused += 1;
                self.has_waited = true;
                // A connection can be reestablished, but all other errors are permanent.
                let can_continue = matches!(error, ClientError::Connection(_));
                self.stats.error.get_or_insert(error);
                return Ok(can_continue);
            }
        };

        self.stats.sent += 1;
        let queue = &mut self.queues[queue_index];
        queue.block.push((start, delivery));
        if queue.block.len() >= BLOCK_RECORDS {
            queue.hand_over().await;
        }
        Ok(true)
    }

    async fn hand_over(&mut self) {
        hand_over(&mut self.queues).await;
    }

    /// Waits until an eighth of the in-flight limit is free. Waking the sender for each completed record would cost
    /// more than sending the record.
    async fn wait_below_limit(&mut self) -> Result<(), Stopped> {
        self.hand_over().await;

        let wait_start = Instant::now();
        let free = (self.max_in_flight / 8).max(1);
        let target = (self.stats.sent + free).saturating_sub(self.max_in_flight);
        tokio::select! {
            () = self.completed.wait_for(target) => {}
            stopped = until_stopped(&self.monitor, &self.schedule) => return Err(stopped),
        }

        if wait_start >= self.schedule.measure_from() {
            self.stats.waited += wait_start.elapsed();
        }
        Ok(())
    }

    /// Blocks this thread until `deadline`, which is more precise than a runtime timer. Returns the current time.
    fn sleep_until(&self, deadline: Instant) -> Result<Instant, Stopped> {
        loop {
            let now = Instant::now();
            if self.monitor.stop.is_cancelled() {
                return Err(Stopped);
            }
            match deadline.checked_duration_since(now) {
                Some(remaining) if remaining > Duration::ZERO => {
                    std::thread::sleep(remaining.min(STOP_CHECK_INTERVAL))
                }
                _ => return Ok(now),
            }
        }
    }
}

/// Returns when the load is stopped or its drain timeout has passed, so that a sender should stop waiting for space.
async fn until_stopped(monitor: &Monitor, schedule: &Schedule) -> Stopped {
    let deadline = tokio::time::Instant::from_std(schedule.until() + DRAIN_TIMEOUT);
    tokio::select! {
        () = monitor.stop.cancelled() => Stopped,
        () = tokio::time::sleep_until(deadline) => Stopped,
    }
}

async fn hand_over<D>(queues: &mut [DeliveryQueue<D>]) {
    for queue in queues {
        queue.hand_over().await;
    }
}

impl<D> DeliveryQueue<D> {
    async fn hand_over(&mut self) {
        if !self.block.is_empty() {
            let next = Vec::with_capacity(self.block.len());
            // This fails only if the load has ended and the recorder was aborted.
            let _ = self
                .queue
                .send(std::mem::replace(&mut self.block, next))
                .await;
        }
    }
}

/// The recorder of one delivery queue: awaits its deliveries in order, and counts their outcomes.
async fn record_deliveries<D: PendingDelivery>(
    mut blocks: mpsc::Receiver<DeliveryBlock<D>>,
    measure_from: Instant,
    tally: Arc<Mutex<Tally>>,
    completed: Arc<CompletedCount>,
    monitor: Arc<Monitor>,
) {
    // The records of a batch complete together, so collect results and count them only when a delivery is not ready.
    let mut completions = Vec::new();
    let flush_completions = |results: &mut Vec<_>| {
        if !results.is_empty() {
            let failures = tally.lock().count(results, measure_from);
            monitor.add_failed(failures);
            monitor.add_done(results.len() as u64 - failures);
            completed.add(results.len() as u64);
            results.clear();
        }
    };

    while let Some(block) = blocks.recv().await {
        for (start, delivery) in block {
            let mut outcome = pin!(delivery.wait());
            let result = match futures::poll!(outcome.as_mut()) {
                Poll::Ready(result) => result,
                Poll::Pending => {
                    flush_completions(&mut completions);
                    outcome.await
                }
            };
            completions.push((start, result));
        }
        flush_completions(&mut completions);
    }
}

#[cfg(test)]
mod tests;
