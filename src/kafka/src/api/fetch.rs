//! Fetch: reads from many partitions, and waits for records if there are none. Fetch sessions are not implemented, so
//! every response lists every requested partition, as Java clients require.

mod racks;

use std::collections::BTreeMap;
use std::iter::repeat;
use std::time::Duration;

use quorate_auth::{Operation, QuotaKind};
use quorate_broker::{FetchError, FetchLimits, FetchPosition, Fetched, FetchedSet};
use quorate_gateway::{Caller, PartitionMetadata, TopicKey};
use quorate_record::AbortedTransaction;
use quorate_types::{ErrorCode, Isolation, NodeId, Offset, RequestError, TopicId};

use crate::api::fetch::racks::{Redirect, Routes};
use crate::api::produce::{current_leader, node_endpoints, throttle_time};
use crate::api::{isolation, leader_epoch, map_concurrently};
use crate::errors::{self, ApiFamily, NONE};
use crate::reader::{Decoded, Reader};
use crate::response::Body;
use crate::session::{Session, node_number};
use crate::skipping::RecordFormat;
use crate::versions::ApiKey;
use crate::writer::Writer;

/// The upper limit on a request's maximum wait time.
const MAX_WAIT: Duration = Duration::from_secs(60);
/// Maximum size of a response in bytes.
const MAX_BYTES: usize = 64 << 20;
/// Maximum size of a response for request versions that cannot specify one.
const OLD_MAX_BYTES: usize = 16 << 20;
/// The first version whose clients understand record batches.
const BATCHES_FROM: i16 = 4;
/// The first version with an isolation level in the request, and with the last stable offset and the aborted
/// transactions in the response.
const TRANSACTIONS_FROM: i16 = 4;

struct FetchRequest<'a> {
    limits: FetchLimits,
    reads_committed: bool,
    /// Whether the request lists only the changes since the previous request of a fetch session (KIP-227).
    is_incremental: bool,
    /// The consumer's `client.rack`, or an empty string.
    rack: &'a str,
    topics: Vec<FetchTopic<'a>>,
}

struct FetchTopic<'a> {
    name: &'a str,
    id: Option<TopicId>,
    partitions: Vec<FetchPartition>,
}

struct FetchPartition {
    index: i32,
    offset: i64,
    position: FetchPosition,
}

fn decode<'a>(version: i16, request: &mut Reader<'a>) -> Decoded<FetchRequest<'a>> {
    if version <= 14 {
        let _replica = request.i32()?;
    }
    let max_wait = u64::try_from(request.i32()?).unwrap_or(0);
    let size = |number: i32| usize::try_from(number).unwrap_or(0).min(MAX_BYTES);
    let limits = FetchLimits {
        max_wait: Duration::from_millis(max_wait).min(MAX_WAIT),
        min_bytes: size(request.i32()?),
        max_bytes: match version {
            3.. => size(request.i32()?),
            _ => OLD_MAX_BYTES,
        },
    };
    let level = isolation(if version >= TRANSACTIONS_FROM {
        request.i8()?
    } else {
        0
    });

    let mut is_incremental = false;
    if version >= 7 {
        let session_id = request.i32()?;
        // A request with session epoch 0 or -1 ends its session and lists all partitions.
        let session_epoch = request.i32()?;
        is_incremental = session_id != 0 && !matches!(session_epoch, 0 | -1);
    }

    let topics = request.structs(|topic| {
        let (name, id) = match version {
            13.. => ("", topic.topic_id()?),
            _ => (topic.string()?, None),
        };
        let partitions = topic.structs(|partition| decode_partition(version, level, partition))?;
        Ok(FetchTopic {
            name,
            id,
            partitions,
        })
    })?;

    if version >= 7 {
        let _forgotten = request.structs(|topic| {
            match version {
                13.. => topic.topic_id().map(|_| ())?,
                _ => topic.string().map(|_| ())?,
            }
            topic.list(Reader::i32)
        })?;
    }
    let rack = if version >= 11 { request.string()? } else { "" };
    request.tags()?;

    Ok(FetchRequest {
        limits,
        reads_committed: level == Isolation::Committed,
        is_incremental,
        rack,
        topics,
    })
}

fn decode_partition(
    version: i16,
    isolation: Isolation,
    request: &mut Reader<'_>,
) -> Decoded<FetchPartition> {
    let index = request.i32()?;
    let current_epoch = match version {
        9.. => leader_epoch(request.i32()?),
        _ => None,
    };
    let offset = request.i64()?;
    let last_fetched_epoch = match version {
        12.. => leader_epoch(request.i32()?),
        _ => None,
    };
    if version >= 5 {
        let _log_start_of_a_follower = request.i64()?;
    }
    let max_bytes = usize::try_from(request.i32()?).unwrap_or(0);

    Ok(FetchPartition {
        index,
        offset,
        position: FetchPosition {
            offset: Offset::from_signed(offset).unwrap_or_default(),
            max_bytes: max_bytes.clamp(1, MAX_BYTES),
            current_epoch,
            last_fetched_epoch,
            seen_epoch: None,
            skip_data_loss_check: true,
            isolation,
        },
    })
}

