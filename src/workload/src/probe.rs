//! The write probe behind the console's failover page. It steadily writes small records to the partitions of a topic,
//! records the time of each acknowledgment, and checks that every record is in the log exactly once.
//!
//! Memory is bounded: the probe keeps [`MAX_FAULTS`] faults with the acknowledgments around them, and for each
//! partition [`MAX_ACK_TIMES`] acknowledgments and [`MAX_PENDING`] unanswered records. It stops writing when no report
//! has been requested for [`IDLE_TIMEOUT_US`]. Its results remain available afterward.
//!
//! A record is *answered* once it has been acknowledged or has failed.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use quorate_client::{
    Acked, Client, ClientError, ConsumerOptions, Delivery, Producer, ProducerOptions,
    ProducerRecord, TopicPartitionOffset,
};
use quorate_macros::boxed;
use quorate_proto::v1::list_offsets_request::{Latest, Position};
use quorate_types::{ErrorCode, NodeId, Offset, PartitionId};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::history::{SentRecord, StoredRecord, Violation, check};

/// The maximum number of partitions that are written to.
const MAX_PARTITIONS: u32 = 12;
/// The number of partitions of the topic, if it has to be created.
const DEFAULT_PARTITIONS: u32 = 6;
/// The time between two records of a partition.
const WRITE_INTERVAL: Duration = Duration::from_millis(8);
/// The maximum number of unanswered records per partition. At the limit, writing to the partition pauses.
const MAX_PENDING: usize = 4_000;
/// The number of acknowledgment times kept per partition, which covers one minute of uninterrupted writes.
const MAX_ACK_TIMES: usize = 7_500;
/// The maximum number of faults that are kept.
const MAX_FAULTS: usize = 20;
/// A fault is over when every partition has acknowledged a record at least this long after the fault, in µs.
const SETTLE_TIME_US: u64 = 1_500_000;
/// Writing stops when no report has been requested for this long, in µs. This leaves time for the failover page to
/// switch to another node if the one that serves it fails, which takes up to 3 s.
const IDLE_TIMEOUT_US: u64 = 15_000_000;

/// What happened to a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Fault {
    /// Its process was killed.
    Killed,
    /// Its process was frozen.
    Paused,
    /// It went down for an unknown reason.
    Down,
}

/// A fault, and the acknowledgments around it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbedFault {
    /// When it happened, in µs since 1970.
    pub at: u64,
    /// The node.
    pub node: NodeId,
    /// What happened to it.
    pub fault: Fault,
    /// The longest time without an acknowledgment in each partition since the fault, in µs.
    pub gaps: Vec<u64>,
    /// Whether all partitions acknowledge records again.
    pub is_over: bool,
    /// The times of acknowledgments in each partition from 2 s before the fault to its end, in µs since 1970.
    pub acknowledged: Vec<Vec<u64>>,
}

/// The results of a [`WriteProbe`] so far.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Default)]
pub struct ProbeReport {
    /// The topic.
    pub topic: String,
    /// The time of this report, in µs since 1970.
    pub now: u64,
    /// Acknowledged records.
    pub acknowledged: u64,
    /// Records that were acknowledged, read back and compared.
    pub checked: u64,
    /// Acknowledged records that are not in the log.
    pub lost: u64,
    /// Records that are in the log more than once.
    pub duplicates: u64,
    /// The times of the acknowledgments in each partition in the last 10 s, in µs since 1970.
    pub recent: Vec<Vec<u64>>,
    /// The faults since the start, oldest first. Only the last one has its acknowledgments.
    pub faults: Vec<ProbedFault>,
    /// Why records were refused, if some were.
    pub error: Option<String>,
    /// Whether writing has stopped, after which the report no longer changes.
    pub has_ended: bool,
}

/// The recent acknowledgments of one partition, and its records that have not been checked yet.
#[derive(Debug, Default)]
struct ProbedPartition {
    /// Times of acknowledgments, oldest first.
    times: VecDeque<u64>,
    /// Answered records that have not been compared with the log yet.
    answered: VecDeque<SentRecord>,
    /// The highest number among the records that were read back.
    highest_read_number: u64,
    /// Records that were read back from the log and have not been compared with the answered ones yet.
    stored: Vec<StoredRecord>,
}

