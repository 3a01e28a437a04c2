//! Decodes the responses of a source, from after their throttle time. No input may cause a panic, or an allocation that is
//! out of proportion to its size.

use std::collections::{BTreeMap, HashMap};
use std::hash::Hash;
use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::Bytes;
use quorate_auth::{Acl, Principal};
use quorate_config::MAX_BATCH_BYTES;
use quorate_link::{
    FetchedPartition, GroupDefect, PartitionLeader, RejectedAcl, ReplicaSize, SourceAcl,
    SourceError, SourceErrorKind, SourceGroup, SourceMetadata, SourceOffset, SourcePartition,
    SourceResult, SourceTopic, printable,
};
use quorate_record::SourceRecords;
use quorate_types::{
    Endpoint, ErrorCode, GroupId, LeaderEpoch, NodeId, Offset, PartitionId, TopicId, TopicName,
};

// The path is relative because the fuzz targets include both files in another crate.
use super::super::reader::{Decoded, Reader};

/// The maximum number of brokers. Some requests go to all of them at once.
const MAX_BROKERS: usize = 1_000;
/// The maximum number of ACLs, each of which repeats the name of its resource. A cluster can store 20,000.
const MAX_ACLS: usize = 100_000;
/// The maximum length of a host name or a cluster ID, in bytes.
const MAX_WORD: usize = 255;
/// The position of the size in the header of a batch.
const BATCH_SIZE_AT: usize = 8;
/// The `config_source` of a value that is set on a topic.
const TOPIC_SOURCE: i8 = 1;
/// The `config_source` of a built-in default.
const DEFAULT_SOURCE: i8 = 5;

/// Turns an error code, and the message that may come with it, into a result.
fn outcome(number: i16, message: Option<&str>) -> SourceResult<()> {
    use SourceErrorKind as Kind;

    let code = match number {
        0 => return Ok(()),
        // Several of our own codes have this number.
        -1 => Some(ErrorCode::UnknownServerError),
        _ => ErrorCode::ALL
            .iter()
            .copied()
            .find(|code| code.number() == number),
    };
    let (kind, advice) = match code {
        Some(ErrorCode::TopicAuthorizationFailed) => (
            Kind::NotAuthorized,
            "; the link's user needs the permissions Read and DescribeConfigs on the topic",
        ),
        Some(ErrorCode::GroupAuthorizationFailed) => (
            Kind::NotAuthorized,
            "; the link's user needs the permission Describe on the group",
        ),
        Some(ErrorCode::ClusterAuthorizationFailed) => (
            Kind::NotAuthorized,
            "; the link's user needs the permissions Describe and DescribeConfigs on the cluster",
        ),
        Some(ErrorCode::SaslAuthenticationFailed) => (Kind::Login, ""),
        Some(ErrorCode::IllegalSaslState) => (Kind::Login, "; the listener may not use SASL"),
        Some(ErrorCode::SecurityDisabled) => (Kind::Unsupported, "; it does not use ACLs"),
        Some(ErrorCode::UnsupportedVersion) => (Kind::Unsupported, ""),
        Some(ErrorCode::OffsetOutOfRange) => (Kind::OffsetOutOfRange, ""),
        Some(ErrorCode::UnstableOffsetCommit) => (
            Kind::UnstableOffsets,
            "; a transaction with offsets is open",
        ),
        Some(code) if code.is_retriable() => (Kind::Transient, ""),
        _ => (Kind::Rejected, ""),
    };

    let name = code.map_or_else(
        || format!("the error code {number}"),
        |code| code.to_string(),
    );
    let quote = match message {
        // With a missing permission, Kafka's message is a dump of the request.
        Some(message) if !message.is_empty() && kind != Kind::NotAuthorized => {
            format!(" ({})", printable(message))
        }
        _ => String::new(),
    };
    Err(SourceError::new(
        kind,
        format!("the source responded with {name}{quote}{advice}"),
    ))
}

/// Reads an error code.
fn code(reader: &mut Reader<'_>) -> Decoded<SourceResult<()>> {
    Ok(outcome(reader.i16()?, None))
}

/// Reads an error code and its message.
fn code_and_message(reader: &mut Reader<'_>) -> Decoded<SourceResult<()>> {
    Ok(outcome(reader.i16()?, reader.nullable_string()?))
}

fn transient(message: &str) -> SourceError {
    SourceError::new(SourceErrorKind::Transient, message)
}

fn offset(number: i64) -> SourceResult<Offset> {
    Offset::from_signed(number)
        .map_err(|_| transient("the source does not know the partition's offsets yet"))
}

fn is_word(text: &str) -> bool {
    (1..=MAX_WORD).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_graphic())
}

