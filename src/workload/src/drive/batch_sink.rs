//! Sends records through the client's producer, which accumulates them into batches.
//!
//! Each partition in turn gets a run of records that fills one batch. The producer does the same for records without a
//! key, but here the load chooses the partition, so that each partition's deliveries can be awaited separately.

use quorate_client::{Client, ClientError, Delivery, Producer, ProducerOptions, ProducerRecord};
use quorate_types::PartitionId;

use crate::drive::{PendingDelivery, Sink};

/// The approximate size of a record in a batch, excluding its value.
const RECORD_OVERHEAD: usize = 32;

pub(crate) struct BatchSink {
    producer: Producer,
    topic: String,
    partitions: u32,
    current: u32,
    /// The number of records in a run.
    run_length: usize,
    /// The number of records that remain in the current run.
    remaining: usize,
}

impl BatchSink {
    /// Creates a sink with its own producer, which starts at partition `first`.
    pub(crate) fn new(
        client: &Client,
        options: ProducerOptions,
        topic: &str,
        partitions: u32,
        record_bytes: usize,
        first: usize,
    ) -> Self {
        let run_length = (options.batch_bytes / (record_bytes + RECORD_OVERHEAD)).max(1);
        Self {
            producer: client.producer(options),
            topic: topic.to_owned(),
            partitions: partitions.max(1),
            current: u32::try_from(first).unwrap_or(0) % partitions.max(1),
            run_length,
            remaining: run_length,
        }
    }

    /// Makes the sink switch to the next partition after every record, instead of after every batch.
    pub(crate) fn spread(mut self) -> Self {
        self.run_length = 1;
        self.remaining = 1;
        self
    }
}

impl Sink for BatchSink {
    type Delivery = Delivery;

    fn next_queue(&mut self) -> usize {
        if self.remaining == 0 {
            self.current = (self.current + 1) % self.partitions;
            self.remaining = self.run_length;
        }
        self.remaining -= 1;
        self.current as usize
    }

    fn queue_count(&self) -> usize {
        self.partitions as usize
    }

    async fn send(&mut self, partition: usize, value: &[u8]) -> Result<Delivery, ClientError> {
        let record = ProducerRecord {
            value: Some(value),
            partition: u32::try_from(partition).ok().map(PartitionId::new),
            ..ProducerRecord::default()
        };
        self.producer.send(&self.topic, record).await
    }
}

impl PendingDelivery for Delivery {
    async fn wait(self) -> Result<(), ClientError> {
        Delivery::wait(&self).await.map(drop)
    }
}
