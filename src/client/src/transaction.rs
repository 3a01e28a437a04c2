//! Transactions, which atomically write records to any partitions and commit the offsets of a group.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::try_join_all;
use quorate_macros::boxed;
use quorate_net::MESSAGE_BYTES;
use quorate_proto::v1;
use quorate_proto::v1::produce_request::Payload;
use quorate_proto::v1::producer_client::ProducerClient;
use quorate_proto::v1::transactions_client::TransactionsClient;
use quorate_record::{
    BatchBuilder, Compression, ProducerTag, StickyPartitioner, partition_for_key,
};
use quorate_types::{Decision, Sequence, Timestamp, TransactionKey};
use quorate_wire::transaction_key_from_proto;
use tokio::runtime::Handle;

use crate::admin::Resend;
use crate::client::Client;
use crate::consumer::types::TopicPartition;
use crate::error::ClientError;
use crate::group::{GroupConsumer, ReturnedOffsets};
use crate::producer::types::ProducerRecord;

/// The size at which the batch of a partition is sent.
const BATCH_BYTES: usize = 256 << 10;
/// The maximum total size of the buffered batches of all partitions.
const BUFFER_BYTES: usize = 16 << 20;

/// Options of a [`TransactionalProducer`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TransactionOptions {
    /// The cluster aborts a transaction that stays open for this long (default 60 s, at most the nodes'
    /// `transaction-timeout-max`). While it is open, read-committed consumers of its partitions cannot read past it.
    pub timeout: Duration,
    /// How batches are compressed (default: no compression).
    pub compression: Compression,
}

impl Default for TransactionOptions {
    fn default() -> Self {
        Self {
            timeout: Duration::from_secs(60),
            compression: Compression::None,
        }
    }
}

/// A producer that runs one transaction at a time. Created by [`Client::transactional_producer`].
///
/// ```no_run
/// # use quorate_client::{Client, ClientError, GroupEvent, GroupOptions, ProducerRecord, TransactionOptions};
/// # async fn copy(client: Client) -> Result<(), ClientError> {
/// let mut member = client.group(GroupOptions { auto_commit: None, ..GroupOptions::new("copiers", ["orders"]) })?;
/// let mut producer = client.transactional_producer("copier-1", TransactionOptions::default());
/// loop {
///     let GroupEvent::Records(read) = member.poll().await? else { continue };
///     let mut transaction = producer.begin().await?;
///     for record in &read.records {
///         let copy = ProducerRecord { value: record.value.as_deref(), ..ProducerRecord::default() };
///         transaction.send("copies", copy).await?;
///     }
///     transaction.commit_offsets(&member)?;
///     transaction.commit().await?;
/// }
/// # }
/// ```
pub struct TransactionalProducer {
    client: Client,
    id: String,
    options: TransactionOptions,
    /// The producer ID and epoch of the latest transaction, as assigned by the cluster; `None` before the first.
    key: Option<TransactionKey>,
    /// Whether the transaction with `key` is known to be open and empty.
    is_ready: bool,
}

/// An open transaction. Dropping it aborts it.
pub struct Transaction<'a> {
    producer: &'a mut TransactionalProducer,
    key: TransactionKey,
    batches: BTreeMap<TopicPartition, BatchBuilder>,
    buffered_bytes: usize,
    sequences: BTreeMap<TopicPartition, Sequence>,
    sticky: BTreeMap<String, StickyPartitioner>,
    offsets: Option<ReturnedOffsets>,
    /// Set if a write has failed or was canceled. The transaction must not commit then.
    is_incomplete: bool,
}

impl Client {
    /// Creates a transactional producer. `id` is its transactional ID (1 to 249 bytes). Its first transaction fences any
    /// other producer with that ID, and aborts that producer's open transaction.
    pub fn transactional_producer(
        &self,
        id: impl Into<String>,
        options: TransactionOptions,
    ) -> TransactionalProducer {
        TransactionalProducer {
            client: self.clone(),
            id: id.into(),
            options,
            key: None,
            is_ready: false,
        }
    }

    /// Runs a whole transaction in one call. If the request has a transactional ID (`writer`) and a transaction `number`,
    /// the cluster recognizes duplicates, so the call is retried through failovers.
    ///
    /// # Errors
    /// [`ClientError::Refused`] with the reason. After [`ClientError::Connection`] or `REQUEST_TIMED_OUT` the outcome is
    /// unknown. After any other error nothing is written.
    #[boxed]
    pub async fn produce_transaction(
        &self,
        request: &v1::ProduceTransactionRequest,
    ) -> Result<v1::ProduceTransactionResponse, ClientError> {
        let resend = if request.writer.is_empty() {
            Resend::Forbidden
        } else {
            Resend::Allowed
        };
        self.call(resend, |channel| async move {
            TransactionsClient::new(channel)
                .produce_transaction(request.clone())
                .await
        })
        .await
    }

