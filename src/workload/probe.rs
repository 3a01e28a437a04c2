//! Steady small writes to the partitions of a topic, for people who watch a failover. They see each acknowledgement, and
//! whether every record is in the log once.
//!
//! Bounds: [`MAX_FAULTS`] faults with the acknowledgements around them, and for each partition [`REMEMBERED`]
//! acknowledgements and [`MAX_PENDING`] records that are not answered yet. The writes end by themselves when nobody has
//! looked at them for [`FORGOTTEN`]. What they have shown stays.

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

/// Most partitions that are written to.
const MAX_PARTITIONS: u32 = 12;
/// Partitions of the topic, if it has to be created.
const NEW_PARTITIONS: u32 = 6;
/// Time between two records of a partition.
const EVERY: Duration = Duration::from_millis(8);
/// Records of a partition that may wait for their answer. Beyond that, none is sent.
const MAX_PENDING: usize = 4_000;
/// Acknowledgements of a partition that are remembered: those of the last minute, if it does not pause.
const REMEMBERED: usize = 7_500;
/// Faults that are remembered.
const MAX_FAULTS: usize = 20;
/// A fault is over when every partition has acknowledged a record this long after it, in µs.
const SETTLED: u64 = 1_500_000;
/// The writes end when nobody has looked at them for this long, in µs. A page moves to another node within 3 s.
const FORGOTTEN: u64 = 15_000_000;

/// What happened to a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Fault {
    /// Its process was killed.
    Killed,
    /// Its process was frozen.
    Paused,
    /// It went down, and nobody here knows why.
    Down,
}

/// A fault, and the acknowledgements around it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbedFault {
    /// When it happened, in µs since 1970.
    pub at: u64,
    /// The node.
    pub node: NodeId,
    /// What happened to it.
    pub fault: Fault,
    /// The longest time without an acknowledgement in each partition since then, in µs.
    pub gaps: Vec<u64>,
    /// Whether all partitions acknowledge records again.
    pub is_over: bool,
    /// The times of acknowledgements in each partition from 2 s before the fault to its end, in µs since 1970.
    pub acknowledged: Vec<Vec<u64>>,
}

/// What the writes have shown so far.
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
    /// The times of the acknowledgements in each partition in the last 10 s, in µs since 1970.
    pub recent: Vec<Vec<u64>>,
    /// The faults since the start, oldest first. Only the last one has its acknowledgements.
    pub faults: Vec<ProbedFault>,
    /// Why records were refused, if some were.
    pub error: Option<String>,
    /// Whether the writes have ended. Nothing here changes any more.
    pub has_ended: bool,
}

/// The records of one partition, as far as their fate is not settled.
#[derive(Debug, Default)]
struct ProbedPartition {
    /// Times of acknowledgements, oldest first.
    times: VecDeque<u64>,
    /// Answered records that are not compared yet.
    answered: VecDeque<SentRecord>,
    /// The highest number among the records that were read back.
    read: u64,
    /// Records that were read back and are not compared yet.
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
    asked: u64,
    /// When the writes ended.
    ended: Option<u64>,
}

/// Writes and what they have shown. They end when this is dropped, or before.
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

