//! Writes numbered records with keys and `acks=all`, and remembers which were acknowledged, at which offset and when.
//! It is an open loop: each record has a scheduled time regardless of what happened to earlier records, and its latency
//! is measured from that time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_client::{
    Acked, Client, ClientError, Delivery, Producer, ProducerOptions, ProducerRecord,
};
use quorate_macros::boxed;
use quorate_record::partition_for_key;
use quorate_types::PartitionId;
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinError, JoinHandle};
use tokio::time::{Instant, MissedTickBehavior, interval};

use crate::gaps::longest_gap;
use crate::history::{History, SentRecord};
use crate::latencies::Latencies;

/// The maximum number of pending deliveries per partition. At the limit, the writer waits.
const MAX_PENDING: usize = 100_000;

/// Options of a [`Writer`].
#[derive(Debug, Clone)]
pub struct WriterOptions {
    /// The topic.
    pub topic: String,
    /// The topic's partition count.
    pub partitions: u32,
    /// The number of keys. The records of one key have increasing numbers.
    pub keys: u64,
    /// The number of records per write.
    pub records: u32,
    /// The interval between two writes.
    pub interval: Duration,
}

/// A record that is not acknowledged yet.
struct PendingRecord {
    key: String,
    number: u64,
    scheduled: Instant,
    delivery: Delivery,
}

/// A leader change, seen between two acknowledgments of a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaderChange {
    /// The partition.
    pub partition: PartitionId,
    /// The last acknowledgment in the earlier leader epoch.
    pub last: Instant,
    /// The first acknowledgment in the new leader epoch.
    pub next: Instant,
}

/// The acknowledgments of one partition.
#[derive(Default)]
struct PartitionAcks {
    times: Vec<Instant>,
    count: u64,
    bytes: u64,
    latencies: Latencies,
    measure_from: Option<Instant>,
    leader_epoch: Option<i32>,
    /// The scheduled time of the record whose delivery is currently awaited.
    awaited_since: Option<Instant>,
    changes: Vec<LeaderChange>,
    first_error: Option<ClientError>,
}

/// The results since the call of [`Writer::measure_from`], which ends the warm-up.
#[derive(Debug, Default)]
pub(crate) struct WriterStats {
    pub(crate) latencies: Latencies,
    /// Bytes of keys and values.
    pub(crate) bytes: u64,
    pub(crate) first_error: Option<ClientError>,
    /// The longest delay of the writer behind its schedule, since its start.
    pub(crate) behind: Duration,
}

/// A running writer.
pub struct Writer {
    stop: watch::Sender<bool>,
    behind_us: Arc<AtomicU64>,
    acks: BTreeMap<PartitionId, Arc<Mutex<PartitionAcks>>>,
    sender: Option<JoinHandle<Result<(), ClientError>>>,
    /// One task per partition, which awaits the deliveries in order and returns their history.
    recorders: Vec<JoinHandle<History>>,
    history: History,
}

/// Why a writer could not finish.
#[derive(Debug, thiserror::Error)]
pub enum WriterFailed {
    /// The producer refused a record.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// A task of the writer panicked.
    #[error(transparent)]
    Task(#[from] JoinError),
}

impl Writer {
    /// Starts a writer that uses the client's default producer options.
    pub fn start(client: &Client, options: WriterOptions) -> Self {
        Self::start_after(client, options, 0)
    }

    /// Like [`Self::start`], but the record numbers continue after `last`: the last number of an
    /// earlier writer to this topic, which must be finished.
    pub fn start_after(client: &Client, options: WriterOptions, last: u64) -> Self {
        let producer = client.producer(ProducerOptions::default());
        let (stop, stop_receiver) = watch::channel(false);

        let mut acks = BTreeMap::new();
        let mut recorders = Vec::new();
        let mut queues = Vec::new();
        for partition in (0..options.partitions).map(PartitionId::new) {
            let partition_acks = Arc::<Mutex<PartitionAcks>>::default();
            let (queue, pending) = mpsc::channel(MAX_PENDING);
            let recorder = record_deliveries(partition, pending, Arc::clone(&partition_acks));
            recorders.push(tokio::spawn(recorder));
            acks.insert(partition, partition_acks);
            queues.push(queue);
        }

        let behind_us = Arc::<AtomicU64>::default();
        let behind = Arc::clone(&behind_us);
        let sender = tokio::spawn(send_records(
            producer,
            options,
            last,
            queues,
            stop_receiver,
            behind,
        ));
        Self {
            stop,
            behind_us,
            acks,
            sender: Some(sender),
            recorders,
            history: History::new(),
        }
    }

