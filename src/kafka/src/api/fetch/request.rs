//! Decodes Fetch requests.

use std::time::Duration;

use quorate_broker::{FetchLimits, FetchPosition};
use quorate_types::{Isolation, Offset, TopicId};

use crate::api::{isolation, leader_epoch};
use crate::reader::{Decoded, Reader};
use crate::session::fetches::{
    FetchPartition, FetchTopic, ForgottenTopic, SessionHeader, TopicRef,
};

/// The upper limit on a request's maximum wait time.
const MAX_WAIT: Duration = Duration::from_secs(60);
/// Maximum size of a response in bytes.
const MAX_BYTES: usize = 64 << 20;
/// Maximum size of a response for request versions that cannot specify one.
const OLD_MAX_BYTES: usize = 16 << 20;
/// The first version with an isolation level in the request, and with the last stable offset and the aborted
/// transactions in the response.
pub(super) const TRANSACTIONS_FROM: i16 = 4;
/// The first version with fetch sessions (KIP-227).
pub(super) const SESSIONS_FROM: i16 = 7;
/// The first version that identifies topics by ID instead of by name (KIP-516).
pub(super) const TOPIC_IDS_FROM: i16 = 13;

pub(super) struct FetchRequest<'a> {
    pub(super) limits: FetchLimits,
    pub(super) isolation: Isolation,
    pub(super) session: SessionHeader,
    /// The consumer's `client.rack`, or an empty string.
    pub(super) rack: &'a str,
    pub(super) topics: Vec<FetchTopic>,
    pub(super) forgotten: Vec<ForgottenTopic>,
}

pub(super) fn decode<'a>(version: i16, request: &mut Reader<'a>) -> Decoded<FetchRequest<'a>> {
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

    let mut session = SessionHeader::NONE;
    if version >= SESSIONS_FROM {
        session = SessionHeader {
            id: request.i32()?,
            epoch: request.i32()?,
            uses_topic_ids: version >= TOPIC_IDS_FROM,
        };
    }

    let topics = request.structs(|item| {
        Ok(FetchTopic {
            topic: decode_topic(version, item)?,
            partitions: item.structs(|partition| decode_partition(version, level, partition))?,
        })
    })?;

    let mut forgotten = Vec::new();
    if version >= SESSIONS_FROM {
        forgotten = request.structs(|item| {
            Ok(ForgottenTopic {
                topic: decode_topic(version, item)?,
                indexes: item.list(Reader::i32)?,
            })
        })?;
    }
    let rack = if version >= 11 { request.string()? } else { "" };
    request.tags()?;

    Ok(FetchRequest {
        limits,
        isolation: level,
        session,
        rack,
        topics,
        forgotten,
    })
}

fn decode_topic(version: i16, request: &mut Reader<'_>) -> Decoded<TopicRef> {
    if version < TOPIC_IDS_FROM {
        return Ok(TopicRef::Name(request.string()?.into()));
    }

    // No topic has the all-zero ID.
    let id = request.topic_id()?;
    Ok(TopicRef::Id(id.unwrap_or(TopicId::from_bytes([0; 16]))))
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

    let position = Offset::from_signed(offset)
        .ok()
        .map(|offset| FetchPosition {
            offset,
            max_bytes: max_bytes.clamp(1, MAX_BYTES),
            current_epoch,
            last_fetched_epoch,
            seen_epoch: None,
            skip_data_loss_check: true,
            isolation,
        });
    Ok(FetchPartition { index, position })
}
