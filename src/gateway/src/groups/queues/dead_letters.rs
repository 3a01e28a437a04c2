//! Writes the records that a queue has given up to its dead-letter topic (Q10, KIP-1191).
//!
//! The letters are written in a transaction whose commit also removes their records from the queue. A reader of committed
//! records therefore gets each letter exactly once (I45).

use std::time::Duration;

use quorate_auth::{Login, Operation, Resource};
use quorate_broker::{ProduceCall, SizeLimit};
use quorate_config::{ACCEPTS_DEAD_LETTERS, MAX_BATCH_BYTES};
use quorate_metadata::{MetadataImage, OpenRecord, Topic};
use quorate_record::{
    Batch, BatchBuilder, Compression, HEADER_LEN, Headers, ProducerTag, Record, RecordHeader,
};
use quorate_replication::Produced;
use quorate_types::{
    Offset, PartitionId, RequestError, Sequence, TopicName, TopicPartition, TransactionKey,
};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout_at};

use crate::caller::Caller;
use crate::gateway::Gateway;
use crate::groups::queues::jobs::DeadLetterJob;
use crate::groups::queues::shared::dead_reason;
use crate::transactions::node_producers::NodeProducer;
use crate::writes::Retries;

const HEADER_PREFIX: &str = "__dlq.errors.";
/// The header of a letter that lacks the key, value and headers of its record. Its value says why.
const OMITTED_HEADER: &str = "__dlq.errors.record.omitted";
/// A transaction stops looking for further readable records after this time.
const READ_TIMEOUT: Duration = Duration::from_secs(1);
/// How long each step of a transaction is retried.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(50);
const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(60);
/// A transaction takes no further letters once it has this size.
const TRANSACTION_BYTES: usize = 1 << 20;
/// An upper bound for the size of a record's encoding without its content.
const RECORD_OVERHEAD: usize = 40;

/// Looks up a dead-letter topic.
///
/// # Errors
/// A message for the operator if the topic does not exist or does not accept dead letters.
pub(crate) fn dead_letter_topic<'a>(
    image: &'a MetadataImage,
    name: &TopicName,
) -> Result<&'a Topic, String> {
    let Some(topic) = image.topic_by_name(name) else {
        return Err(format!(
            "the dead-letter topic {name} does not exist; create it with {ACCEPTS_DEAD_LETTERS}=true"
        ));
    };
    if topic
        .config
        .get(ACCEPTS_DEAD_LETTERS)
        .is_none_or(|value| value != "true")
    {
        return Err(format!(
            "the topic {name} does not accept dead letters; set {ACCEPTS_DEAD_LETTERS}=true on it"
        ));
    }
    Ok(topic)
}

/// The permission on a queue's topic that its dead letters need. Even without a copy of the record, a letter reveals the
/// topic's name and one of its offsets.
pub(crate) fn source_operation(copies_records: bool) -> Operation {
    if copies_records {
        Operation::Read
    } else {
        Operation::Describe
    }
}

/// The content of one transaction.
#[derive(Default)]
struct DeadLetters {
    /// The records that the transaction removes from the queue.
    offsets: Vec<Offset>,
    batches: Vec<Batch>,
}

impl DeadLetters {
    /// Adds the letters in `builder` as a batch, if there are any, and empties it.
    fn close_batch(&mut self, builder: &mut BatchBuilder) {
        if !builder.is_empty() {
            let full = std::mem::replace(builder, BatchBuilder::new(Compression::None));
            self.batches.push(full.build());
        }
    }
}

fn letter_partition(job: &DeadLetterJob, topic: &Topic) -> PartitionId {
    PartitionId::new(job.load.partition.partition.get() % topic.partitions)
}

fn context_headers(
    job: &DeadLetterJob,
    topic: &TopicName,
    offset: Offset,
    open: &OpenRecord,
) -> Headers {
    let reason = open.dead.map_or("was given up", dead_reason);
    let values = [
        ("topic", topic.to_string()),
        ("partition", job.load.partition.partition.to_string()),
        ("offset", offset.to_string()),
        ("group", job.load.group.to_string()),
        ("delivery.count", open.deliveries.to_string()),
        ("message", format!("the record {reason}")),
    ];
    let headers = values.into_iter().map(|(name, value)| RecordHeader {
        key: format!("{HEADER_PREFIX}{name}"),
        value: Some(value.into()),
    });
    headers.collect()
}

/// Adds the content of its record to a letter.
fn with_copy(letter: &Record, original: &Record) -> Record {
    // A record that was written back from a dead letter may still have that letter's headers.
    let own_headers = original.headers.without_prefix(HEADER_PREFIX);
    Record {
        key: original.key.clone(),
        value: original.value.clone(),
        headers: own_headers.followed_by(&letter.headers),
        ..letter.clone()
    }
}