    /// The number of acknowledged records.
    pub fn acknowledged(&self) -> u64 {
        self.acks.values().map(|acks| acks.lock().count).sum()
    }

    /// Whether every partition has acknowledged a record after `at`.
    pub fn all_acknowledged_after(&self, at: Instant) -> bool {
        let mut partitions = self.acks.values();
        partitions.all(|acks| acks.lock().times.last().is_some_and(|time| *time > at))
    }

    /// The longest gap in the acknowledgments of each partition since `since`.
    pub fn gaps(&self, since: Instant) -> BTreeMap<PartitionId, Duration> {
        let now = Instant::now();
        let partitions = self.acks.iter();
        partitions
            .map(|(partition, acks)| {
                let gap = longest_gap(&acks.lock().times, since, now);
                (*partition, gap)
            })
            .collect()
    }

    /// Resets the latencies and bytes, and from now on counts only records that are scheduled at `at` or later.
    pub fn measure_from(&self, at: Instant) {
        for partition in self.acks.values() {
            let mut acks = partition.lock();
            acks.measure_from = Some(at);
            acks.latencies = Latencies::default();
            acks.bytes = 0;
        }
    }

    pub(crate) fn stats(&self) -> WriterStats {
        let mut stats = WriterStats {
            behind: Duration::from_micros(self.behind_us.load(Ordering::Relaxed)),
            ..WriterStats::default()
        };
        for partition in self.acks.values() {
            let acks = partition.lock();
            stats.latencies.add(&acks.latencies);
            stats.bytes += acks.bytes;
            if stats.first_error.is_none() {
                stats.first_error.clone_from(&acks.first_error);
            }
        }
        stats
    }

    /// The leader changes that were seen after `since`.
    pub fn leader_changes(&self, since: Instant) -> Vec<LeaderChange> {
        let partitions = self.acks.values();
        partitions
            .flat_map(|acks| acks.lock().changes.clone())
            .filter(|change| change.next > since)
            .collect()
    }

    /// Returns the partitions that have acknowledged nothing for longer than `limit` although a record is pending. Each
    /// is described as a leader change that lasts until now. It begins at the partition's last acknowledgment or at
    /// `since`, whichever is later.
    pub(crate) fn stalled(&self, since: Instant, limit: Duration) -> Vec<LeaderChange> {
        let now = Instant::now();
        let partitions = self.acks.iter();
        partitions
            .filter_map(|(partition, acks)| acks.lock().stalled(*partition, since, now, limit))
            .collect()
    }

    /// Stops writing and waits for all deliveries. [`finish`](Self::finish) does this, too.
    pub(crate) async fn stop_and_wait(&mut self) -> Result<(), WriterFailed> {
        self.stop.send_replace(true);
        if let Some(sender) = self.sender.take() {
            sender.await??;
        }
        for recorder in std::mem::take(&mut self.recorders) {
            self.history.extend(recorder.await?);
        }
        Ok(())
    }

