//! Appends batches to the partitions that this node leads: checks their producers, charges quotas, reserves memory, and
//! converts the leader's results into client errors.

use std::time::{Duration, Instant};

use quorate_auth::{Operation, QuotaKind};
use quorate_broker::{AccountedBy, MIN_STREAMED_PRODUCE, PendingProduce, ProduceCall};
use quorate_macros::boxed;
use quorate_net::SharedPermit;
use quorate_record::{BatchError, InvalidRecord};
use quorate_replication::{ProduceError, Produced};
use quorate_types::words::nodes;
use quorate_types::{ErrorCode, NodeId, Offset, RequestError, TopicPartition};

use crate::caller::Writes;
use crate::calls::PartitionMetadata;
use crate::confirm::refuse_accidental_cluster;
use crate::gateway::Gateway;
use crate::writes::producers::check_producer;

/// A batch for a partition that has been looked up.
pub struct PartitionBatch {
    /// The partition.
    pub partition: PartitionMetadata,
    /// The batch, and how it is to be acknowledged.
    pub call: ProduceCall,
}

/// A batch that has been submitted to the leader on this node and awaits its acknowledgment.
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

    /// Waits for the leader's result, and also returns the log start offset. If another node has become the leader,
    /// the error identifies it.
    pub async fn wait(self) -> (Result<Produced, RequestError>, Option<Offset>) {
        let result = self.pending.wait().await;
        let log_start = self.gateway.broker().log_start(&self.partition.id);
        let result = self.gateway.check_produced(&self.partition, result).await;
        (result, log_start)
    }
}

/// The memory to reserve for a batch until it is acknowledged.
fn reserved_bytes(call: &ProduceCall, accounted_by: AccountedBy) -> usize {
    match accounted_by {
        AccountedBy::Connection => call.batch.size().max(MIN_STREAMED_PRODUCE),
        AccountedBy::Broker => call.batch.size(),
    }
}

/// Converts the leader's error for a batch into the client's error.
pub(crate) fn produce_error(error: &ProduceError) -> RequestError {
    let batch_bytes = match error {
        ProduceError::TooLarge { size, .. } => Some(*size),
        _ => None,
    };
    let is_outcome_unknown = matches!(
        error,
        ProduceError::TimedOut | ProduceError::LeadershipLost | ProduceError::Storage(_)
    );
    RequestError {
        batch_bytes,
        is_outcome_unknown,
        ..RequestError::new(error.code(), error.to_string())
    }
}

/// Converts the error for a malformed batch into the client's error.
pub fn batch_error(error: &BatchError) -> RequestError {
    RequestError::new(error.code(), error.to_string())
}

/// The message for a partition with too few in-sync replicas. It lists the replicas that are out of sync.
fn too_few_in_sync(partition: &str, error: &ProduceError, lagging: Vec<NodeId>) -> String {
    let details = if lagging.is_empty() {
        String::new()
    } else {
        format!("; out of sync: {}", nodes(lagging, "and"))
    };
    format!("{partition}: {error}{details}")
}

impl<'a> Writes<'a> {
    /// Reserves memory for batches of `size` bytes, waiting at most `timeout`.
    ///
    /// # Errors
    /// `THROTTLING_QUOTA_EXCEEDED` if the memory does not become available in time.
    pub(super) async fn reserve_memory(
        self,
        size: usize,
        timeout: Duration,
        accounted_by: AccountedBy,
    ) -> Result<SharedPermit, RequestError> {
        let broker = self.gateway.broker();
        let tenant = self.caller.tenant();
        let reservation = broker.reserve_produce_memory(&tenant, size, timeout, accounted_by);
        reservation.await.map_err(|error| produce_error(&error))
    }

    /// Submits an authorized batch to the leader on this node. Waits for memory, and is throttled if the disk is almost full, but does
    /// not wait for the acknowledgment. Batches keep their order if each call returns before the next one starts.
    ///
    /// # Errors
    /// Producer and quota errors, and those of [`Self::reserve_memory`]. Nothing has been appended.
    pub(super) async fn start_locally(
        self,
        partition: PartitionMetadata,
        call: ProduceCall,
        accounted_by: AccountedBy,
    ) -> Result<StartedProduce, RequestError> {
        self.check_batch(&call).await?;
        let size = call.batch.size();
        self.spend_write_quota(size).await?;

        let started_at = Instant::now();
        let memory_size = reserved_bytes(&call, accounted_by);
        let memory = self
            .reserve_memory(memory_size, call.timeout, accounted_by)
            .await?;
        let wait_time = started_at.elapsed();

        self.gateway.broker().wait_for_disk(size).await;
        Ok(self.submit(partition, call, memory, wait_time).await)
    }