/// Adds the header that says why a letter lacks the content of its record.
fn without_copy(mut letter: Record, reason: &str) -> Record {
    let header = RecordHeader {
        key: OMITTED_HEADER.to_owned(),
        value: Some(format!("the key, value and headers were not copied, because {reason}").into()),
    };
    letter.headers = letter.headers.followed_by(&Headers::from_iter([header]));
    letter
}

/// Repeats a request for [`STEP_TIMEOUT`] while its error is retriable.
async fn retrying<T, F>(mut attempt: impl FnMut() -> F) -> Result<T, String>
where
    F: Future<Output = Result<T, RequestError>>,
{
    let deadline = Instant::now() + STEP_TIMEOUT;
    loop {
        match attempt().await {
            Err(error) if error.code.is_retriable() && Instant::now() < deadline => {
                sleep(RETRY_DELAY).await
            }
            result => return result.map_err(|error| error.message),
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
    /// A message for the operator. The transaction may have been committed nevertheless.
    pub(super) async fn write(&self, job: &DeadLetterJob) -> Result<(), String> {
        let source_id = job.load.partition.topic_id;
        let source_topic = self.gateway.image().topic(source_id).cloned();
        let source_topic = source_topic.ok_or("the queue's topic was deleted")?;
        self.authorize(job, &source_topic)
            .await
            .map_err(|error| error.message)?;

        let topic = dead_letter_topic(&self.gateway.image(), &job.topic)?.clone();
        // Do not occupy a producer with writes that are certain to fail.
        let id = TopicPartition::new(topic.id, letter_partition(job, &topic));
        if self
            .gateway
            .image()
            .partition(&id)
            .is_none_or(|partition| partition.leader.is_none())
        {
            return Err(format!("{}-{} has no leader", topic.name, id.partition));
        }
        let letters = self.compose(job, &source_topic, &topic).await?;

        let mut node = self.gateway.caller(Login::node()).forwarding();
        node.charged_to = Some(job.tenant.clone());
        let timeout = TRANSACTION_TIMEOUT.min(self.gateway.config().max_transaction_timeout);
        let timeout_ms = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX);
        let producer = node.transactions().node_producer(None, timeout_ms, 0).await;
        let producer = producer.map_err(|error| error.message)?;

        let key = retrying(|| producer.begin()).await?;
        let result = self.commit(job, &topic, letters, &producer, key).await;
        if result.is_err() {
            producer.abort(key).await;
        }
        result
    }

    /// Checks that the user who configured the dead letters may write them. The node uses its own permissions for that,
    /// and both the ACLs and the queue's topics may have changed since the settings were checked.
    async fn authorize(
        &self,
        job: &DeadLetterJob,
        source_topic: &Topic,
    ) -> Result<(), RequestError> {
        let Some(user) = &job.user else {
            return Ok(());
        };

        let caller = self.gateway.caller(user.to_login());
        let source = Resource::topic(source_topic.name.as_str());
        caller
            .authorize(source_operation(job.copies_records), source)
            .await?;
        caller
            .authorize(Operation::Write, Resource::topic(job.topic.as_str()))
            .await
    }

    async fn compose(
        &self,
        job: &DeadLetterJob,
        source_topic: &Topic,
        topic: &Topic,
    ) -> Result<DeadLetters, String> {
        let max_batch_bytes = topic.settings.max_message_bytes as usize;
        let fits = |batch_bytes, record: &Record| {
            batch_bytes + record.content_len() + RECORD_OVERHEAD <= max_batch_bytes
        };
        let group_header = format!("{HEADER_PREFIX}group");
        let timestamp = self.gateway.broker().record_time().await;
        let timestamp = timestamp.map_err(|error| error.to_string())?;

        let mut letters = DeadLetters::default();
        let mut builder = BatchBuilder::new(Compression::None);
        let mut bytes = 0;
        let mut read_error = None;
        let read_deadline = Instant::now() + READ_TIMEOUT;
        for (offset, open) in &job.records {
            if bytes >= TRANSACTION_BYTES
                || (read_error.is_some() && Instant::now() >= read_deadline)
            {
                break;
            }

            let is_own_topic = source_topic.id == topic.id;
            let mut original = None;
            if job.copies_records || is_own_topic {
                let chunks = &self.gateway.queues().chunks;
                // A store that hangs must not hold up the letters that are ready.
                let max_wait = (!letters.offsets.is_empty()).then_some(READ_TIMEOUT);
                match chunks
                    .get(job.source, *offset, job.tenant.clone(), max_wait)
                    .await
                {
                    Ok(chunk) => {
                        original = chunk.record(*offset).map(|stored| stored.record.clone())
                    }
                    // The record waits for a later transaction, and does not hold up the others.
                    Err(error) => {
                        read_error = Some(format!(
                            "the record at offset {offset} cannot be read: {error}"
                        ));
                        continue;
                    }
                }
            }
            letters.offsets.push(*offset);

            // A queue that reads its own dead-letter topic would otherwise write the same letter forever.
            let group = original
                .as_ref()
                .and_then(|record| record.headers.last_value(&group_header));
            if is_own_topic && group.is_some_and(|group| group == job.load.group.as_str()) {
                continue;
            }

            let letter = Record {
                offset: *offset,
                timestamp,
                key: None,
                value: None,
                headers: context_headers(job, &source_topic.name, *offset, open),
            };
            let letter = match original.map(|original| with_copy(&letter, &original)) {
                _ if !job.copies_records => {
                    without_copy(letter, "errors.deadletterqueue.copy.record.enable is false")
                }
                None => without_copy(letter, "the record is no longer in its topic"),
                Some(copy) if fits(HEADER_LEN, &copy) => copy,
                Some(copy) => {
                    bytes += copy.content_len();
                    if let Some(batch) = self.large_letter(copy, topic).await? {
                        letters.close_batch(&mut builder);
                        letters.batches.push(batch);
                        continue;
                    }
                    without_copy(letter, "the letter would be too large for any topic")
                }
            };

            if !fits(builder.size_estimate(), &letter) {
                letters.close_batch(&mut builder);
            }
            builder.push_record(&letter);
            bytes += letter.content_len();
        }

        letters.close_batch(&mut builder);
        match read_error {
            Some(error) if letters.offsets.is_empty() => Err(error),
            _ => Ok(letters),
        }
    }

    /// Compresses a letter that exceeds the topic's `max.message.bytes`. It may still exceed that afterward. Returns `None`
    /// if nodes could not replicate it, or consumers could not decompress it.
    async fn large_letter(&self, letter: Record, topic: &Topic) -> Result<Option<Batch>, String> {
        if letter.content_len() + RECORD_OVERHEAD > Batch::MAX_DECOMPRESSED {
            return Ok(None);
        }

        // Every client can read gzip.
        let codec = topic.settings.compression.unwrap_or(Compression::Gzip);
        let build = move || {
            let mut builder = BatchBuilder::new(codec);
            builder.push_record(&letter);
            builder.build()
        };
        let batch = self.gateway.queues().chunks.decodes.run(build).await;
        let batch = batch.map_err(|error| error.to_string())?;
        Ok((batch.size() <= MAX_BATCH_BYTES as usize).then_some(batch))
    }

    async fn commit(
        &self,
        job: &DeadLetterJob,
        topic: &Topic,
        letters: DeadLetters,
        producer: &NodeProducer,
        key: TransactionKey,
    ) -> Result<(), String> {
        let writer = producer.writer();
        let partition = letter_partition(job, topic);
        let id = TopicPartition::new(topic.id, partition);
        let mut sequence = Sequence::ZERO;
        for batch in letters.batches {
            let batch = batch.in_transaction(ProducerTag::of(key, sequence));
            sequence = sequence.plus(batch.header().offset_count());
            let write = retrying(|| write_batch(&writer, topic, id, batch.clone())).await;
            write.map_err(|message| {
                format!("writing to {}-{partition} failed: {message}", topic.name)
            })?;
        }
        let count = u64::from(sequence.get());

        let (reply, update) = oneshot::channel();
        self.gateway.queues().with(|dispatcher| {
            dispatcher.with_partition(&job.load, |partition, _, _| {
                partition.on_dead_letters_written(&job.load, letters.offsets, reply);
            });
        });
        let Ok(Ok(update)) = timeout_at(Instant::now() + STEP_TIMEOUT, update).await else {
            return Err("the queue has changed during the transaction, or the metadata quorum is not responding".to_owned());
        };

        retrying(|| producer.commit_with_queue_update(key, update.clone())).await?;
        metrics::counter!("quorate_queue_dead_letters_total").increment(count);
        Ok(())
    }
}

async fn write_batch(
    writer: &Caller,
    topic: &Topic,
    id: TopicPartition,
    batch: Batch,
) -> Result<Produced, RequestError> {
    let call = ProduceCall {
        size_limit: SizeLimit::Replication,
        ..ProduceCall::new(id, batch, STEP_TIMEOUT)
    };
    writer.writes().write(topic, call, Retries::Never).await
}