#[derive(Debug, Default)]
struct ProbeState {
    partitions: Vec<ProbedPartition>,
    faults: VecDeque<ProbedFault>,
    acknowledged: u64,
    checked: u64,
    lost: u64,
    duplicates: u64,
    error: Option<String>,
    /// When a report was last requested, in µs since 1970.
    last_report: u64,
    /// When writing stopped, in µs since 1970.
    ended: Option<u64>,
}

/// A running write probe and its results. Writing stops when this is dropped, if it has not stopped earlier.
pub struct WriteProbe {
    topic: String,
    state: Arc<Mutex<ProbeState>>,
    stopped: CancellationToken,
    _stop: DropGuard,
}

fn micros_now() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    u64::try_from(since.unwrap_or_default().as_micros()).unwrap_or(u64::MAX)
}

/// Returns the longest interval between `from` and `now` that contains none of `times`.
fn longest_pause(times: &VecDeque<u64>, from: u64, now: u64) -> u64 {
    let first = times.partition_point(|time| *time <= from);
    // If the buffer is full, older times may have been dropped, so start no earlier than the oldest one.
    let mut last = match times.front() {
        Some(oldest) if times.len() == MAX_ACK_TIMES => from.max(*oldest),
        _ => from,
    };

    let mut longest = 0;
    for time in times.range(first..).copied().chain([now]) {
        longest = longest.max(time.saturating_sub(last));
        last = time;
    }
    longest
}

impl ProbedPartition {
    /// Removes the answered records up to the highest number that has been read back, and compares them with what was
    /// read. Returns how many of them were acknowledged, and the violations. This relies on records being answered and
    /// read in the order of their numbers.
    fn check_answered(&mut self) -> (u64, Vec<Violation>) {
        let count = self
            .answered
            .partition_point(|record| record.number <= self.highest_read_number);
        let sent_records: Vec<SentRecord> = self.answered.drain(..count).collect();
        let Some(last) = sent_records.last().map(|record| record.number) else {
            return (0, Vec::new());
        };

        let stored_records = std::mem::take(&mut self.stored);
        let (stored_records, later) = stored_records
            .into_iter()
            .partition(|record| record.number <= last);
        self.stored = later;
        let acknowledged = sent_records
            .iter()
            .filter(|record| record.acknowledged.is_some());
        (
            acknowledged.count() as u64,
            check(&sent_records, &stored_records),
        )
    }
}

impl ProbeState {
    fn on_answer(
        &mut self,
        partition: usize,
        mut record: SentRecord,
        result: Result<Acked, ClientError>,
    ) {
        let Some(partition_state) = self.partitions.get_mut(partition) else {
            return;
        };

        match result {
            Ok(acked) => {
                record.acknowledged = acked.offset.map(|offset| (acked.partition.get(), offset));
                self.acknowledged += 1;
                if partition_state.times.len() == MAX_ACK_TIMES {
                    partition_state.times.pop_front();
                }
                partition_state.times.push_back(micros_now());
            }
            Err(error) => self.error = Some(error.to_string()),
        }
        partition_state.answered.push_back(record);
    }

    fn on_read(&mut self, partition: usize, stored: Vec<StoredRecord>) {
        let Some(partition_state) = self.partitions.get_mut(partition) else {
            return;
        };

        let newest = stored.iter().map(|record| record.number).max();
        partition_state.highest_read_number = partition_state
            .highest_read_number
            .max(newest.unwrap_or_default());
        partition_state.stored.extend(stored);

        let (checked_count, violations) = partition_state.check_answered();
        self.checked += checked_count;
        for violation in violations {
            match violation {
                Violation::Lost(_) | Violation::Moved(..) => self.lost += 1,
                // A duplicate that is read after the original has been checked looks like a record that was never sent.
                Violation::Duplicate(_) | Violation::Invented(_) => self.duplicates += 1,
                Violation::OutOfOrder(_) => {}
            }
        }
    }

    fn end(&mut self, writes: &CancellationToken) {
        self.ended.get_or_insert_with(micros_now);
        writes.cancel();
    }