    /// Like [`Self::start`], for all batches of a request whose client finds the leaders itself. Nothing is forwarded. Entries
    /// that are already errors are returned unchanged. Batches are boxed so that a failed entry takes only the memory of its error (SEC-34).
    #[boxed('a)]
    pub async fn start_all(
        self,
        mut batches: Vec<Result<Box<PartitionBatch>, RequestError>>,
    ) -> Vec<Result<Box<StartedProduce>, RequestError>> {
        for result in &mut batches {
            if let Ok(batch) = result
                && let Err(error) = self.admit(batch).await
            {
                *result = Err(error);
            }
        }

        let sizes = batches
            .iter()
            .flatten()
            .map(|batch| batch.call.batch.size());
        let bytes = sizes.sum();
        if let Err(error) = self.spend_write_quota(bytes).await {
            let refuse = |batch: Result<_, _>| batch.and(Err(error.clone()));
            return batches.into_iter().map(refuse).collect();
        }

        // Reserve the memory all at once: requests that hold some memory and wait for more could deadlock.
        let started_at = Instant::now();
        let accounted_by = AccountedBy::Connection;
        let calls = || batches.iter().flatten().map(|batch| &batch.call);
        let timeout = calls().map(|call| call.timeout).max().unwrap_or_default();
        let size = calls().map(|call| reserved_bytes(call, accounted_by)).sum();
        let mut memory = self.reserve_memory(size, timeout, accounted_by).await;
        let wait_time = started_at.elapsed();

        self.gateway.broker().wait_for_disk(bytes).await;
        let mut submissions = Vec::with_capacity(batches.len());
        for batch in batches {
            let with_memory = batch.and_then(|batch| {
                let memory = memory.as_mut().map_err(|error| error.clone())?;
                let permit = memory.split(reserved_bytes(&batch.call, accounted_by));
                Ok((batch, permit))
            });
            submissions.push(match with_memory {
                Ok((batch, permit)) => {
                    let PartitionBatch { partition, call } = *batch;
                    Ok(Box::new(
                        self.submit(partition, call, permit, wait_time).await,
                    ))
                }
                Err(error) => Err(error),
            });
        }
        submissions
    }

    /// Charges `bytes` to the caller's produce quota, and waits until the quota allows the write (SEC-30).
    async fn spend_write_quota(self, bytes: usize) -> Result<(), RequestError> {
        self.caller
            .quotas()
            .spend(QuotaKind::ProducerByteRate, bytes as f64)
            .await
    }

    async fn admit(self, batch: &PartitionBatch) -> Result<(), RequestError> {
        assert_eq!(
            batch.call.partition, batch.partition.id,
            "a batch must be appended to the partition for which it is authorized"
        );
        let logs = self.caller.logs();
        logs.authorize(Operation::Write, &batch.partition).await?;
        self.check_batch(&batch.call).await
    }

    /// Checks that the caller may use the batch's producer ID and epoch. For a transactional batch, it also waits until
    /// the image contains the transaction (TX-4).
    async fn check_batch(self, call: &ProduceCall) -> Result<(), RequestError> {
        if let Some(tag) = &call.batch.header().producer {
            check_producer(self.caller, tag)?;
        }
        refuse_accidental_cluster(self.gateway)?;

        // A transactional batch whose ID does not belong to a transactional producer needs no check here, because the
        // leader rejects it.
        let transaction = call.batch.header().transaction();
        let Some(key) = transaction.filter(|key| key.id.transactional_number().is_some()) else {
            return Ok(());
        };

        match Box::pin(self.caller.transactions().producer(None, key)).await {
            Err(error) if error.code == ErrorCode::CoordinatorNotAvailable => Err(
                RequestError::new(ErrorCode::NotEnoughReplicas, error.message),
            ),
            result => result.map(drop),
        }
    }

    async fn submit(
        self,
        partition: PartitionMetadata,
        mut call: ProduceCall,
        memory: SharedPermit,
        wait_time: Duration,
    ) -> StartedProduce {
        call.timeout = call.timeout.saturating_sub(wait_time);
        StartedProduce {
            gateway: self.gateway.clone(),
            partition,
            pending: self.gateway.broker().submit(call, memory).await,
        }
    }
}

impl Gateway {
    /// The replicas of a partition that are out of sync according to this node's image.
    fn lagging_replicas(&self, partition: &TopicPartition) -> Vec<NodeId> {
        let image = self.image();
        let registration = image.partition(partition).into_iter();
        registration
            .flat_map(|registration| registration.out_of_sync())
            .collect()
    }

    /// Converts the local leader's result for a batch into the client's result. Before it returns a non-retriable
    /// error, it confirms that this node is still the leader, because a replaced leader does not know the producer's
    /// newer sequence numbers (R18).
    ///
    /// # Errors
    /// The leader's error, which identifies the current leader if that is another node.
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
                && topic.is_some_and(|topic| topic.settings.max_message_bytes != limit)
            {
                let message = "`max.message.bytes` has just changed; send the batch again";
                return Err(RequestError::new(ErrorCode::NotLeaderOrFollower, message));
            }

            // The leader may not have seen the topic's promotion yet (LK-7).
            let mirror = image.links().mirror(partition.id.topic_id);
            if let ProduceError::Mirror(link) = &error
                && mirror.is_none_or(|mirror| mirror.state.is_promoted())
            {
                return Err(produce_error(&ProduceError::Handover(link.clone())));
            }
        }

        let error = match error {
            ProduceError::NotEnoughReplicas { .. } => {
                let name = format!("{}-{}", partition.topic.name, partition.id.partition);
                let lagging = self.lagging_replicas(&partition.id);
                let why = too_few_in_sync(&name, &error, lagging);
                RequestError::new(error.code(), why)
            }
            ProduceError::UnexpectedEnd { end, .. } => {
                let start = self.broker().log_start(&partition.id).unwrap_or_default();
                RequestError {
                    log: Some(Box::new(start.min(end)..end)),
                    ..produce_error(&error)
                }
            }
            _ => produce_error(&error),
        };
        let error = self.name_missing_nodes(error);
        Err(self.name_leader(error, &partition.id))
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
        let message = |numbers: &[u32]| {
            let lagging = numbers.iter().map(|node| NodeId::new(*node)).collect();
            too_few_in_sync("orders-4", &error, lagging)
        };

        let prefix = "orders-4: 1 of 2 required replicas are in sync (min.insync.replicas)";
        assert_eq!(
            message(&[2, 3]),
            format!("{prefix}; out of sync: nodes 2 and 3")
        );
        assert_eq!(message(&[]), prefix);
    }
}