/// The results for the items of a request, in the request's order. Results that were not asked for are dropped.
struct Results<K, T> {
    indexes: HashMap<K, usize>,
    results: Vec<Option<SourceResult<T>>>,
}

impl<K: Eq + Hash, T> Results<K, T> {
    fn new(keys: impl ExactSizeIterator<Item = K>) -> Self {
        Self {
            results: (0..keys.len()).map(|_| None).collect(),
            indexes: keys.zip(0..).collect(),
        }
    }

    fn set(&mut self, key: &K, result: SourceResult<T>) {
        if let Some(index) = self.indexes.get(key) {
            self.results[*index] = Some(result);
        }
    }

    fn finish(self) -> Vec<SourceResult<T>> {
        let missing = || Err(transient("the source's response leaves it out"));
        self.results
            .into_iter()
            .map(|result| result.unwrap_or_else(missing))
            .collect()
    }
}

/// How a request and its response name a topic.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum TopicKey<'a> {
    Name(&'a str),
    Id(Option<TopicId>),
}

/// Reads an array of topics with their partitions. `read` returns the number and the result of a partition.
fn by_partition<'a, T>(
    reader: &mut Reader<'a>,
    requested: impl ExactSizeIterator<Item = &'a SourcePartition>,
    has_ids: bool,
    mut read: impl FnMut(&mut Reader<'a>) -> Decoded<(i32, SourceResult<T>)>,
) -> Decoded<Vec<SourceResult<T>>> {
    let mut results = Results::new(requested.map(|partition| {
        let topic = if has_ids {
            TopicKey::Id(partition.topic_id)
        } else {
            TopicKey::Name(partition.topic.as_str())
        };
        (topic, partition.partition.to_signed())
    }));

    reader.each(|reader| {
        let topic = if has_ids {
            TopicKey::Id(reader.topic_id()?)
        } else {
            TopicKey::Name(reader.string()?)
        };
        reader.each(|reader| {
            let (index, result) = read(reader)?;
            results.set(&(topic, index), result);
            Ok(())
        })
    })?;
    Ok(results.finish())
}

/// The versions of each API, by its key.
pub(super) fn api_versions(
    reader: &mut Reader<'_>,
) -> Decoded<SourceResult<BTreeMap<i16, RangeInclusive<i16>>>> {
    let outcome = code(reader)?;
    let mut versions = BTreeMap::new();
    reader.each(|reader| {
        versions.insert(reader.i16()?, reader.i16()?..=reader.i16()?);
        Ok(())
    })?;
    Ok(outcome.map(|()| versions))
}

/// The mechanisms that the broker offers instead, if it has rejected the requested one.
pub(super) fn sasl_handshake(
    reader: &mut Reader<'_>,
) -> Decoded<SourceResult<Option<Vec<String>>>> {
    let number = reader.i16()?;
    let mechanisms = reader.list(|reader| reader.string().map(printable))?;
    if number == ErrorCode::UnsupportedSaslMechanism.number() {
        return Ok(Ok(Some(mechanisms)));
    }
    Ok(outcome(number, None).map(|()| None))
}

/// The broker's message, and the lifetime of the session if it has one (KIP-368).
pub(super) fn sasl_authenticate(
    reader: &mut Reader<'_>,
) -> Decoded<SourceResult<(Vec<u8>, Option<Duration>)>> {
    let outcome = code_and_message(reader)?;
    let message = reader.bytes()?.to_vec();
    let lifetime = match reader.i64()? {
        millis @ 1.. => Some(Duration::from_millis(millis.unsigned_abs())),
        _ => None,
    };
    Ok(outcome.map(|()| (message, lifetime)))
}

pub(super) fn metadata(
    reader: &mut Reader<'_>,
    version: i16,
) -> Decoded<SourceResult<SourceMetadata>> {
    let mut metadata = SourceMetadata::default();
    reader.each(|reader| {
        let id = u32::try_from(reader.i32()?);
        let host = reader.string()?;
        let port = u16::try_from(reader.i32()?);
        let _rack = reader.nullable_string()?;

        match (id, port) {
            _ if metadata.brokers.len() == MAX_BROKERS => {
                reader.malformed("there are too many brokers")
            }
            (Ok(id), Ok(port)) if is_word(host) => {
                let host = host.to_owned();
                metadata
                    .brokers
                    .insert(NodeId::new(id), Endpoint { host, port });
                Ok(())
            }
            _ => reader.malformed("a broker has an invalid ID or address"),
        }
    })?;

    match reader.nullable_string()? {
        None | Some("") => return Ok(Err(transient("the source does not report a cluster ID"))),
        Some(id) if is_word(id) => metadata.cluster_id = id.to_owned(),
        Some(_) => return reader.malformed("the cluster ID is invalid"),
    }
    let _controller = reader.i32()?;

    reader.each(|reader| {
        let number = reader.i16()?;
        let name = TopicName::new(reader.string()?);
        let id = if version >= 10 {
            reader.topic_id()?
        } else {
            None
        };
        let is_internal = reader.bool()?;
        let partitions = partition_leaders(reader)?;
        let _authorized_operations = reader.i32()?;

        if let Ok(name) = name
            && number != ErrorCode::UnknownTopicOrPartition.number()
        {
            let topic = outcome(number, None)
                .and(partitions)
                .map(|partitions| SourceTopic {
                    id,
                    is_internal,
                    partitions,
                });
            metadata.topics.insert(name, topic);
        }
        Ok(())
    })?;
    Ok(Ok(metadata))
}