    /// Updates the gaps and acknowledgments of the faults that are not over.
    fn update_ongoing_faults(&mut self, now: u64) {
        let partitions = &self.partitions;
        for fault in self.faults.iter_mut().filter(|fault| !fault.is_over) {
            let times = || partitions.iter().map(|partition| &partition.times);
            let settled_at = fault.at + SETTLE_TIME_US;
            fault.is_over =
                times().all(|ack_times| ack_times.back().is_some_and(|last| *last > settled_at));
            for (gap, ack_times) in fault.gaps.iter_mut().zip(times()) {
                *gap = longest_pause(ack_times, fault.at, now).max(*gap);
            }
            let around = |times: &VecDeque<u64>| {
                let from = times.partition_point(|time| *time + 2_000_000 < fault.at);
                times.range(from..).copied().collect()
            };
            fault.acknowledged = times().map(around).collect();
        }
    }
}

impl WriteProbe {
    /// Starts writing 125 records per second to each of the topic's first 12 partitions. Creates the topic if it does
    /// not exist.
    ///
    /// # Errors
    /// [`ClientError`] if the topic cannot be created, or its leaders do not answer.
    #[boxed]
    pub async fn start(client: &Client, topic: &str) -> Result<Self, ClientError> {
        let result = client
            .create_topic(topic, DEFAULT_PARTITIONS, 0, BTreeMap::new())
            .await;
        match result {
            Err(error) if error.code() != Some(ErrorCode::TopicAlreadyExists) => return Err(error),
            _ => {}
        }

        let count = client.topic(topic).await?.partitions.len();
        let partitions = u32::try_from(count).unwrap_or(u32::MAX).min(MAX_PARTITIONS);
        let mut positions = Vec::new();
        for partition in (0..partitions).map(PartitionId::new) {
            let end = client.list_offset(topic, partition, Position::Latest(Latest {}));
            let offset = Offset::from_signed(end.await?.unwrap_or_default()).unwrap_or_default();
            positions.push(TopicPartitionOffset {
                topic: topic.to_owned(),
                partition,
                offset,
            });
        }

        let state = Arc::new(Mutex::new(ProbeState {
            partitions: (0..partitions)
                .map(|_| ProbedPartition::default())
                .collect(),
            last_report: micros_now(),
            ..ProbeState::default()
        }));
        let stopped = CancellationToken::new();

        // Other clients may also write to the topic, so mark this probe's records with a random key.
        let key = format!("failover-{:08x}", rand::random::<u32>());
        let producer = client.producer(ProducerOptions {
            linger: Duration::ZERO,
            ..ProducerOptions::default()
        });
        for partition in (0..partitions).map(PartitionId::new) {
            let writes = write(
                producer.clone(),
                topic.to_owned(),
                partition,
                key.clone(),
                Arc::clone(&state),
            );
            let stop = stopped.clone();
            tokio::spawn(async move { stop.run_until_cancelled(writes).await });
        }

        let reads = read(client.clone(), positions, key, Arc::clone(&state));
        let stop = stopped.clone();
        tokio::spawn(async move { stop.run_until_cancelled(reads).await });
        tokio::spawn(end_when_idle(Arc::clone(&state), stopped.clone()));

        Ok(Self {
            topic: topic.to_owned(),
            state,
            _stop: stopped.clone().drop_guard(),
            stopped,
        })
    }

    /// Stops writing. The results remain available.
    pub fn stop(&self) {
        self.state.lock().end(&self.stopped);
    }

    /// Records a fault that is happening to a node now.
    pub fn add_fault(&self, node: NodeId, fault: Fault) {
        self.add_fault_at(micros_now(), node, fault);
    }

    /// Records a fault that was detected at `noticed`, in µs since 1970. Detection takes time, so the fault is
    /// backdated: of each partition's last acknowledgment up to `noticed`, the earliest is taken as its time. The fault
    /// is ignored if no acknowledgment that old is still kept.
    pub fn add_noticed_fault(&self, noticed: u64, node: NodeId, fault: Fault) {
        let silent_since = {
            let state = self.state.lock();
            let last = state.partitions.iter().filter_map(|partition| {
                let index = partition.times.partition_point(|time| *time <= noticed);
                partition.times.get(index.checked_sub(1)?).copied()
            });
            last.min()
        };
        if let Some(at) = silent_since {
            self.add_fault_at(at, node, fault);
        }
    }