    /// Stops writing, waits for all deliveries, and returns the history.
    ///
    /// # Errors
    /// [`WriterFailed`] if the producer refused a record or a task panicked.
    #[boxed]
    pub async fn finish(mut self) -> Result<History, WriterFailed> {
        self.stop_and_wait().await?;
        self.history.sort_by_key(|record| record.number);
        Ok(self.history)
    }
}

async fn send_records(
    producer: Producer,
    options: WriterOptions,
    last: u64,
    queues: Vec<mpsc::Sender<PendingRecord>>,
    stop: watch::Receiver<bool>,
    behind_us: Arc<AtomicU64>,
) -> Result<(), ClientError> {
    let mut ticks = interval(options.interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Burst);
    let mut number = last;
    while !*stop.borrow() {
        let scheduled = ticks.tick().await;
        let behind = u64::try_from(scheduled.elapsed().as_micros()).unwrap_or(u64::MAX);
        behind_us.fetch_max(behind, Ordering::Relaxed);

        for _ in 0..options.records {
            number += 1;
            let key = format!("key-{}", number % options.keys);
            let value = number.to_string();
            let partition = partition_for_key(key.as_bytes(), options.partitions);
            let record = ProducerRecord {
                key: Some(key.as_bytes()),
                value: Some(value.as_bytes()),
                ..ProducerRecord::default()
            };

            let delivery = producer.send(&options.topic, record).await?;
            let pending = PendingRecord {
                key,
                number,
                scheduled,
                delivery,
            };
            if let Some(queue) = queues.get(partition.get() as usize) {
                // This cannot fail, because the recorder ends only after this sender.
                let _ = queue.send(pending).await;
            }
        }
    }

    producer.close().await;
    Ok(())
}

async fn record_deliveries(
    partition: PartitionId,
    mut pending: mpsc::Receiver<PendingRecord>,
    acks: Arc<Mutex<PartitionAcks>>,
) -> History {
    let mut history = History::new();
    while let Some(PendingRecord {
        key,
        number,
        scheduled,
        delivery,
    }) = pending.recv().await
    {
        let bytes = key.len() + number.to_string().len();
        acks.lock().awaited_since = Some(scheduled);
        let result = delivery.wait().await;
        acks.lock()
            .on_result(partition, scheduled, bytes as u64, &result);

        let acked = result.ok();
        let position = |acked: Acked| Some((acked.partition.get(), acked.offset?));
        history.push(SentRecord {
            key,
            number,
            acknowledged: acked.and_then(position),
        });
    }
    history
}

impl PartitionAcks {
    fn on_result(
        &mut self,
        partition: PartitionId,
        scheduled: Instant,
        bytes: u64,
        result: &Result<Acked, ClientError>,
    ) {
        self.awaited_since = None;
        let acked = match result {
            Ok(acked) => acked,
            Err(error) => {
                self.first_error.get_or_insert_with(|| error.clone());
                return;
            }
        };

        let now = Instant::now();
        let previous_epoch = self.leader_epoch.replace(acked.leader_epoch);
        if let Some(last) = self.times.last().copied()
            && previous_epoch.is_some_and(|epoch| epoch < acked.leader_epoch)
        {
            self.changes.push(LeaderChange {
                partition,
                last,
                next: now,
            });
        }

        self.count += 1;
        self.times.push(now);
        if self.measure_from.is_none_or(|from| scheduled >= from) {
            self.latencies
                .record(now.saturating_duration_since(scheduled));
            self.bytes += bytes;
        }
    }

    fn stalled(
        &self,
        partition: PartitionId,
        since: Instant,
        now: Instant,
        limit: Duration,
    ) -> Option<LeaderChange> {
        // Without a pending record there is no gap, because the silence may only be due to a low rate.
        let awaited_since = self.awaited_since?;
        let last = self.times.last().map_or(since, |last| since.max(*last));
        let silence = now.saturating_duration_since(awaited_since.max(last));
        (silence > limit).then_some(LeaderChange {
            partition,
            last,
            next: now,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_change_lies_between_the_acknowledgements_around_it() {
        let mut acks = PartitionAcks::default();
        let at = |leader_epoch| {
            Ok(Acked {
                partition: PartitionId::new(3),
                offset: Some(0),
                leader_epoch,
                replicas: 3,
                fsynced: 3,
            })
        };
        let scheduled = Instant::now();
        for result in [at(1), at(1), Err(ClientError::Closed), at(4), at(4)] {
            acks.on_result(PartitionId::new(3), scheduled, 10, &result);
        }
        let [change] = acks.changes[..] else {
            panic!("{:?}", acks.changes);
        };
        assert_eq!((change.last, change.next), (acks.times[1], acks.times[2]));
        assert_eq!((acks.count, acks.bytes, acks.latencies.count()), (4, 40, 4));
        assert!(matches!(acks.first_error, Some(ClientError::Closed)));
    }

    #[test]
    fn a_partition_with_a_long_pending_record_is_stalled() {
        let begin = Instant::now();
        let at = |millis| begin + Duration::from_millis(millis);
        let mut acks = PartitionAcks::default();
        let stalled = |acks: &PartitionAcks, now| {
            let limit = Duration::from_millis(100);
            let found = acks.stalled(PartitionId::new(3), at(50), at(now), limit);
            found.map(|gap| (gap.last, gap.next))
        };
        // No record is pending.
        acks.times = vec![at(10), at(70)];
        assert_eq!(stalled(&acks, 1_000), None);
        acks.awaited_since = Some(at(400));
        assert_eq!(stalled(&acks, 450), None);
        assert_eq!(stalled(&acks, 501), Some((at(70), at(501))));
        acks.times.pop();
        assert_eq!(stalled(&acks, 501), Some((at(50), at(501))));
    }
}
