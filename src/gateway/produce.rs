//! Takes batches to partition leaders: which partition a request without one goes to, and what its client is
//! told.

use std::time::{Duration, Instant};

use quorate_auth::{Operation, QuotaKind};
use quorate_broker::{AccountedBy, MIN_STREAMED_PRODUCE, PendingProduce, ProduceCall};
use quorate_macros::boxed;
use quorate_net::SharedPermit;
use quorate_record::{BatchError, InvalidRecord, partition_for_key};
use quorate_replication::{ProduceError, Produced};
use quorate_types::words::nodes;
use quorate_types::{ErrorCode, NodeId, Offset, PartitionId, RequestError, TopicPartition};

use crate::caller::Logs;
use crate::calls::PartitionMetadata;
use crate::confirm::refuse_accidental_cluster;
use crate::gateway::Gateway;

/// A batch for a partition that has been looked up.
pub struct PartitionBatch {
    /// The partition.
    pub partition: PartitionMetadata,
    /// The batch, and how it is to be acknowledged.
    pub call: ProduceCall,
}

/// A batch that the leader on this node has.
pub struct StartedProduce {
    gateway: Gateway,
    partition: PartitionMetadata,
    pending: PendingProduce,
}

impl StartedProduce {
    /// See [`PendingProduce::take_invalid_records`].
    pub fn take_invalid_records(&mut self) -> Vec<InvalidRecord> {
        self.pending.take_invalid_records()
    }

    /// Waits for the leader's answer, which names the present leader if another node leads. Also returns the first offset
    /// of the log.
    pub async fn wait(self) -> (Result<Produced, RequestError>, Option<Offset>) {
        let result = self.pending.wait().await;
        let log_start = self.gateway.broker().log_start(&self.partition.id);
        let told = self.gateway.check_produced(&self.partition, result).await;
        (told, log_start)
    }
}

/// The memory that a batch needs until it is answered.
fn reserved_bytes(call: &ProduceCall, accounted_by: AccountedBy) -> usize {
    match accounted_by {
        AccountedBy::Connection => call.batch.size().max(MIN_STREAMED_PRODUCE),
        AccountedBy::Broker => call.batch.size(),
    }
}

/// What to tell the client of a batch that was not acknowledged.
pub(crate) fn produce_error(error: &ProduceError) -> RequestError {
    let batch_bytes = match error {
        ProduceError::TooLarge { size, .. } => Some(*size),
        _ => None,
    };
    RequestError {
        batch_bytes,
        ..RequestError::new(error.code(), error.to_string())
    }
}

/// What to tell the client of a batch that is malformed.
pub fn batch_error(error: &BatchError) -> RequestError {
    RequestError::new(error.code(), error.to_string())
}

/// Names the partition that refuses records, and the replicas that it misses.
fn too_few_in_sync(partition: &str, error: &ProduceError, lagging: Vec<NodeId>) -> String {
    let exception = if lagging.is_empty() {
        String::new()
    } else {
        format!("; out of sync: {}", nodes(lagging, "and"))
    };
    format!("{partition}: {error}{exception}")
}

impl<'a> Logs<'a> {
    /// Reserves memory for batches of `size` bytes, and waits for it up to `timeout`.
    ///
    /// # Errors
    /// `THROTTLING_QUOTA_EXCEEDED` if none is free in time.
    pub async fn reserve_produce_memory(
        self,
        size: usize,
        timeout: Duration,
        accounted_by: AccountedBy,
    ) -> Result<SharedPermit, RequestError> {
        let broker = self.gateway.broker();
        let tenant = self.caller.tenant();
        let reserved = broker.reserve_produce_memory(&tenant, size, timeout, accounted_by);
        reserved.await.map_err(|error| produce_error(&error))
    }

    /// Hands a batch to the leader on this node. Waits for memory and for a busy disk, but not for the leader's answer.
    /// Batches keep their order if one call ends before the next begins.
    ///
    /// # Errors
    /// As for [`Self::reserve_produce_memory`]: nothing was appended.
    pub async fn produce(
        self,
        partition: PartitionMetadata,
        call: ProduceCall,
        accounted_by: AccountedBy,
    ) -> Result<StartedProduce, RequestError> {
        self.admit(&partition, &call).await?;
        self.pay_for_write(call.batch.size()).await?;
        let (began, size) = (Instant::now(), call.batch.size());
        let reserved = reserved_bytes(&call, accounted_by);
        let memory = self
            .reserve_produce_memory(reserved, call.timeout, accounted_by)
            .await?;
        let waited = began.elapsed();
        self.gateway.broker().wait_for_disk(size).await;
        Ok(self.submit(partition, call, memory, waited).await)
    }

    /// [`Self::produce`] for the batches of one request. Those that have failed before keep their errors. The others are
    /// boxed, so that a failed one takes only the memory of its error (SEC-34).
    #[boxed('a)]
    pub async fn produce_all(
        self,
        mut batches: Vec<Result<Box<PartitionBatch>, RequestError>>,
    ) -> Vec<Result<Box<StartedProduce>, RequestError>> {
        for result in &mut batches {
            if let Ok(batch) = result
                && let Err(refusal) = self.admit(&batch.partition, &batch.call).await
            {
                *result = Err(refusal);
            }
        }

        let sizes = batches
            .iter()
            .flatten()
            .map(|batch| batch.call.batch.size());
        let bytes = sizes.sum();
        if let Err(refusal) = self.pay_for_write(bytes).await {
            let refuse = |batch: Result<_, _>| batch.and(Err(refusal.clone()));
            return batches.into_iter().map(refuse).collect();
        }

        let (began, by) = (Instant::now(), AccountedBy::Connection);
        let calls = || batches.iter().flatten().map(|batch| &batch.call);
        let timeout = calls().map(|call| call.timeout).max().unwrap_or_default();
        // One reservation for all: requests that hold some memory and wait for more could block each other.
        let size = calls().map(|call| reserved_bytes(call, by)).sum();
        let mut memory = self.reserve_produce_memory(size, timeout, by).await;
        let waited = began.elapsed();
        self.gateway.broker().wait_for_disk(bytes).await;
        let mut started = Vec::with_capacity(batches.len());
        for batch in batches {
            let with_memory = batch.and_then(|batch| {
                let reserved = memory.as_mut().map_err(|error| error.clone())?;
                let own = reserved.split(reserved_bytes(&batch.call, by));
                Ok((batch, own))
            });
            started.push(match with_memory {
                Ok((batch, own)) => {
                    let PartitionBatch { partition, call } = *batch;
                    Ok(Box::new(self.submit(partition, call, own, waited).await))
                }
                Err(error) => Err(error),
            });
        }
        started
    }

