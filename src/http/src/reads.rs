//! The request for a page of records or an event stream, and the memory of its response.

pub(crate) mod encoding;
pub(crate) mod last;
pub(crate) mod selection;

use std::time::Duration;

use bytes::Bytes;
use http::StatusCode;
use http::request::Parts;
use quorate_auth::Operation;
use quorate_gateway::{Caller, Start};
use quorate_metadata::Topic;
use quorate_net::SharedPermit;
use quorate_record::partition_for_key;
use quorate_types::{ErrorCode, Isolation, Offset, PartitionId, Timestamp, TopicPartition};

use crate::cursor::{Cursor, MAX_PARTITIONS, topic_tag};
use crate::gaps::LogHistory;
use crate::parameters::Parameters;
use crate::problem::Problem;
use crate::reads::encoding::ValueEncoding;
use crate::reads::selection::Selection;
use crate::topics::find_topic;

pub(crate) const MAX_LIMIT: usize = 10_000;
pub(crate) const MAX_WAIT_MS: u64 = 30_000;
/// How long a request waits for the leaders of its partitions.
pub(crate) const LEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// An authorized and validated `GET /v1/topics/{topic}/records`.
pub(crate) struct ReadRequest {
    pub(crate) topic: Topic,
    /// The parameter `partition`, or else the partition of the selected key.
    pub(crate) partition: Option<PartitionId>,
    /// The key that has determined `partition`, if one has.
    pub(crate) partition_key: Option<Bytes>,
    pub(crate) selection: Selection,
    /// The number of selected records before the end at which to start. It is `None` if there is a cursor.
    pub(crate) last: Option<usize>,
    pub(crate) encoding: ValueEncoding,
    pub(crate) start: Option<Start>,
    pub(crate) cursor: Option<Cursor>,
    pub(crate) isolation: Isolation,
    pub(crate) limit: Option<usize>,
    pub(crate) wait: Duration,
}

impl ReadRequest {
    pub(crate) async fn parse(
        caller: &Caller,
        name: &str,
        head: &Parts,
        mut parameters: Parameters,
    ) -> Result<Self, Problem> {
        let mut topic = find_topic(caller, Operation::Read, name).await?;

        let partition = parameters.partition()?;
        let start = parse_start(&mut parameters)?;
        let event_id = head
            .headers
            .get("last-event-id")
            .map(|id| String::from_utf8_lossy(id.as_bytes()).into_owned());
        let cursor = event_id
            .filter(|id| !id.is_empty())
            .or(parameters.take("cursor")?)
            .map(|text| {
                Cursor::parse(&text).ok_or_else(|| {
                    Problem::invalid(
                        "the cursor or Last-Event-ID is not one that this API has returned",
                    )
                })
            });
        let cursor = cursor.transpose()?;
        let isolations = [
            ("read_committed", Isolation::Committed),
            ("read_uncommitted", Isolation::Uncommitted),
        ];
        let isolation = parameters
            .choice("isolation", isolations)?
            .unwrap_or(Isolation::Committed);
        let limit = parameters.number("limit", 1..=MAX_LIMIT)?;
        let wait =
            Duration::from_millis(parameters.number("wait_ms", 0..=MAX_WAIT_MS)?.unwrap_or(0));
        let mut last = parameters.number("last", 1..=MAX_LIMIT)?;
        if cursor.is_some() {
            last = None;
        }
        let encoding = ValueEncoding::parse(&mut parameters)?;
        let selection = Selection::parse(caller, &mut parameters).await?;
        parameters.finish()?;

        // The request may come from a node whose image is newer than this one's.
        let is_foreign = |topic: &Topic| {
            cursor
                .as_ref()
                .is_some_and(|cursor| !belongs_to(cursor, topic, caller))
        };
        let partition_key = match partition {
            Some(_) => None,
            None => selection.key.clone(),
        };
        let check_key = |topic: &Topic| match (&partition_key, &cursor) {
            (Some(key), Some(cursor)) if cursor.positions.len() == 1 => {
                check_key_partition(key, cursor.first_partition, topic.partitions)
            }
            _ => Ok(()),
        };
        if is_foreign(&topic)
            || check_key(&topic).is_err()
            || partition.is_some_and(|partition| partition.get() >= topic.partitions)
        {
            caller.fresh_metadata().await.ok_or_else(unavailable)?;
            topic = find_topic(caller, Operation::Read, name).await?;
        }
        if is_foreign(&topic) {
            let message = format!(
                "the cursor belongs to another topic or cluster, or {name} was deleted and created again, or it has \
                 lost partitions in a recovery; start without the cursor"
            );
            return Err(Problem::new(ErrorCode::InconsistentTopicId, message));
        }
        check_key(&topic)?;

        let by_key = || {
            Some(partition_for_key(
                partition_key.as_deref()?,
                topic.partitions,
            ))
        };
        let partition = partition.or_else(by_key);
        if let Some(partition) = partition {
            caller
                .topics()
                .find_cached_partition(topic.clone(), partition)?;
        }

        Ok(Self {
            topic,
            partition,
            partition_key,
            selection,
            last,
            encoding,
            start,
            cursor,
            isolation,
            limit,
            wait,
        })
    }