fn partition_leaders(reader: &mut Reader<'_>) -> Decoded<SourceResult<Vec<PartitionLeader>>> {
    let mut partitions = Vec::new();
    reader.each(|reader| {
        // The error is about replicas that are offline. If the leader is one of them, its ID is -1.
        let _error = reader.i16()?;
        let index = reader.i32()?;
        let leader = PartitionLeader {
            broker: u32::try_from(reader.i32()?).ok().map(NodeId::new),
            epoch: LeaderEpoch::from_signed(reader.i32()?).ok(),
        };
        for _list in ["replicas", "isr", "offline_replicas"] {
            reader.skip_i32s()?;
        }

        partitions.push((index, leader));
        Ok(())
    })?;

    partitions.sort_unstable_by_key(|(index, _)| *index);
    let has_gaps = partitions
        .iter()
        .zip(0..)
        .any(|((index, _), expected)| *index != expected);
    if partitions.is_empty() || has_gaps {
        return Ok(Err(transient(
            "the source lists only some partitions of the topic",
        )));
    }
    Ok(Ok(partitions
        .into_iter()
        .map(|(_, leader)| leader)
        .collect()))
}

/// `reader` must read a part of `frame`, with which the records then share their memory.
pub(super) fn fetch<'a>(
    reader: &mut Reader<'a>,
    version: i16,
    frame: &Bytes,
    requested: &'a [(SourcePartition, Offset)],
) -> Decoded<SourceResult<Vec<SourceResult<FetchedPartition>>>> {
    let outcome = code(reader)?;
    let _session_id = reader.i32()?;

    let requested = requested.iter().map(|(partition, _)| partition);
    let partitions = by_partition(reader, requested, version >= 13, |reader| {
        Ok((reader.i32()?, fetched_partition(reader, frame)?))
    })?;
    Ok(outcome.map(|()| partitions))
}

fn fetched_partition(
    reader: &mut Reader<'_>,
    frame: &Bytes,
) -> Decoded<SourceResult<FetchedPartition>> {
    let outcome = code(reader)?;
    let high_watermark = reader.i64()?;
    let last_stable = reader.i64()?;
    let log_start = reader.i64()?;

    let mut aborted = Vec::new();
    reader.each(|reader| {
        let producer = reader.i64()?;
        match Offset::from_signed(reader.i64()?) {
            Ok(first_offset) => aborted.push((producer, first_offset)),
            Err(_) => return reader.malformed("an aborted transaction has a negative offset"),
        }
        Ok(())
    })?;
    let preferred_replica = reader.i32()?;

    // Of a response that is too large, only the start is read. It is of use if it shows which batch is to blame (LK-5).
    let bytes = frame.slice_ref(reader.bytes_or_rest()?);
    let first_size = bytes.get(BATCH_SIZE_AT..).and_then(<[u8]>::first_chunk);
    if reader.is_cut_off()
        && first_size.is_none_or(|size| u32::from_be_bytes(*size) <= MAX_BATCH_BYTES)
    {
        return reader.malformed("the records are too large or incomplete");
    }

    // A redirection must not look like a log that has no more records (LK-8).
    if preferred_replica >= 0 && bytes.is_empty() && outcome.is_ok() {
        let message =
            "the source redirects the link to a follower, but links read only from leaders";
        return Ok(Err(SourceError::new(SourceErrorKind::Rejected, message)));
    }
    Ok(outcome.and_then(|()| {
        Ok(FetchedPartition {
            log_start: offset(log_start)?,
            high_watermark: offset(high_watermark)?,
            records: SourceRecords {
                bytes,
                aborted,
                last_stable: offset(last_stable)?,
            },
        })
    }))
}

