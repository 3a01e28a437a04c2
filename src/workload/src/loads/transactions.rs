//! The load of `bench transactions`. Each transaction is one call, which writes to several partitions and
//! commits an offset.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_client::{Client, ClientError, Consumer, ConsumerOptions};
use quorate_macros::boxed;
use quorate_proto::v1;
use tokio::task::{JoinHandle, JoinSet};

use crate::drive::{PendingDelivery, Sink};
use crate::latencies::Latencies;
use crate::loads::end_to_end::assignments;
use crate::loads::produce::{ProduceOptions, find_processes, partitions_of, run};
use crate::monitor::Monitor;
use crate::report::{LoadFailed, Report};

/// The maximum number of records for which only one of the two events, the commit response or the read, has been seen.
/// Further records are not measured.
const MAX_PENDING: usize = 1_000_000;

/// One of the two events between which a record's read delay is measured. They can arrive in either order.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RecordEvent {
    /// The commit response of the record's transaction has arrived.
    Committed,
    /// The consumer has received the record.
    Read,
}

/// Measures the time from the commit response until a read-committed consumer receives the records.
#[derive(Default)]
struct ReadDelays {
    /// By the record's number: when it was committed or read, whichever came first.
    pending: HashMap<u64, Instant>,
    latencies: Latencies,
}

impl ReadDelays {
    /// Handles an event of the record with this number. The record's second event determines the delay, which is zero
    /// if the record was read before the commit response arrived.
    fn on_event(&mut self, number: u64, event: RecordEvent) {
        match self.pending.remove(&number) {
            Some(commit_time) if event == RecordEvent::Read => {
                self.latencies.record(commit_time.elapsed());
            }
            Some(_) => self.latencies.record(Default::default()),
            None if self.pending.len() < MAX_PENDING => {
                self.pending.insert(number, Instant::now());
            }
            None => {}
        }
    }
}

struct TransactionSink {
    client: Client,
    topic: String,
    partitions: u32,
    /// The number of records in each transaction, each written to a different partition.
    writes: u32,
    in_flight: usize,
    /// The number of the next record, which is its key.
    next: u64,
    delays: Option<Arc<Mutex<ReadDelays>>>,
}

impl PendingDelivery for JoinHandle<Result<(), ClientError>> {
    async fn wait(self) -> Result<(), ClientError> {
        self.await.unwrap_or(Err(ClientError::Closed))
    }
}

impl Sink for TransactionSink {
    type Delivery = JoinHandle<Result<(), ClientError>>;

    // The deliveries in one queue must complete in order, but transactions complete in any order. Each transaction in
    // flight therefore gets its own queue.
    fn next_queue(&mut self) -> usize {
        (self.next / u64::from(self.writes)) as usize % self.in_flight
    }

    fn queue_count(&self) -> usize {
        self.in_flight
    }

    async fn send(&mut self, _queue: usize, value: &[u8]) -> Result<Self::Delivery, ClientError> {
        let numbers = self.next..self.next + u64::from(self.writes);
        self.next = numbers.end;

        let partition_of = |number| (number % u64::from(self.partitions)) as i32;
        let writes = numbers.clone().map(|number| {
            let records = vec![v1::Record {
                key: Some(Bytes::copy_from_slice(&number.to_be_bytes())),
                value: Some(Bytes::copy_from_slice(value)),
                ..v1::Record::default()
            }];
            v1::ProduceRequest {
                topic: self.topic.clone(),
                partition: Some(partition_of(number)),
                payload: Some(v1::produce_request::Payload::Records(v1::RecordList {
                    records,
                })),
                ..v1::ProduceRequest::default()
            }
        });

        let offset = v1::OffsetToCommit {
            topic: self.topic.clone(),
            partition: partition_of(numbers.start),
            offset: Some(0),
            ..v1::OffsetToCommit::default()
        };
        let request = v1::ProduceTransactionRequest {
            writes: writes.collect(),
            offsets: Some(v1::CommitOffsetsRequest {
                group: group_of(&self.topic),
                offsets: vec![offset],
                ..Default::default()
            }),
            ..v1::ProduceTransactionRequest::default()
        };

        let client = self.client.clone();
        let delays = self.delays.clone();
        Ok(tokio::spawn(async move {
            client.produce_transaction(&request).await?;
            if let Some(mut delays) = delays.as_ref().map(|delays| delays.lock()) {
                numbers.for_each(|number| delays.on_event(number, RecordEvent::Committed));
            }
            Ok(())
        }))
    }
}

/// Returns the group whose offsets the load commits. It has the same prefix as the load's temporary topics, so that the
/// same ACL prefix covers both.
fn group_of(topic: &str) -> String {
    format!("bench-{}", topic.trim_start_matches("bench-"))
}

async fn record_arrivals(mut consumer: Consumer, delays: Arc<Mutex<ReadDelays>>) {
    while let Some(Ok(batch)) = consumer.poll().await {
        let keys = batch
            .records
            .iter()
            .filter_map(|record| record.key.as_deref()?.first_chunk());
        let mut delays = delays.lock();
        keys.for_each(|key| delays.on_event(u64::from_be_bytes(*key), RecordEvent::Read));
    }
}

/// Runs transactions of `writes` records each, and returns a report that counts transactions instead of records. With a
/// `reader`, it also measures how soon committed records can be read.
///
/// # Errors
/// [`LoadFailed`] if the load could not start or a task panicked. Transactions that fail are counted.
#[boxed]
pub async fn transactions(
    client: &Client,
    reader: Option<&Client>,
    options: &ProduceOptions,
    writes: u32,
    monitor: &Arc<Monitor>,
) -> Result<Report, LoadFailed> {
    let clients = std::slice::from_ref(client);
    let partitions = partitions_of(clients, &options.topic).await?;

    let delays = reader.map(|_| Arc::default());
    let mut readers = JoinSet::new();
    if let (Some(reader), Some(delays)) = (reader, delays.clone()) {
        let positions = assignments(clients, &options.topic, partitions)
            .await?
            .remove(0);
        readers.spawn(record_arrivals(
            reader.consumer(positions, ConsumerOptions::default()),
            delays,
        ));
    }

    let sink = TransactionSink {
        client: client.clone(),
        topic: options.topic.clone(),
        partitions,
        writes,
        in_flight: options.max_in_flight,
        next: 0,
        delays: delays.clone(),
    };
    let mut report = run(vec![sink], options, find_processes(clients).await?, monitor).await?;
    // `readable` holds the percentiles of the read delay: the time from the commit response until the read.
    report.readable = delays.map(|delays| delays.lock().latencies.percentiles());

    // If this fails, the group expires like any other.
    let _ = client.delete_group(&group_of(&options.topic)).await;
    Ok(report)
}