    /// The first partition to read, and the number of partitions.
    pub(crate) fn partitions(&self) -> Result<(PartitionId, usize), Problem> {
        let (first, count) = match (self.partition, &self.cursor) {
            (Some(partition), Some(cursor))
                if cursor.first_partition != partition || cursor.positions.len() > 1 =>
            {
                return Err(Problem::invalid(format!(
                    "the cursor belongs to a read of other partitions than {partition}"
                )));
            }
            (None, Some(cursor)) if cursor.first_partition != PartitionId::ZERO => {
                return Err(Problem::invalid(format!(
                    "the cursor belongs to a read with partition={}",
                    cursor.first_partition
                )));
            }
            (Some(partition), _) => (partition, 1),
            (None, _) => (PartitionId::ZERO, self.topic.partitions as usize),
        };
        if count > MAX_PARTITIONS {
            return Err(Problem::invalid(format!(
                "the topic has {count} partitions, but a request can read at most {MAX_PARTITIONS}; specify the partition"
            )));
        }

        if count > 1 && self.cursor.is_none() && matches!(self.start, Some(Start::Offset(..))) {
            return Err(Problem::invalid(
                "an offset refers to one partition; specify the partition, or use a cursor",
            ));
        }
        Ok((first, count))
    }
}

/// Fails if a key is no longer written to `partition`, so that its reader does not wait there for records in vain.
pub(crate) fn check_key_partition(
    key: &[u8],
    partition: PartitionId,
    partition_count: u32,
) -> Result<(), Problem> {
    let current = partition_for_key(key, partition_count);
    if current == partition {
        return Ok(());
    }
    let message = format!(
        "the key is written to partition {current}, but the cursor is in partition {partition}; if partitions were added, \
         finish with partition={partition} and the cursor, and then read the key again without them"
    );
    Err(Problem::invalid(message).with_status(StatusCode::CONFLICT))
}

/// Whether this node's image has the topic, the partitions and the unclean elections that a cursor refers to.
fn belongs_to(cursor: &Cursor, topic: &Topic, caller: &Caller) -> bool {
    let image = caller.metadata();
    let mut positions = cursor.positions.iter().enumerate();
    cursor.topic_tag == topic_tag(topic.id)
        && positions.all(|(index, position)| {
            let id = TopicPartition::new(topic.id, cursor.partition(index));
            id.partition.get() < topic.partitions
                && position.epoch <= LogHistory::of(&image, id).epoch()
        })
}

fn parse_start(parameters: &mut Parameters) -> Result<Option<Start>, Problem> {
    let positions = [("earliest", Start::Earliest), ("latest", Start::Latest)];
    let starts = [
        parameters.choice("from", positions)?,
        parameters
            .number("offset", 0..=i64::MAX as u64)?
            .map(|offset| Start::Offset(Offset::new(offset), None)),
        parameters
            .number("timestamp_ms", 0..=i64::MAX)?
            .map(|millis| Start::Timestamp(Timestamp::from_millis(millis))),
    ];
    let mut starts = starts.into_iter().flatten();
    match (starts.next(), starts.next()) {
        (start, None) => Ok(start),
        _ => Err(Problem::invalid(
            "specify only one of from, offset and timestamp_ms",
        )),
    }
}

pub(crate) fn unavailable() -> Problem {
    Problem::new(
        ErrorCode::LeaderNotAvailable,
        "a partition's leader, the metadata quorum or the object store did not respond in time; try again",
    )
}

struct ReservedBytes {
    bytes: Vec<u8>,
    _memory: Option<SharedPermit>,
}

impl AsRef<[u8]> for ReservedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Returns bytes whose memory stays reserved until the connection has written them.
pub(crate) fn with_memory(mut bytes: Vec<u8>, mut memory: Option<SharedPermit>) -> Bytes {
    bytes.shrink_to_fit();
    if let Some(memory) = &mut memory {
        memory.shrink_to(bytes.len());
    }
    Bytes::from_owner(ReservedBytes {
        bytes,
        _memory: memory,
    })
}
