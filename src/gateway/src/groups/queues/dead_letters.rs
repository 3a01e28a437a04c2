//! Writes the records that a queue has given up to its dead-letter topic (Q10, KIP-1191).
//!
//! The letters are written in a transaction whose commit also removes their records from the queue. A reader of committed
//! records therefore gets each letter exactly once (I45).

use std::time::Duration;

use quorate_auth::{Login, Operation, Resource};
use quorate_broker::{ProduceCall, SizeLimit};
use quorate_queue::{Answer, DeadLetter, DeadLetterError, DeadLetterJob, DeadLetters};
use quorate_record::{Batch, ProducerTag, Record};
use quorate_replication::Produced;
use quorate_types::{ErrorCode, Offset, RequestError, Sequence, TopicPartition, TransactionKey};
use tokio::time::{Instant, sleep, timeout};

use crate::caller::Caller;
use crate::calls::TopicKey;
use crate::gateway::Gateway;
use crate::transactions::node_producers::NodeProducer;
use crate::writes::Retries;

/// A transaction stops looking for further readable records after this time.
const READ_TIMEOUT: Duration = Duration::from_secs(1);
/// How long each step of a transaction is retried.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(50);
const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(60);
/// A transaction takes no further letters once it has this size.
const TRANSACTION_BYTES: usize = 1 << 20;
/// The permission on a queue's topic that its dead letters need. Even without a copy of the record, a letter reveals the
/// topic's name and one of its offsets.
pub(crate) fn source_operation(copies_records: bool) -> Operation {
    if copies_records {
        Operation::Read
    } else {
        Operation::Describe
    }
}

/// Repeats a request for [`STEP_TIMEOUT`] while its error is retriable.
async fn retrying<T, F>(mut attempt: impl FnMut() -> F) -> Result<T, RequestError>
where
    F: Future<Output = Result<T, RequestError>>,
{
    let deadline = Instant::now() + STEP_TIMEOUT;
    loop {
        match attempt().await {
            Err(error) if error.code.is_retriable() && Instant::now() < deadline => {
                sleep(RETRY_DELAY).await
            }
            result => return result,
        }
    }
}

pub(super) struct DeadLetterWriter<'a> {
    pub(super) gateway: &'a Gateway,
}