    fn add_fault_at(&self, at: u64, node: NodeId, fault: Fault) {
        let mut state = self.state.lock();
        if state.ended.is_some() {
            return;
        }

        if state.faults.len() == MAX_FAULTS {
            state.faults.pop_front();
        }
        let gaps = vec![0; state.partitions.len()];
        state.faults.push_back(ProbedFault {
            at,
            node,
            fault,
            gaps,
            is_over: false,
            acknowledged: Vec::new(),
        });
    }

    /// Returns the results so far, and resets the idle timeout.
    pub fn report(&self) -> ProbeReport {
        let mut state = self.state.lock();
        state.last_report = micros_now();
        let now = state.ended.unwrap_or(state.last_report);
        state.update_ongoing_faults(now);

        let recent = |partition: &ProbedPartition| {
            let from = partition
                .times
                .partition_point(|time| *time + 10_000_000 < now);
            partition.times.range(from..).copied().collect()
        };

        let mut faults: Vec<ProbedFault> = state.faults.iter().cloned().collect();
        if let Some((_, earlier)) = faults.split_last_mut() {
            earlier
                .iter_mut()
                .for_each(|fault| fault.acknowledged.clear());
        }
        ProbeReport {
            topic: self.topic.clone(),
            now,
            acknowledged: state.acknowledged,
            checked: state.checked,
            lost: state.lost,
            duplicates: state.duplicates,
            recent: state.partitions.iter().map(recent).collect(),
            faults,
            error: state.error.clone(),
            has_ended: state.ended.is_some(),
        }
    }
}

async fn end_when_idle(state: Arc<Mutex<ProbeState>>, stopped: CancellationToken) {
    let mut ticker = interval(Duration::from_secs(1));
    while !stopped.is_cancelled() {
        ticker.tick().await;
        let now = micros_now();
        let mut probe = state.lock();
        probe.update_ongoing_faults(now);
        if probe.last_report + IDLE_TIMEOUT_US < now {
            probe.end(&stopped);
        }
    }
}

/// Writes numbered records to one partition.
async fn write(
    producer: Producer,
    topic: String,
    partition: PartitionId,
    key: String,
    state: Arc<Mutex<ProbeState>>,
) {
    let (sender, mut pending) = mpsc::channel::<(SentRecord, Delivery)>(MAX_PENDING);
    let index = partition.get() as usize;
    let deliveries = async {
        while let Some((record, delivery)) = pending.recv().await {
            let result = delivery.wait().await;
            state.lock().on_answer(index, record, result);
        }
    };

    let writes = async {
        let mut ticks = interval(WRITE_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        for number in 1.. {
            ticks.tick().await;
            // This blocks when the channel is full because the partition is not responding.
            let Ok(permit) = sender.reserve().await else {
                return;
            };
            let value = number.to_string();
            let record = ProducerRecord {
                key: Some(key.as_bytes()),
                value: Some(value.as_bytes()),
                partition: Some(partition),
                ..ProducerRecord::default()
            };
            match producer.send(&topic, record).await {
                Ok(delivery) => permit.send((
                    SentRecord {
                        key: key.clone(),
                        number,
                        acknowledged: None,
                    },
                    delivery,
                )),
                Err(error) => {
                    state.lock().error = Some(error.to_string());
                    return;
                }
            }
        }
    };

    tokio::join!(deliveries, writes);
}

/// Reads the records back.
async fn read(
    client: Client,
    positions: Vec<TopicPartitionOffset>,
    key: String,
    state: Arc<Mutex<ProbeState>>,
) {
    let mut consumer = client.consumer(positions, ConsumerOptions::default());
    while let Some(result) = consumer.poll().await {
        let batch = match result {
            Ok(batch) => batch,
            Err(error) => {
                state.lock().error = Some(format!("cannot read the records back: {error}"));
                return;
            }
        };

        let own_records = batch
            .records
            .iter()
            .filter(|record| record.key.as_deref() == Some(key.as_bytes()));
        let records = own_records.filter_map(|record| {
            let number = std::str::from_utf8(record.value.as_deref()?).ok()?;
            Some(StoredRecord {
                partition: batch.partition.get(),
                offset: record.offset.to_signed(),
                key: key.clone(),
                number: number.parse().ok()?,
            })
        });
        let stored_records = records.collect();
        state
            .lock()
            .on_read(batch.partition.get() as usize, stored_records);
    }
}

#[cfg(test)]
mod tests;