async fn find(
    session: &Session,
    topic: &FetchTopic<'_>,
    requested: &FetchPartition,
) -> Result<Box<PartitionMetadata>, RequestError> {
    let key = topic.id.map_or(TopicKey::Name(topic.name), TopicKey::Id);
    let partition = session
        .find_partition(Operation::Read, key, requested.index)
        .await?;

    if requested.offset < 0 {
        let why = format!("offset {} must not be negative", requested.offset);
        return Err(RequestError::new(ErrorCode::OffsetOutOfRange, why));
    }
    Ok(Box::new(partition))
}

pub(crate) async fn handle(
    session: &mut Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let FetchRequest {
        mut limits,
        reads_committed,
        is_incremental,
        rack,
        topics,
    } = decode(version, &mut request)?;
    if is_incremental {
        return Ok(unknown_session(version));
    }

    let caller = session.caller.clone();
    let partitions: Vec<_> = topics
        .iter()
        .flat_map(|topic| repeat(topic).zip(&topic.partitions))
        .collect();
    let lookups = map_concurrently(&partitions, |(topic, partition)| {
        find(session, topic, partition)
    })
    .await;

    let mut routes = Routes::begin(session, &caller, rack);
    let mut positions = BTreeMap::new();
    for ((_, requested), lookup) in partitions.iter().zip(&lookups) {
        match lookup {
            Ok(partition) if routes.reads_here(session, partition, &requested.position) => {
                positions.entry(partition.id).or_insert(requested.position);
            }
            // Do not wait for records if any partition has an error or is read from another node.
            _ => limits.max_wait = Duration::ZERO,
        }
    }

    session.fetch_set.charge_to(caller.tenant());
    session.fetch_set.replace(positions);

    let format = match version {
        BATCHES_FROM.. => RecordFormat::Batches,
        _ => RecordFormat::MessageSets,
    };
    let conversions = &session.shared.conversions;
    // The reader skips batches in which the client would find no record, such as those that compaction has emptied.
    let mut fetched = session
        .reader
        .read(&mut session.fetch_set, limits, format, conversions)
        .await;

    let reads = fetched.partitions.values().flatten();
    let bytes = reads.map(|read| read.bytes.len()).sum();
    if caller.logs().pay_for_read(bytes).await.is_err() {
        // As in Kafka, a throttled response has no records.
        fetched.partitions.retain(|_, result| result.is_err());
        fetched.memory = None;
    }

    let mut results = collect_results(session, &mut routes, lookups, &mut fetched).await;

    let mut memory = fetched.memory;
    if version < BATCHES_FROM {
        drop(memory);
        let with_offsets = partitions
            .iter()
            .map(|(_, partition)| partition.position.offset)
            .zip(&mut results)
            .collect();
        let magic = if version < 2 { 0 } else { 1 };
        memory = session
            .shared
            .conversions
            .message_sets(&caller.logs().fetch_memory(), magic, with_offsets)
            .await;
    }

    let response = FetchResponse {
        caller: &caller,
        listener: &session.listener,
        version,
        reads_committed,
        redirects: routes.into_redirects(),
    };
    let out = response.encode(&topics, results);
    Ok(Body::new(out, memory))
}

/// The result of each partition, in the order of the request.
async fn collect_results(
    session: &mut Session,
    routes: &mut Routes<'_>,
    lookups: Vec<Result<Box<PartitionMetadata>, RequestError>>,
    fetched: &mut FetchedSet,
) -> Vec<Result<Fetched, RequestError>> {
    let mut results = Vec::with_capacity(lookups.len());
    for lookup in lookups {
        results.push(match lookup {
            Ok(partition) => {
                let result = match fetched.partitions.remove(&partition.id) {
                    // The partition is listed twice in the request, or the node is short of memory. Return it without
                    // records, so that the client fetches it again.
                    None | Some(Err(FetchError::Throttled)) => {
                        session.fetch_set.without_records(&partition.id)
                    }
                    Some(result) => result,
                };
                let result = session
                    .caller
                    .logs()
                    .check_fetched(&partition, result)
                    .await;
                routes.on_result(session, &partition, results.len(), &result);
                result
            }
            Err(error) => Err(error),
        });
    }
    results
}

