//! Encodes the requests that links send (<https://kafka.apache.org/protocol>). None of them changes the source.

use bytes::Bytes;
use quorate_link::{FetchRequest, LogEdge, SourcePartition};
use quorate_types::{GroupId, LeaderEpoch, TopicId, TopicName};

use crate::versions::ApiKey;
use crate::writer::Writer;

/// The replica ID of a client that is not a broker.
const CONSUMER: i32 = -1;
/// An epoch or offset that is not known.
const UNKNOWN: i32 = -1;
const READ_UNCOMMITTED: i8 = 0;
const READ_COMMITTED: i8 = 1;

/// The type of a resource in DescribeConfigs.
#[derive(Debug, Clone, Copy)]
pub(super) enum ConfigResource {
    Topic = 2,
    Broker = 4,
}

/// A request without its header.
pub(super) struct Request {
    pub(super) key: ApiKey,
    pub(super) version: i16,
    pub(super) body: Vec<Bytes>,
}

fn request(key: ApiKey, version: i16, write: impl FnOnce(&mut Writer)) -> Request {
    let mut out = Writer::new(key.encoding(version));
    write(&mut out);
    out.tags(&[]);

    let body = out.finish();
    Request { key, version, body }
}

fn structs<T>(out: &mut Writer, items: &[T], mut write: impl FnMut(&mut Writer, &T)) {
    out.count(Some(items.len()));
    for item in items {
        write(out, item);
        out.tags(&[]);
    }
}

/// Writes an array of topics, each with an array of partitions that begin with their numbers and leader epochs. A topic is
/// repeated if necessary to keep the order of `items`.
fn by_topic<T>(
    out: &mut Writer,
    items: &[T],
    partition_of: fn(&T) -> &SourcePartition,
    write_topic: impl Fn(&mut Writer, &SourcePartition),
    write_rest: impl Fn(&mut Writer, &T),
) {
    let runs = items.chunk_by(|a, b| partition_of(a).topic == partition_of(b).topic);
    structs(out, &Vec::from_iter(runs), |out, run| {
        write_topic(out, partition_of(&run[0]));
        structs(out, run, |out, item| {
            let partition = partition_of(item);
            out.i32(partition.partition.to_signed());
            out.i32(
                partition
                    .leader_epoch
                    .map_or(UNKNOWN, LeaderEpoch::to_signed),
            );
            write_rest(out, item);
        });
    });
}

fn topic_name(out: &mut Writer, partition: &SourcePartition) {
    out.string(partition.topic.as_str());
}

pub(super) fn api_versions() -> Request {
    request(ApiKey::ApiVersions, 0, |_| {})
}

pub(super) fn sasl_handshake(mechanism: &str) -> Request {
    request(ApiKey::SaslHandshake, 1, |out| out.string(mechanism))
}

pub(super) fn sasl_authenticate(message: Vec<u8>) -> Request {
    request(ApiKey::SaslAuthenticate, 1, |out| {
        out.records(message.into())
    })
}

/// Version 8 or 10.
pub(super) fn metadata(version: i16, topics: Option<&[TopicName]>) -> Request {
    request(ApiKey::Metadata, version, |out| {
        match topics {
            None => out.count(None),
            Some(topics) => structs(out, topics, |out, name| {
                if version >= 10 {
                    out.topic_id(TopicId::from_bytes([0; 16]));
                }
                out.string(name.as_str());
            }),
        }
        out.bool(false); // allow_auto_topic_creation
        out.bool(false); // include_cluster_authorized_operations
        out.bool(false); // include_topic_authorized_operations
    })
}