    /// Waits until the caller's quota allows it to write `bytes` (SEC-30).
    async fn pay_for_write(self, bytes: usize) -> Result<(), RequestError> {
        self.caller
            .quotas()
            .spend(QuotaKind::ProducerByteRate, bytes as f64)
            .await
    }

    /// Checks the caller's rights. For a transactional batch, it also waits until the image has the transaction (TX-4).
    async fn admit(
        self,
        partition: &PartitionMetadata,
        call: &ProduceCall,
    ) -> Result<(), RequestError> {
        self.authorize(Operation::Write, partition).await?;
        refuse_accidental_cluster(self.gateway)?;
        // The leader refuses other ids.
        let transaction = call.batch.header().transaction();
        let Some(key) = transaction.filter(|it| it.id.transactional_number().is_some()) else {
            return Ok(());
        };
        match Box::pin(self.caller.transactions().producer(None, key)).await {
            Err(error) if error.code == ErrorCode::CoordinatorNotAvailable => Err(
                RequestError::new(ErrorCode::NotEnoughReplicas, error.message),
            ),
            found => found.map(drop),
        }
    }

    async fn submit(
        self,
        partition: PartitionMetadata,
        mut call: ProduceCall,
        memory: SharedPermit,
        waited: Duration,
    ) -> StartedProduce {
        call.timeout = call.timeout.saturating_sub(waited);
        StartedProduce {
            gateway: self.gateway.clone(),
            partition,
            pending: self.gateway.broker().submit(call, memory).await,
        }
    }

    /// The partition of a request that names none: by its keys, else round-robin. All records of one
    /// request go to one partition.
    ///
    /// # Errors
    /// `INVALID_REQUEST` if the keys belong to different partitions.
    pub fn choose_partition<'key>(
        self,
        keys: impl Iterator<Item = &'key [u8]>,
        partitions: u32,
    ) -> Result<PartitionId, RequestError> {
        let mut chosen = None;
        for key in keys {
            let partition = partition_for_key(key, partitions);
            if chosen.is_some_and(|other| other != partition) {
                let message = "the records' keys belong to different partitions; send one request per \
                     partition, or specify the partition";
                return Err(RequestError::new(ErrorCode::InvalidRequest, message));
            }
            chosen = Some(partition);
        }
        Ok(chosen.unwrap_or_else(|| self.gateway.round_robin_partition(partitions)))
    }
}

impl Gateway {
    /// The replicas of a partition that are not in sync, as far as this node knows.
    fn lagging_replicas(&self, partition: &TopicPartition) -> Vec<NodeId> {
        let image = self.image();
        let found = image.partition(partition).into_iter();
        found.flat_map(|it| it.out_of_sync()).collect()
    }

    /// What to tell the client whose batch this node's leader has answered. Confirms the leadership before a
    /// final error (R18): a replaced leader lacks newer sequence numbers.
    ///
    /// # Errors
    /// The leader's, with the present leader if another node leads.
    async fn check_produced(
        &self,
        partition: &PartitionMetadata,
        result: Result<Produced, ProduceError>,
    ) -> Result<Produced, RequestError> {
        let error = match result {
            Ok(produced) => return Ok(produced),
            Err(error) => error,
        };
        if !error.code().is_retriable() {
            let image = self.confirm_leading(partition).await?;
            let topic = image.topic(partition.id.topic_id);
            if let ProduceError::TooLarge { limit, .. } = error
                && topic.is_some_and(|found| found.settings.max_message_bytes != limit)
            {
                let message = "`max.message.bytes` has just changed; send the batch again";
                return Err(RequestError::new(ErrorCode::NotLeaderOrFollower, message));
            }
        }
        let refusal = match error {
            ProduceError::NotEnoughReplicas { .. } => {
                let name = format!("{}-{}", partition.topic.name, partition.id.partition);
                let lagging = self.lagging_replicas(&partition.id);
                let why = too_few_in_sync(&name, &error, lagging);
                RequestError::new(error.code(), why)
            }
            _ => produce_error(&error),
        };
        let named = self.name_missing_nodes(refusal);
        Err(self.name_leader(named, &partition.id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_partition_with_too_few_replicas_is_named_with_those_that_lag() {
        let error = ProduceError::NotEnoughReplicas {
            isr: 1,
            required: 2,
        };
        let told = |numbers: &[u32]| {
            let lagging = numbers.iter().map(|node| NodeId::new(*node)).collect();
            too_few_in_sync("orders-4", &error, lagging)
        };
        let known = "orders-4: 1 of 2 required replicas are in sync (min.insync.replicas)";
        assert_eq!(
            told(&[2, 3]),
            format!("{known}; out of sync: nodes 2 and 3")
        );
        assert_eq!(told(&[]), known);
    }
}