    /// Lists the transactions that are open in any partition, oldest first.
    ///
    /// # Errors
    /// [`ClientError::Unreachable`] or [`ClientError::Connection`] if no node answers.
    #[boxed]
    pub async fn list_transactions(&self) -> Result<v1::ListTransactionsResponse, ClientError> {
        self.call(Resend::Allowed, |channel| async move {
            let mut client =
                TransactionsClient::new(channel).max_decoding_message_size(MESSAGE_BYTES);
            client
                .list(v1::ListTransactionsRequest { local: false })
                .await
        })
        .await
    }

    /// Aborts a transaction that [`Self::list_transactions`] has returned.
    ///
    /// # Errors
    /// [`ClientError::Refused`] with `INVALID_TXN_STATE` if it was committed meanwhile.
    #[boxed]
    pub async fn abort_transaction(
        &self,
        transaction: &v1::OpenTransaction,
    ) -> Result<(), ClientError> {
        let request = v1::AbortTransactionRequest {
            producer_id: transaction.producer_id,
            producer_epoch: transaction.producer_epoch,
        };
        let response = self.call(Resend::Allowed, |channel| async move {
            TransactionsClient::new(channel).abort(request).await
        });
        response.await.map(drop)
    }

    /// Commits or aborts a transaction, and returns the producer ID and epoch of the producer's next transaction.
    async fn end_transaction(
        &self,
        key: TransactionKey,
        decision: Decision,
        offsets: Option<v1::CommitOffsetsRequest>,
    ) -> Result<TransactionKey, ClientError> {
        let request = &v1::EndTransactionRequest {
            producer_id: key.id.to_signed(),
            producer_epoch: key.epoch.to_signed().into(),
            commit: decision == Decision::Commit,
            offsets,
        };

        let end = |channel| async move {
            TransactionsClient::new(channel)
                .end_transaction(request.clone())
                .await
        };
        let response = self.call(Resend::Allowed, end).await?;
        parse_key(response.producer_id, response.producer_epoch)
    }
}

fn parse_key(id: i64, epoch: i32) -> Result<TransactionKey, ClientError> {
    transaction_key_from_proto(id, epoch).map_err(|error| ClientError::Protocol(error.to_string()))
}

impl TransactionalProducer {
    /// Begins a transaction. If the outcome of the previous one is unknown, it is aborted unless it has committed.
    ///
    /// # Errors
    /// [`ClientError::Refused`] with `PRODUCER_FENCED` if another producer has taken the transactional ID, or with
    /// `INVALID_TRANSACTION_TIMEOUT`.
    #[boxed]
    pub async fn begin(&mut self) -> Result<Transaction<'_>, ClientError> {
        let key = match self.key {
            Some(key) if self.is_ready => key,
            _ => self.init().await?,
        };
        self.key = Some(key);
        self.is_ready = false;

        Ok(Transaction {
            producer: self,
            key,
            batches: BTreeMap::new(),
            buffered_bytes: 0,
            sequences: BTreeMap::new(),
            sticky: BTreeMap::new(),
            offsets: None,
            is_incomplete: false,
        })
    }

    async fn init(&self) -> Result<TransactionKey, ClientError> {
        let request = &v1::InitProducerRequest {
            producer_id: self.key.map(|key| key.id.to_signed()),
            producer_epoch: self.key.map(|key| key.epoch.to_signed().into()),
            transactional_id: Some(self.id.clone()),
            transaction_timeout_ms: u32::try_from(self.options.timeout.as_millis())
                .unwrap_or(u32::MAX),
        };

        let init = |channel| async move {
            ProducerClient::new(channel)
                .init_producer(request.clone())
                .await
        };
        let response = self.client.call(Resend::Allowed, init).await?;
        parse_key(response.producer_id, response.producer_epoch)
    }
}

impl<'a> Transaction<'a> {
    /// Adds a record. It is buffered until its batch is full or the transaction commits.
    ///
    /// # Errors
    /// [`ClientError`] if the topic or partition does not exist, or a full batch could not be written. After the latter the
    /// transaction cannot commit.
    pub async fn send(
        &mut self,
        topic: &str,
        record: ProducerRecord<'_>,
    ) -> Result<(), ClientError> {
        let count = self.partition_count(topic).await?;
        let new_partitioner = || StickyPartitioner::new(self.key.epoch.get().into(), count);
        let sticky = self
            .sticky
            .entry(topic.to_owned())
            .or_insert_with(new_partitioner);
        let by_key = || record.key.map(|key| partition_for_key(key, count));
        let partition = record
            .partition
            .or_else(by_key)
            .unwrap_or_else(|| sticky.current(count));
        if partition.get() >= count {
            return Err(ClientError::Invalid(
                partition.missing_message(topic, count),
            ));
        }

        let topic_partition = TopicPartition::new(topic, partition);
        let size = record.size();
        let is_full = self
            .batches
            .get(&topic_partition)
            .is_some_and(|batch| batch.size_estimate() + size > BATCH_BYTES);
        if is_full && partition == sticky.current(count) {
            sticky.advance();
        }
        if is_full || self.buffered_bytes + size > BUFFER_BYTES {
            self.flush().await?;
        }

        let new_batch = || BatchBuilder::new(self.producer.options.compression);
        let batch = self
            .batches
            .entry(topic_partition)
            .or_insert_with(new_batch);
        batch.push(
            record.timestamp.unwrap_or_else(Timestamp::now),
            record.key,
            record.value,
            record.headers,
        );
        self.buffered_bytes += size;
        Ok(())
    }