/// Version 11, or 13 if all topics have IDs.
pub(super) fn fetch(version: i16, fetch: &FetchRequest) -> Request {
    let max_bytes = i32::try_from(fetch.max_bytes).unwrap_or(i32::MAX);

    request(ApiKey::Fetch, version, |out| {
        out.i32(CONSUMER);
        out.i32(i32::try_from(fetch.max_wait.as_millis()).unwrap_or(i32::MAX));
        out.i32(1); // min_bytes
        out.i32(max_bytes);
        out.i8(READ_COMMITTED);
        out.i32(0); // session_id
        out.i32(-1); // session_epoch: do not create a session

        by_topic(
            out,
            &fetch.partitions,
            |(partition, _)| partition,
            |out, partition| match partition.topic_id {
                Some(id) if version >= 13 => out.topic_id(id),
                _ => topic_name(out, partition),
            },
            |out, (_, offset)| {
                out.i64(offset.to_signed());
                if version >= 12 {
                    out.i32(UNKNOWN); // last_fetched_epoch
                }
                out.i64(UNKNOWN.into()); // log_start_offset
                out.i32(max_bytes);
            },
        );
        out.count(Some(0)); // forgotten_topics_data
        out.string(""); // rack_id
    })
}

pub(super) fn list_offsets(partitions: &[SourcePartition], edge: LogEdge) -> Request {
    let timestamp = match edge {
        LogEdge::Start => -2,
        LogEdge::HighWatermark => -1,
    };

    request(ApiKey::ListOffsets, 4, |out| {
        out.i32(CONSUMER);
        out.i8(READ_UNCOMMITTED);
        by_topic(
            out,
            partitions,
            |partition| partition,
            topic_name,
            |out, _| out.i64(timestamp),
        );
    })
}

pub(super) fn end_of_epochs(partitions: &[(SourcePartition, LeaderEpoch)]) -> Request {
    request(ApiKey::OffsetForLeaderEpoch, 3, |out| {
        out.i32(CONSUMER);
        by_topic(
            out,
            partitions,
            |(partition, _)| partition,
            topic_name,
            |out, (_, epoch)| out.i32(epoch.to_signed()),
        );
    })
}

/// Asks for all settings if `keys` is `None`.
pub(super) fn describe_configs(
    resource: ConfigResource,
    names: &[&str],
    keys: Option<&[&str]>,
) -> Request {
    request(ApiKey::DescribeConfigs, 2, |out| {
        structs(out, names, |out, name| {
            out.i8(resource as i8);
            out.string(name);
            out.count(keys.map(<[_]>::len));
            for key in keys.unwrap_or_default() {
                out.string(key);
            }
        });
        out.bool(false); // include_synonyms
    })
}

/// Version 2 or 5.
pub(super) fn list_groups(version: i16) -> Request {
    request(ApiKey::ListGroups, version, |out| {
        if version >= 5 {
            out.count(Some(0)); // states_filter
            out.count(Some(0)); // types_filter
        }
    })
}

/// Version 5, which ignores `require_stable`, or 7.
pub(super) fn offset_fetch(version: i16, group: &GroupId, require_stable: bool) -> Request {
    request(ApiKey::OffsetFetch, version, |out| {
        out.string(group.as_str());
        out.count(None); // all topics
        if version >= 7 {
            out.bool(require_stable);
        }
    })
}

pub(super) fn share_group_offsets(group: &GroupId) -> Request {
    request(ApiKey::DescribeShareGroupOffsets, 0, |out| {
        structs(out, &[group], |out, group| {
            out.string(group.as_str());
            out.count(None); // all topics
        });
    })
}

pub(super) fn describe_acls() -> Request {
    const ANY: i8 = 1;

    request(ApiKey::DescribeAcls, 1, |out| {
        out.i8(ANY); // resource type
        out.nullable_string(None); // resource name
        out.i8(ANY); // pattern type
        out.nullable_string(None); // principal
        out.nullable_string(None); // host
        out.i8(ANY); // operation
        out.i8(ANY); // permission
    })
}

/// An empty list means all users. So does null, but Kafka never responds to that if the caller lacks the permission.
pub(super) fn describe_users() -> Request {
    request(ApiKey::DescribeUserScramCredentials, 0, |out| {
        out.count(Some(0))
    })
}

pub(super) fn describe_log_dirs() -> Request {
    request(ApiKey::DescribeLogDirs, 1, |out| out.count(None))
}