/// Returns the response to an incremental fetch, which makes the client fall back to full fetches.
fn unknown_session(version: i16) -> Body {
    let mut out = Writer::new(ApiKey::Fetch.is_flexible(version));
    out.i32(0); // The throttle time.
    out.i16(ErrorCode::FetchSessionIdNotFound.number());
    out.i32(0); // The session ID.
    out.count(Some(0));
    out.tags(&[]);
    Body::new(out, None)
}

struct FetchResponse<'a> {
    caller: &'a Caller,
    listener: &'a str,
    version: i16,
    reads_committed: bool,
    /// The partitions that the client should read from another node, by their place in the request.
    redirects: BTreeMap<usize, Redirect>,
}

impl FetchResponse<'_> {
    fn encode(
        &self,
        topics: &[FetchTopic<'_>],
        results: Vec<Result<Fetched, RequestError>>,
    ) -> Writer {
        let version = self.version;
        let mut out = Writer::new(ApiKey::Fetch.is_flexible(version));
        if version >= 1 {
            out.i32(throttle_time(self.caller, QuotaKind::ConsumerByteRate));
        }
        if version >= 7 {
            out.i16(NONE);
            out.i32(0); // The session ID.
        }

        let mut leaders = Vec::new();
        let mut remaining = results.into_iter().enumerate();
        out.count(Some(topics.len()));
        for topic in topics {
            match version {
                13.. => out.topic_id(topic.id.unwrap_or(TopicId::from_bytes([0; 16]))),
                _ => out.string(topic.name),
            }
            out.count(Some(topic.partitions.len()));
            for (partition, (place, result)) in topic.partitions.iter().zip(remaining.by_ref()) {
                out.i32(partition.index);
                leaders.extend(self.encode_result(&mut out, result, self.redirects.get(&place)));
            }
            out.tags(&[]);
        }

        let endpoints = match version {
            16.. => node_endpoints(self.caller, self.listener, leaders),
            _ => Vec::new(),
        };
        out.tags(&endpoints);
        out
    }

    /// Lists the aborted transactions, whose batches a `read_committed` consumer discards itself (TX-7).
    fn encode_aborted(&self, out: &mut Writer, aborted: &[AbortedTransaction]) {
        out.count(self.reads_committed.then_some(aborted.len()));
        for transaction in aborted {
            out.i64(transaction.producer.to_signed());
            out.i64(transaction.first_offset.to_signed());
            out.tags(&[]);
        }
    }

    /// Encodes the result for one partition. Returns the leader that the client is redirected to, if any (KIP-951).
    fn encode_result(
        &self,
        out: &mut Writer,
        result: Result<Fetched, RequestError>,
        redirect: Option<&Redirect>,
    ) -> Option<NodeId> {
        let version = self.version;
        let (code, fetched, leader) = match (result, redirect) {
            (_, Some(redirect)) => (NONE, redirect.watermarks.clone(), None),
            (Ok(fetched), None) => (NONE, Some(fetched), None),
            (Err(error), None) => {
                let code = errors::code(ApiFamily::Fetch(version), error.code).number();
                (code, None, error.leader)
            }
        };

        let high_watermark = fetched
            .as_ref()
            .map(|fetched| fetched.high_watermark.to_signed())
            .unwrap_or(-1);

        out.i16(code);
        out.i64(high_watermark);
        if version >= TRANSACTIONS_FROM {
            out.i64(
                fetched
                    .as_ref()
                    .map_or(-1, |fetched| fetched.last_stable.to_signed()),
            );
        }
        if version >= 5 {
            out.i64(
                fetched
                    .as_ref()
                    .map_or(-1, |fetched| fetched.log_start.to_signed()),
            );
        }
        if version >= TRANSACTIONS_FROM {
            let aborted = fetched
                .as_ref()
                .and_then(|fetched| fetched.aborted.as_deref());
            self.encode_aborted(out, aborted.unwrap_or_default());
        }
        if version >= 11 {
            out.i32(node_number(redirect.map(|redirect| redirect.node)));
        }
        let diverging = fetched.as_ref().and_then(|fetched| fetched.diverging);
        out.records(fetched.map(|fetched| fetched.bytes).unwrap_or_default());

        let mut tags = Vec::new();
        if let Some((epoch, end)) = diverging {
            let mut diverging = Writer::for_tagged_field();
            diverging.i32(epoch.to_signed());
            diverging.i64(end.to_signed());
            diverging.tags(&[]);
            tags.push((0, diverging));
        }

        let has_leader_hint = (code == ErrorCode::NotLeaderOrFollower.number() && version >= 12)
            || (code == ErrorCode::FencedLeaderEpoch.number() && version >= 16);
        let hint = if has_leader_hint { leader } else { None };
        if let Some(leader) = &hint {
            tags.push((1, current_leader(leader.node, leader.epoch.to_signed())));
        }
        out.tags(&tags);
        hint.map(|leader| leader.node)
    }
}
