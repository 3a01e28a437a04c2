//! Assembles the response to a worker's fetch from the records that are locked for it (Q4).

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use quorate_auth::{Operation, QuotaKind, Resource};
use quorate_broker::{FetchBudget, Holder};
use quorate_group::AcknowledgeType;
use quorate_net::SharedPermit;
use quorate_types::{Offset, TopicPartition};
use tokio::time::Instant;

use crate::caller::Caller;
use crate::groups::queues::batch_writer::BatchWriter;
use crate::groups::queues::chunks::Chunk;
use crate::groups::queues::queue::{Acknowledgments, Grant};
use crate::groups::queues::worker::{Deliveries, Delivery, Worker};

/// The maximum size of the records of one fetch. The first record may be larger.
const MAX_FETCH_BYTES: usize = 4 << 20;
/// The approximate size of a record in a batch without its content.
const RECORD_OVERHEAD: usize = 16;
/// If assembling a response takes this long, its locks are checked and started again.
const SLOW_RESPONSE: Duration = Duration::from_millis(10);
/// How long a fetch waits for a record from the object store. The record is then set aside until it has arrived.
const STORE_WAIT: Duration = Duration::from_millis(200);

impl Worker {
    /// Assembles the records of a fetch, and gives back those that are gone, cannot be read or do not fit. Returns `None`
    /// if a failure has left nothing to send. The caller must then cancel the fetch, and pause before the next one.
    pub(super) async fn deliver(
        &self,
        caller: &Caller,
        grants: &[Grant],
        max_bytes: usize,
    ) -> Option<Deliveries> {
        let started_at = Instant::now();
        let budget = caller.logs().fetch_memory();
        let (room, mut memory) = budget.try_reserve(max_bytes.clamp(1, MAX_FETCH_BYTES));
        if memory.is_none() {
            memory = budget.reserve_exact(room, Holder::Response).await.ok()?;
        }

        let mut response = ResponseBuilder {
            partitions: Vec::new(),
            unsent: Vec::new(),
            room,
            budget,
            memory,
            has_failed: false,
        };
        for grant in grants {
            self.collect(caller, grant, &mut response).await;
        }
        if response.has_failed && response.partitions.is_empty() {
            return None;
        }

        self.with_queue(|queue, shared| {
            // A worker must not get a record whose lock has ended, because another one may have finished it (I41).
            if started_at.elapsed() >= SLOW_RESPONSE {
                let renewals: Vec<_> = response.partitions.iter().map(Delivery::renewal).collect();
                let items: Vec<_> = renewals.iter().map(Ok).collect();
                let results = queue.acknowledge(shared, self.session, &items).results;
                if results.iter().any(Result::is_err) {
                    return None;
                }
            }

            queue.complete_fetch(self.session);
            for unsent in &response.unsent {
                queue.change(shared, unsent.partition, |partition, _, config| {
                    partition.return_unsent(self.session, &unsent.offsets);
                    for (range, offset) in &unsent.unreadable {
                        partition.set_aside(range.clone(), *offset);
                    }
                    for chunk in &unsent.gaps {
                        partition.on_chunk(config, chunk);
                    }
                });
            }
            Some(())
        })?;

        let bytes: usize = response
            .partitions
            .iter()
            .map(|delivery| delivery.batches.len())
            .sum();
        if let Some(memory) = &mut response.memory {
            memory.shrink_to(bytes);
        }
        // The next fetch waits for the quota. Waiting now would use up the time of the locks (SEC-30).
        caller
            .quotas()
            .charge(QuotaKind::ConsumerByteRate, bytes as f64);
        let count = response
            .partitions
            .iter()
            .map(|delivery| delivery.records.len() as u64)
            .sum();
        metrics::counter!("quorate_queue_deliveries_total").increment(count);
        Some(Deliveries {
            partitions: response.partitions,
            errors: Vec::new(),
            memory: response.memory,
        })
    }