pub(super) fn list_offsets<'a>(
    reader: &mut Reader<'a>,
    requested: &'a [SourcePartition],
) -> Decoded<Vec<SourceResult<Offset>>> {
    let has_ids = false;
    by_partition(reader, requested.iter(), has_ids, |reader| {
        let index = reader.i32()?;
        let outcome = code(reader)?;
        let _timestamp = reader.i64()?;
        let number = reader.i64()?;
        let _leader_epoch = reader.i32()?;
        Ok((index, outcome.and_then(|()| offset(number))))
    })
}

/// An epoch with its end offset, or `None` if the broker knows no such epoch.
type EpochEnd = Option<(LeaderEpoch, Offset)>;

pub(super) fn end_of_epochs<'a>(
    reader: &mut Reader<'a>,
    requested: &'a [(SourcePartition, LeaderEpoch)],
) -> Decoded<Vec<SourceResult<EpochEnd>>> {
    let has_ids = false;
    by_partition(
        reader,
        requested.iter().map(|(partition, _)| partition),
        has_ids,
        |reader| {
            let outcome = code(reader)?;
            let index = reader.i32()?;
            let epoch = LeaderEpoch::from_signed(reader.i32()?).ok();
            let end = Offset::from_signed(reader.i64()?).ok();
            Ok((index, outcome.map(|()| epoch.zip(end))))
        },
    )
}

/// Which settings of a resource are wanted.
#[derive(Debug, Clone, Copy)]
pub(super) enum Selection<'a> {
    /// The effective values of these.
    Keys(&'a [&'a str]),
    /// Those that are set on the topic itself.
    TopicOverrides,
    /// Those that are not at their built-in defaults, including those whose values are hidden.
    BrokerOverrides,
}

pub(super) fn describe_configs<'a>(
    reader: &mut Reader<'a>,
    names: &[&'a str],
    selection: Selection<'_>,
) -> Decoded<Vec<SourceResult<BTreeMap<String, String>>>> {
    let mut results = Results::new(names.iter().copied());
    reader.each(|reader| {
        let outcome = code_and_message(reader)?;
        let _resource_type = reader.i8()?;
        let name = reader.string()?;

        let mut settings = BTreeMap::new();
        reader.each(|reader| {
            let key = reader.string()?;
            let value = reader.nullable_string()?;
            let _is_read_only = reader.bool()?;
            let source = reader.i8()?;
            let _is_sensitive = reader.bool()?;
            reader.each(|synonym| {
                synonym.string()?;
                synonym.nullable_string()?;
                synonym.i8().map(drop)
            })?;

            let is_selected = match selection {
                Selection::Keys(keys) => keys.contains(&key) && value.is_some(),
                Selection::TopicOverrides => source == TOPIC_SOURCE,
                Selection::BrokerOverrides => source != DEFAULT_SOURCE,
            };
            if is_selected {
                settings.insert(printable(key), printable(value.unwrap_or_default()));
            }
            Ok(())
        })?;

        results.set(&name, outcome.map(|()| settings));
        Ok(())
    })?;
    Ok(results.finish())
}

/// The groups of one broker.
#[derive(Debug, Default)]
pub(super) struct GroupList {
    pub(super) groups: Vec<SourceGroup>,
    pub(super) defects: Vec<(String, GroupDefect)>,
}

pub(super) fn list_groups(
    reader: &mut Reader<'_>,
    version: i16,
) -> Decoded<SourceResult<GroupList>> {
    let outcome = code(reader)?;
    let mut list = GroupList::default();
    reader.each(|reader| {
        let name = reader.string()?;
        // Older versions have only the protocol type, which is the same word for the types that matter here.
        let mut group_type = reader.string()?;
        if version >= 5 {
            let _state = reader.string()?;
            group_type = reader.string()?;
        }

        let is_queue = group_type.eq_ignore_ascii_case("share");
        match GroupId::new(name) {
            Ok(id) => list.groups.push(SourceGroup { id, is_queue }),
            Err(_) => list.defects.push((printable(name), GroupDefect::InvalidId)),
        }
        if group_type.eq_ignore_ascii_case("streams") {
            list.defects
                .push((printable(name), GroupDefect::StreamsProtocol));
        }
        Ok(())
    })?;
    Ok(outcome.map(|()| list))
}

/// The offsets of one group. An error of any partition is an error of the group, because a part of its offsets is of no use.
#[derive(Default)]
struct OffsetList {
    offsets: Vec<SourceOffset>,
    error: Option<SourceError>,
}

