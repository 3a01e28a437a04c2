//! The options of a worker, and the records that it receives.

use std::time::Duration;

use quorate_net::MESSAGE_BYTES;
use quorate_proto::v1;
use quorate_record::{Record, RecordHeader};
use quorate_types::{GroupId, Offset, PartitionId, Timestamp};

use crate::error::ClientError;
use crate::group::check_topics;

/// The protocol's limit on the records that a worker has at a time, and on the IDs in one message.
pub(super) const MAX_RECORDS: u32 = 10_000;

/// Where a queue starts in a partition in which it has no position yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QueueStart {
    /// At the beginning of the log.
    Earliest,
    /// At the end of the log: only new records are delivered.
    Latest,
}

impl QueueStart {
    pub(super) fn to_proto(self) -> i32 {
        match self {
            Self::Earliest => v1::Position::Earliest.into(),
            Self::Latest => v1::Position::Latest.into(),
        }
    }
}

/// Options of a [`Worker`](crate::Worker). [`WorkerOptions::new`] sets the defaults.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WorkerOptions {
    /// The queue's name, which is a group name. All workers with this name share the records.
    pub group: String,
    /// The topics to work on. They do not have to exist yet.
    pub topics: Vec<String>,
    /// Where a new queue starts. By default, the group setting `share.auto.offset.reset` applies, whose default is the end.
    pub start: Option<QueueStart>,
    /// How many records without an outcome the worker may have at a time (1–10,000, default 1).
    pub max_records: u32,
    /// The application's name, for display only (default `quorate-client`).
    pub client_id: String,
}

impl WorkerOptions {
    /// Options for a worker of the queue `group` that works on `topics`, otherwise with defaults.
    pub fn new<T: Into<String>>(
        group: impl Into<String>,
        topics: impl IntoIterator<Item = T>,
    ) -> Self {
        Self {
            group: group.into(),
            topics: topics.into_iter().map(Into::into).collect(),
            start: None,
            max_records: 1,
            client_id: "quorate-client".to_owned(),
        }
    }

    pub(super) fn check(&self) -> Result<(), ClientError> {
        GroupId::new(&self.group).map_err(|reason| ClientError::Invalid(reason.to_string()))?;
        if !(1..=MAX_RECORDS).contains(&self.max_records) {
            return Err(ClientError::Invalid(format!(
                "max_records must be from 1 to {MAX_RECORDS}, but is {}",
                self.max_records
            )));
        }
        check_topics(&self.topics)
    }

    /// The first message of a call.
    pub(super) fn to_join(&self, previous_member_id: Option<String>) -> v1::work_request::Join {
        v1::work_request::Join {
            group: self.group.clone(),
            previous_member_id,
            topics: self.topics.clone(),
            start: self.start.map(QueueStart::to_proto),
            max_records: self.max_records,
            client_id: self.client_id.clone(),
            receive_limit_bytes: u32::try_from(MESSAGE_BYTES).unwrap_or(u32::MAX),
        }
    }
}

/// Identifies one delivery of a record. It is only valid for the worker that received it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DeliveryId {
    /// The number of the worker's call. Each call has its own IDs.
    pub(super) call: u64,
    /// The ID within that call.
    pub(super) id: u64,
}

/// A record that a queue has delivered to a worker.
#[derive(Debug, Clone)]
pub struct QueueRecord {
    /// The ID with which the worker reports the outcome.
    pub id: DeliveryId,
    /// The topic.
    pub topic: String,
    /// The partition.
    pub partition: PartitionId,
    /// The record, with its offset.
    pub record: Record,
    /// The number of this delivery of the record, counted from 1.
    pub delivery_count: u32,
    /// The record goes to another worker if it gets neither an outcome nor a renewal for this long after its delivery.
    pub lock_duration: Duration,
}

impl QueueRecord {
    pub(super) fn from_proto(
        call: u64,
        delivery: v1::work_response::Delivery,
        lock_duration: Duration,
    ) -> Result<Self, ClientError> {
        let malformed = |part| ClientError::Protocol(format!("a delivery has no valid {part}"));
        let record = delivery.record.ok_or_else(|| malformed("record"))?;
        let offset = Offset::from_signed(record.offset).map_err(|_| malformed("offset"))?;
        let partition =
            PartitionId::from_signed(delivery.partition).map_err(|_| malformed("partition"))?;

        let headers = record.headers.into_iter().map(|header| RecordHeader {
            key: header.key,
            value: header.value,
        });
        Ok(Self {
            id: DeliveryId {
                call,
                id: delivery.id,
            },
            topic: delivery.topic,
            partition,
            record: Record {
                offset,
                timestamp: Timestamp::from_millis(record.timestamp_ms),
                key: record.key,
                value: record.value,
                headers: headers.collect(),
            },
            delivery_count: delivery.delivery_count,
            lock_duration,
        })
    }
}