/// The longest pause between `from` and the last of `times`, or until `now` if that is longer.
fn longest_pause(times: &VecDeque<u64>, from: u64, now: u64) -> u64 {
    let first = times.partition_point(|time| *time <= from);
    // Those before the oldest may be forgotten.
    let mut last = match times.front() {
        Some(oldest) if times.len() == REMEMBERED => from.max(*oldest),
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
    /// Compares the records whose fate is known with what was read back. Records are answered and read in the order
    /// of their numbers.
    fn compare(&mut self) -> (u64, Vec<Violation>) {
        let known = self
            .answered
            .partition_point(|sent| sent.number <= self.read);
        let sent: Vec<SentRecord> = self.answered.drain(..known).collect();
        let Some(last) = sent.last().map(|record| record.number) else {
            return (0, Vec::new());
        };
        let read = std::mem::take(&mut self.stored);
        let (stored, later) = read.into_iter().partition(|record| record.number <= last);
        self.stored = later;
        let acknowledged = sent.iter().filter(|record| record.acknowledged.is_some());
        (acknowledged.count() as u64, check(&sent, &stored))
    }
}

impl ProbeState {
    fn on_answer(
        &mut self,
        partition: usize,
        mut sent: SentRecord,
        answer: Result<Acked, ClientError>,
    ) {
        let Some(probed) = self.partitions.get_mut(partition) else {
            return;
        };
        match answer {
            Ok(acked) => {
                sent.acknowledged = acked.offset.map(|offset| (acked.partition.get(), offset));
                self.acknowledged += 1;
                if probed.times.len() == REMEMBERED {
                    probed.times.pop_front();
                }
                probed.times.push_back(micros_now());
            }
            Err(error) => self.error = Some(error.to_string()),
        }
        probed.answered.push_back(sent);
    }

    fn on_read(&mut self, partition: usize, stored: Vec<StoredRecord>) {
        let Some(probed) = self.partitions.get_mut(partition) else {
            return;
        };
        let newest = stored.iter().map(|record| record.number).max();
        probed.read = probed.read.max(newest.unwrap_or_default());
        probed.stored.extend(stored);
        let (checked, violations) = probed.compare();
        self.checked += checked;
        for violation in violations {
            match violation {
                Violation::Lost(_) | Violation::Moved(..) => self.lost += 1,
                // A copy that comes after its record was compared looks as if nobody had sent it.
                Violation::Duplicate(_) | Violation::Invented(_) => self.duplicates += 1,
                Violation::OutOfOrder(_) => {}
            }
        }
    }

    fn end(&mut self, writes: &CancellationToken) {
        self.ended.get_or_insert_with(micros_now);
        writes.cancel();
    }

    /// Notes how long the partitions have paused since the faults that are not over.
    fn follow_faults(&mut self, now: u64) {
        let partitions = &self.partitions;
        for fault in self.faults.iter_mut().filter(|fault| !fault.is_over) {
            let times = || partitions.iter().map(|partition| &partition.times);
            let settled = fault.at + SETTLED;
            fault.is_over = times().all(|each| each.back().is_some_and(|last| *last > settled));
            for (gap, each) in fault.gaps.iter_mut().zip(times()) {
                *gap = longest_pause(each, fault.at, now).max(*gap);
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
    /// Starts to write to a topic: 125 records a second to each partition, at most 12 of them. Creates the topic if there
    /// is none.
    ///
    /// # Errors
    /// [`ClientError`] if the topic cannot be created, or its leaders do not answer.
    #[boxed]
    pub async fn start(client: &Client, topic: &str) -> Result<Self, ClientError> {
        let created = client
            .create_topic(topic, NEW_PARTITIONS, 0, BTreeMap::new())
            .await;
        match created {
            Err(error) if error.code() != Some(ErrorCode::TopicAlreadyExists) => return Err(error),
            _ => {}
        }
        let count = client.topic(topic).await?.partitions.len();
        let partitions = u32::try_from(count).unwrap_or(u32::MAX).min(MAX_PARTITIONS);
        let mut from = Vec::new();
        for partition in (0..partitions).map(PartitionId::new) {
            let end = client.list_offset(topic, partition, Position::Latest(Latest {}));
            let offset = Offset::from_signed(end.await?.unwrap_or_default()).unwrap_or_default();
            from.push(TopicPartitionOffset {
                topic: topic.to_owned(),
                partition,
                offset,
            });
        }
        let state = Arc::new(Mutex::new(ProbeState {
            partitions: (0..partitions)
                .map(|_| ProbedPartition::default())
                .collect(),
            asked: micros_now(),
            ..ProbeState::default()
        }));
        let stopped = CancellationToken::new();
        // Others may write to the topic, too. Their records have other keys.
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
            let until = stopped.clone();
            tokio::spawn(async move { until.run_until_cancelled(writes).await });
        }
        let reads = read(client.clone(), from, key, Arc::clone(&state));
        let until = stopped.clone();
        tokio::spawn(async move { until.run_until_cancelled(reads).await });
        let forgotten = end_when_forgotten(Arc::clone(&state), stopped.clone());
        tokio::spawn(forgotten);
        Ok(Self {
            topic: topic.to_owned(),
            state,
            _stop: stopped.clone().drop_guard(),
            stopped,
        })
    }

    /// Ends the writes. What they have shown stays.
    pub fn stop(&self) {
        self.state.lock().end(&self.stopped);
    }

    /// Notes that something happens to a node now.
    pub fn add_fault(&self, node: NodeId, fault: Fault) {
        self.add_fault_at(micros_now(), node, fault);
    }

    /// Notes that something happened to a node, which was noticed at `noticed`, in µs since 1970. It happened when the
    /// partitions fell silent. It is left out if the writes around it are forgotten.
    pub fn add_noticed_fault(&self, noticed: u64, node: NodeId, fault: Fault) {
        let silent_since = {
            let state = self.state.lock();
            let last = state.partitions.iter().filter_map(|partition| {
                let at = partition.times.partition_point(|time| *time <= noticed);
                partition.times.get(at.checked_sub(1)?).copied()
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

    /// What the writes have shown so far.
    pub fn report(&self) -> ProbeReport {
        let mut state = self.state.lock();
        state.asked = micros_now();
        let now = state.ended.unwrap_or(state.asked);
        state.follow_faults(now);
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

async fn end_when_forgotten(state: Arc<Mutex<ProbeState>>, stopped: CancellationToken) {
    let mut again = interval(Duration::from_secs(1));
    while !stopped.is_cancelled() {
        again.tick().await;
        let now = micros_now();
        let mut probe = state.lock();
        probe.follow_faults(now);
        if probe.asked + FORGOTTEN < now {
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
    let answers = async {
        while let Some((sent, delivery)) = pending.recv().await {
            let answer = delivery.wait().await;
            state.lock().on_answer(index, sent, answer);
        }
    };
    let writes = async {
        let mut ticks = interval(EVERY);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        for number in 1.. {
            ticks.tick().await;
            // While the partition does not answer, the channel fills up, and this waits.
            let Ok(place) = sender.reserve().await else {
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
                Ok(delivery) => place.send((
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
    tokio::join!(answers, writes);
}

/// Reads the records back.
async fn read(
    client: Client,
    from: Vec<TopicPartitionOffset>,
    key: String,
    state: Arc<Mutex<ProbeState>>,
) {
    let mut consumer = client.consumer(from, ConsumerOptions::default());
    while let Some(polled) = consumer.poll().await {
        let read = match polled {
            Ok(read) => read,
            Err(error) => {
                state.lock().error = Some(format!("cannot read the records back: {error}"));
                return;
            }
        };
        let own = read
            .records
            .iter()
            .filter(|record| record.key.as_deref() == Some(key.as_bytes()));
        let decoded = own.filter_map(|record| {
            let number = std::str::from_utf8(record.value.as_deref()?).ok()?;
            Some(StoredRecord {
                partition: read.partition.get(),
                offset: record.offset.to_signed(),
                key: key.clone(),
                number: number.parse().ok()?,
            })
        });
        let stored = decoded.collect();
        state.lock().on_read(read.partition.get() as usize, stored);
    }
}

#[cfg(test)]
#[path = "probe_tests.rs"]
mod tests;