impl OffsetList {
    fn add(&mut self, topic: Option<&TopicName>, index: i32, offset: i64, metadata: &str) {
        if let (Some(topic), Ok(partition), Ok(offset)) = (
            topic,
            PartitionId::from_signed(index),
            Offset::from_signed(offset),
        ) {
            self.offsets.push(SourceOffset {
                topic: topic.clone(),
                partition,
                offset,
                metadata: metadata.to_owned(),
            });
        }
    }

    /// A topic or group that has just been deleted has no offsets, which is not an error.
    fn note(&mut self, number: i16, message: Option<&str>) {
        let deleted = [
            ErrorCode::UnknownTopicOrPartition,
            ErrorCode::GroupIdNotFound,
        ];
        if self.error.is_none() && !deleted.map(ErrorCode::number).contains(&number) {
            self.error = outcome(number, message).err();
        }
    }

    fn finish(self) -> SourceResult<Vec<SourceOffset>> {
        self.error.map_or(Ok(self.offsets), Err)
    }
}

pub(super) fn offset_fetch(reader: &mut Reader<'_>) -> Decoded<SourceResult<Vec<SourceOffset>>> {
    let mut group = OffsetList::default();
    reader.each(|reader| {
        let topic = TopicName::new(reader.string()?).ok();
        reader.each(|reader| {
            let index = reader.i32()?;
            let offset = reader.i64()?;
            let _leader_epoch = reader.i32()?;
            group.add(
                topic.as_ref(),
                index,
                offset,
                reader.nullable_string()?.unwrap_or_default(),
            );
            group.note(reader.i16()?, None);
            Ok(())
        })
    })?;
    group.note(reader.i16()?, None);
    Ok(group.finish())
}

pub(super) fn share_group_offsets(
    reader: &mut Reader<'_>,
) -> Decoded<SourceResult<Vec<SourceOffset>>> {
    let mut group = OffsetList::default();
    reader.each(|reader| {
        let _group_id = reader.string()?;
        reader.each(|reader| {
            let topic = TopicName::new(reader.string()?).ok();
            let _topic_id = reader.topic_id()?;
            reader.each(|reader| {
                group.add(topic.as_ref(), reader.i32()?, reader.i64()?, "");
                let _leader_epoch = reader.i32()?;
                group.note(reader.i16()?, reader.nullable_string()?);
                Ok(())
            })
        })?;
        group.note(reader.i16()?, reader.nullable_string()?);
        Ok(())
    })?;
    Ok(group.finish())
}

pub(super) fn describe_acls(
    reader: &mut Reader<'_>,
) -> Decoded<SourceResult<Vec<Result<Acl, RejectedAcl>>>> {
    let outcome = code_and_message(reader)?;
    let mut acls = Vec::new();
    reader.each(|reader| {
        let resource_type = reader.i8()?;
        let name = reader.string()?;
        let pattern = reader.i8()?;
        reader.each(|reader| {
            if acls.len() == MAX_ACLS {
                return reader.malformed("there are too many ACLs");
            }

            let acl = SourceAcl {
                resource_type,
                name,
                pattern,
                principal: reader.string()?,
                host: reader.string()?,
                operation: reader.i8()?,
                permission: reader.i8()?,
            };
            acls.push(acl.convert());
            Ok(())
        })
    })?;
    Ok(outcome.map(|()| acls))
}

pub(super) fn describe_users(reader: &mut Reader<'_>) -> Decoded<SourceResult<Vec<Principal>>> {
    let outcome = code_and_message(reader)?;
    let mut users = Vec::new();
    reader.each(|reader| {
        let user = Principal::new(reader.string()?);
        if code_and_message(reader)?.is_ok() {
            users.extend(user);
        }
        reader.each(|credential| {
            let _mechanism = credential.i8()?;
            credential.i32().map(drop)
        })
    })?;
    Ok(outcome.map(|()| users))
}

pub(super) fn describe_log_dirs(reader: &mut Reader<'_>) -> Decoded<Vec<ReplicaSize>> {
    let mut replicas = Vec::new();
    reader.each(|reader| {
        // A directory with an error has no topics.
        let _error = reader.i16()?;
        let _directory = reader.string()?;
        reader.each(|reader| {
            let topic = TopicName::new(reader.string()?);
            reader.each(|reader| {
                let partition = PartitionId::from_signed(reader.i32()?);
                let bytes = u64::try_from(reader.i64()?);
                let _offset_lag = reader.i64()?;
                let _is_future = reader.bool()?;

                if let (Ok(topic), Ok(partition), Ok(bytes)) = (topic.clone(), partition, bytes) {
                    replicas.push(ReplicaSize {
                        topic,
                        partition,
                        bytes,
                    });
                }
                Ok(())
            })
        })
    })?;
    Ok(replicas)
}
