//! Reads back what a [`Writer`](crate::Writer) wrote.

use std::collections::BTreeMap;

use quorate_client::{Client, ClientError, ConsumerOptions, TopicPartitionOffset};
use quorate_macros::boxed;
use quorate_proto::v1::list_offsets_request::{Latest, Position};
use quorate_types::{Offset, PartitionId};

use crate::history::StoredRecord;

/// Why a topic could not be read back.
#[derive(Debug, thiserror::Error)]
pub enum ReadFailed {
    /// The cluster did not answer.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// A record is not from a [`Writer`](crate::Writer), or a leader has no high watermark yet.
    #[error("{topic}-{partition}, offset {offset}: {why}")]
    Unexpected {
        /// The topic.
        topic: String,
        /// The partition.
        partition: u32,
        /// The offset of the record; -1 if the error is not about one.
        offset: i64,
        /// The reason.
        why: &'static str,
    },
}

/// Reads a topic from its beginning to its current high watermarks, each partition in offset order.
///
/// # Errors
/// [`ReadFailed`]; the records read so far are dropped.
#[boxed]
pub async fn read_all(client: &Client, topic: &str) -> Result<Vec<StoredRecord>, ReadFailed> {
    read_from(client, topic, &BTreeMap::new()).await
}

/// Like [`read_all`], but starts at these offsets. Partitions without one are read from the
/// beginning.
///
/// # Errors
/// [`ReadFailed`]; the records read so far are dropped.
#[boxed]
pub async fn read_from(
    client: &Client,
    topic: &str,
    starts: &BTreeMap<u32, i64>,
) -> Result<Vec<StoredRecord>, ReadFailed> {
    let description = client.describe_topic(topic).await?;
    let mut stored_records = Vec::new();
    for partition in description.partitions {
        let id = PartitionId::new(partition.partition.unsigned_abs());
        let unexpected = |offset, why| ReadFailed::Unexpected {
            topic: topic.to_owned(),
            partition: id.get(),
            offset,
            why,
        };

        // Unlike the high watermark in the description, this lookup is retried if the leader has just changed.
        let latest = Position::Latest(Latest {});
        let end = client.list_offset(topic, id, latest).await?;
        let end = end.ok_or_else(|| unexpected(-1, "the leader has no high watermark yet"))?;

        let mut next = starts.get(&id.get()).copied().unwrap_or(0);
        let offset = Offset::from_signed(next);
        let positions = vec![TopicPartitionOffset {
            topic: topic.to_owned(),
            partition: id,
            offset: offset.map_err(|_| unexpected(next, "not an offset"))?,
        }];
        let mut consumer = client.consumer(positions, ConsumerOptions::default());

        while next < end {
            let consumed = match consumer.poll().await {
                Some(consumed) => consumed?,
                None => return Err(unexpected(next, "the consumer stopped unexpectedly")),
            };
            next = consumed.next.to_signed();
            for record in consumed.records {
                let offset = record.offset.to_signed();
                let text = |field: Option<&[u8]>| {
                    field.and_then(|bytes| String::from_utf8(bytes.to_vec()).ok())
                };
                let number = text(record.value.as_deref()).and_then(|value| value.parse().ok());
                let (Some(key), Some(number)) = (text(record.key.as_deref()), number) else {
                    return Err(unexpected(offset, "not a numbered record"));
                };
                stored_records.push(StoredRecord {
                    partition: id.get(),
                    offset,
                    key,
                    number,
                });
            }
        }
    }
    Ok(stored_records)
}