    /// Adds the records of one partition to a response, up to the first one that does not fit.
    async fn collect(&self, caller: &Caller, grant: &Grant, response: &mut ResponseBuilder) {
        let partition = grant.source.partition;
        let image = self.gateway.image();
        let mut topic = image.topic(partition.topic_id).map(|topic| &topic.name);
        if topic
            .take_if(|name| {
                caller
                    .check(Operation::Read, Resource::topic(name.as_str()))
                    .is_err()
            })
            .is_some()
        {
            self.subscription.lock().layout_version = None;
        }
        response.has_failed |= topic.is_none();

        let mut batches = BatchWriter::default();
        let mut records = Vec::new();
        let mut gaps = Vec::new();
        let mut unreadable = Vec::<(Range<Offset>, Offset)>::new();
        let mut last_chunk: Option<Arc<Chunk>> = None;
        for &(offset, count) in &grant.acquisition.records {
            if response.room == 0 || topic.is_none() {
                break;
            }
            if unreadable.iter().any(|(range, _)| range.contains(&offset)) {
                continue;
            }
            let chunk = match last_chunk.take() {
                Some(chunk) if chunk.range.contains(&offset) => Ok(chunk),
                _ => self.read(caller, grant, offset).await,
            };
            let chunk = match chunk {
                Ok(chunk) => last_chunk.insert(chunk),
                Err(range) => {
                    unreadable.push((range, offset));
                    continue;
                }
            };

            let Some(stored) = chunk.record(offset) else {
                gaps.push(chunk.gap_at(offset));
                continue;
            };
            let is_first = records.is_empty() && response.partitions.is_empty();
            if !response.make_room(stored.record.content_len() + RECORD_OVERHEAD, is_first) {
                break;
            }
            batches.push(stored);
            records.push((offset, count));
        }

        let unsent = grant
            .acquisition
            .records
            .iter()
            .filter(|record| records.binary_search(record).is_err());
        let offsets: Vec<_> = unsent.map(|(offset, _)| *offset).collect();
        if !offsets.is_empty() {
            response.unsent.push(UnsentRecords {
                partition,
                offsets,
                gaps,
                unreadable,
            });
        }
        if let Some(topic) = topic
            && !records.is_empty()
        {
            response.partitions.push(Delivery {
                partition,
                topic: topic.clone(),
                batches: batches.finish(),
                records,
            });
        }
    }

    /// Reads the chunk with one of a grant's records.
    ///
    /// # Errors
    /// The offsets to set aside (Q4). They include those whose reads would probably fail too, and delay the next fetches.
    async fn read(
        &self,
        caller: &Caller,
        grant: &Grant,
        offset: Offset,
    ) -> Result<Arc<Chunk>, Range<Offset>> {
        let view = self.gateway.broker().read_view(&grant.source.partition);
        let last = grant
            .acquisition
            .records
            .last()
            .map_or(offset, |(last, _)| *last);
        let (neighbors, max_wait) = match view {
            Some(view) if view.is_remote(offset) => {
                (Offset::ZERO..view.local_start, Some(STORE_WAIT))
            }
            _ => (offset..last.next(), None),
        };

        let chunks = &self.gateway.queues().chunks;
        let result = chunks
            .get(grant.source, offset, caller.tenant(), max_wait)
            .await;
        result.map_err(|_| neighbors)
    }
}

impl Delivery {
    fn renewal(&self) -> Acknowledgments {
        let ranges = self
            .records
            .iter()
            .map(|(offset, _)| (*offset..offset.next(), AcknowledgeType::Renew));
        Acknowledgments {
            partition: self.partition,
            ranges: ranges.collect(),
        }
    }
}

struct ResponseBuilder {
    partitions: Vec<Delivery>,
    unsent: Vec<UnsentRecords>,
    /// The reserved bytes that are still unused.
    room: usize,
    budget: FetchBudget,
    memory: Option<SharedPermit>,
    /// Whether records were left out for lack of permission or memory.
    has_failed: bool,
}

impl ResponseBuilder {
    /// Returns whether a record fits. The first one may exceed the response's size if there is memory for it.
    fn make_room(&mut self, size: usize, is_first: bool) -> bool {
        let mut fits = size <= self.room;
        if is_first && !fits {
            self.memory = None;
            self.memory = self.budget.try_reserve_exact(size);
            fits = self.memory.is_some();
            self.has_failed |= !fits;
        }
        self.room = self.room.saturating_sub(size);
        fits
    }
}

/// Locked records that a response does not contain.
struct UnsentRecords {
    partition: TopicPartition,
    offsets: Vec<Offset>,
    /// One chunk for each of them that is no longer in the log.
    gaps: Vec<Chunk>,
    /// The ranges to set aside, each with the offset whose read has failed.
    unreadable: Vec<(Range<Offset>, Offset)>,
}