    async fn partition_count(&self, topic: &str) -> Result<u32, ClientError> {
        let client = &self.producer.client;
        let count = match client.metadata().topics.get(topic) {
            Some(info) => info.partitions.len(),
            None => client.topic(topic).await?.partitions.len(),
        };
        Ok(u32::try_from(count).unwrap_or(u32::MAX))
    }

    /// Writes the buffered records. From then on, read-committed consumers of their partitions wait until the
    /// transaction ends.
    ///
    /// # Errors
    /// [`ClientError`] of the first batch that failed. The transaction cannot commit then.
    #[boxed]
    pub async fn flush(&mut self) -> Result<(), ClientError> {
        if self.is_incomplete {
            return Err(ClientError::Invalid(
                "an earlier write failed; abort the transaction".to_owned(),
            ));
        }
        // The flag stays set if a write fails or this future is dropped.
        self.is_incomplete = true;

        self.buffered_bytes = 0;
        let client = &self.producer.client;
        let writes =
            std::mem::take(&mut self.batches)
                .into_iter()
                .map(|(topic_partition, builder)| {
                    let sequence = self.sequences.entry(topic_partition.clone()).or_default();
                    let batch = builder
                        .build()
                        .in_transaction(ProducerTag::of(self.key, *sequence));
                    *sequence = sequence.plus(batch.header().offset_count());
                    let request = v1::ProduceRequest {
                        topic: topic_partition.topic,
                        partition: Some(topic_partition.partition.to_signed()),
                        payload: Some(Payload::Batch(batch.bytes().clone())),
                        ..v1::ProduceRequest::default()
                    };
                    client.call(Resend::Allowed, move |channel| {
                        let message = request.clone();
                        async move { ProducerClient::new(channel).produce(message).await }
                    })
                });

        try_join_all(writes).await?;
        self.is_incomplete = false;
        Ok(())
    }

    /// Adds the offsets of all records that a group member has returned so far. They are committed with the transaction.
    /// If it aborts, close the member and create a new one, which resumes at the committed offsets.
    ///
    /// # Errors
    /// [`ClientError::Invalid`] if the member has auto commit, [`ClientError::Refused`] if it has lost or released
    /// a partition whose returned records were not committed.
    pub fn commit_offsets(&mut self, member: &GroupConsumer) -> Result<(), ClientError> {
        self.offsets = Some(member.returned_offsets()?);
        Ok(())
    }

    /// Writes the remaining records, and commits.
    ///
    /// # Errors
    /// After [`ClientError::Connection`] or a retriable refusal the outcome is unknown. After any other error the
    /// transaction is aborted.
    #[boxed('a)]
    pub async fn commit(mut self) -> Result<(), ClientError> {
        self.flush().await?;
        let offsets = self
            .offsets
            .as_ref()
            .map(ReturnedOffsets::to_request)
            .transpose()?;

        self.end(Decision::Commit, offsets).await?;
        if let Some(offsets) = self.offsets.take() {
            offsets.on_committed();
        }
        Ok(())
    }

    /// Aborts the transaction, and waits for the cluster's response.
    ///
    /// # Errors
    /// [`ClientError`] if there is no response. The transaction never commits, but it blocks consumers until it times out.
    #[boxed('a)]
    pub async fn abort(mut self) -> Result<(), ClientError> {
        self.end(Decision::Abort, None).await
    }

    async fn end(
        &mut self,
        decision: Decision,
        offsets: Option<v1::CommitOffsetsRequest>,
    ) -> Result<(), ClientError> {
        let next_key = self
            .producer
            .client
            .end_transaction(self.key, decision, offsets)
            .await?;
        self.producer.key = Some(next_key);
        self.producer.is_ready = true;
        Ok(())
    }
}

impl Drop for Transaction<'_> {
    fn drop(&mut self) {
        // There is nothing to abort if the transaction has ended or has never sent a batch.
        if self.producer.is_ready || self.sequences.is_empty() {
            return;
        }

        // If this fails, the next `begin` or the timeout aborts the transaction.
        if let Ok(runtime) = Handle::try_current() {
            let client = self.producer.client.clone();
            let key = self.key;
            runtime.spawn(async move { client.end_transaction(key, Decision::Abort, None).await });
        }
    }
}