impl DeadLetterWriter<'_> {
    /// Runs one transaction. It may leave some of the job's records for the next one.
    ///
    /// # Errors
    /// The transaction may have been committed nevertheless.
    pub(super) async fn write(&self, job: &DeadLetterJob) -> Result<(), DeadLetterError> {
        self.authorize(job).await?;
        let letters = DeadLetters::new(job, &self.gateway.image())?;
        let timestamp = self.gateway.broker().record_time().await;
        let timestamp =
            timestamp.map_err(|error| RequestError::new(error.code(), error.to_string()))?;
        let records = self.read_records(job, &letters).await?;

        let id = letters.partition;
        let offsets = records.iter().map(|(offset, ..)| *offset).collect();
        let compose = move || letters.compose(records, timestamp);
        let batches = self.gateway.queues().chunks.decodes.run(compose).await;
        let batches = batches
            .map_err(|error| RequestError::new(ErrorCode::UnknownServerError, error.to_string()))?;

        let mut node = self.gateway.caller(Login::node()).forwarding();
        node.charged_to = Some(job.tenant.clone());
        let timeout = TRANSACTION_TIMEOUT.min(self.gateway.config().max_transaction_timeout);
        let timeout_ms = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX);
        let producer = node
            .transactions()
            .node_producer(None, timeout_ms, 0)
            .await?;

        let key = retrying(|| producer.begin()).await?;
        let result = self.commit(job, id, batches, offsets, &producer, key).await;
        if result.is_err() {
            producer.abort(key).await;
        }
        result
    }

    /// Checks that the user who configured the dead letters may write them. The node uses its own permissions for that,
    /// and both the ACLs and the queue's topics may have changed since the settings were checked.
    async fn authorize(&self, job: &DeadLetterJob) -> Result<(), DeadLetterError> {
        let Some(user) = &job.user else {
            return Ok(());
        };

        let image = self.gateway.image();
        let source = image.topic(job.source.partition.topic_id);
        let source = Resource::topic(source.ok_or(DeadLetterError::SourceDeleted)?.name.as_str());
        let target = Resource::topic(job.topic.as_str());
        let caller = self.gateway.caller(user.to_login());
        caller
            .authorize(source_operation(job.copies_records), source)
            .await?;
        Ok(caller.authorize(Operation::Write, target).await?)
    }

    /// Reads the records for one transaction. One that cannot be read waits for a later one, and does not hold up the others.
    async fn read_records(
        &self,
        job: &DeadLetterJob,
        letters: &DeadLetters,
    ) -> Result<Vec<DeadLetter>, DeadLetterError> {
        let chunks = &self.gateway.queues().chunks;
        let deadline = Instant::now() + READ_TIMEOUT;
        let mut records = Vec::new();
        let mut bytes = 0;
        let mut read_error = None;
        for &(offset, open) in &job.records {
            if bytes >= TRANSACTION_BYTES || (read_error.is_some() && Instant::now() >= deadline) {
                break;
            }
            if !letters.needs_content() {
                records.push((offset, open, None));
                continue;
            }

            // A store that hangs must not hold up the letters that are ready.
            let max_wait = (!records.is_empty()).then_some(READ_TIMEOUT);
            match chunks
                .get(job.source, offset, job.tenant.clone(), max_wait)
                .await
            {
                Ok(chunk) => {
                    let original = chunk.record(offset).map(Record::detached);
                    bytes += original.as_ref().map_or(0, Record::content_len);
                    records.push((offset, open, original));
                }
                Err(error) => read_error = Some(DeadLetterError::Unreadable(offset, error)),
            }
        }

        match read_error {
            Some(error) if records.is_empty() => Err(error),
            _ => Ok(records),
        }
    }

    /// Writes the letters to the partition `id`, and commits them with the update that removes the records at `offsets`.
    async fn commit(
        &self,
        job: &DeadLetterJob,
        id: TopicPartition,
        batches: Vec<Batch>,
        offsets: Vec<Offset>,
        producer: &NodeProducer,
        key: TransactionKey,
    ) -> Result<(), DeadLetterError> {
        let writer = producer.writer();
        let mut sequence = Sequence::ZERO;
        for batch in batches {
            let batch = batch.in_transaction(ProducerTag::of(key, sequence));
            sequence = sequence.plus(batch.header().offset_count());
            let write = retrying(|| write_batch(&writer, id, batch.clone())).await;
            write.map_err(|error| {
                DeadLetterError::Write(job.topic.clone(), id.partition, Box::new(error))
            })?;
        }

        let answer = self.gateway.queues().with(|state| {
            let id = state.dispatcher.on_dead_letters_written(&job.load, offsets);
            state.wait_for(id)
        });
        let Ok(Ok(Answer::CommitWith(update))) = timeout(STEP_TIMEOUT, answer).await else {
            return Err(DeadLetterError::NoUpdate);
        };

        retrying(|| producer.commit_with_queue_update(key, *update.clone())).await?;
        metrics::counter!("quorate_queue_dead_letters_total").increment(sequence.get().into());
        Ok(())
    }
}

async fn write_batch(
    writer: &Caller,
    id: TopicPartition,
    batch: Batch,
) -> Result<Produced, RequestError> {
    let topic = writer.topics().find_cached(TopicKey::Id(id.topic_id))?;
    let call = ProduceCall {
        size_limit: SizeLimit::Replication,
        ..ProduceCall::new(id, batch, STEP_TIMEOUT)
    };
    writer.writes().write(&topic, call, Retries::Never).await
}
