//! The parts of a request that can keep it from being written: `If-Match` (R22), `Idempotency-Key` (R25) and
//! `if_key_unchanged_since` (R26).
//!
//! An `ETag` is the cursor of one partition. It matches only the log that it came from, and not one that ends at the same
//! offset after an unclean election or in a new topic with the same name.

use http::header::{IF_MATCH, IF_NONE_MATCH};
use http::request::Parts;
use quorate_broker::ProduceCall;
use quorate_gateway::{PartitionMetadata, UNREACHABLE_END};
use quorate_types::{LeaderEpoch, Offset, TopicId, TopicPartition};

use crate::cursor::{Cursor, Position, topic_tag};
use crate::parameters::Parameters;
use crate::problem::Problem;

const MAX_IDEMPOTENCY_KEY_LEN: usize = 255;

/// Reads the `Idempotency-Key` header. The IETF draft puts the key in quotes, but most clients omit them.
pub(crate) fn idempotency_key(head: &Parts) -> Result<Option<String>, Problem> {
    let mut headers = head.headers.get_all("idempotency-key").into_iter();
    let Some(header) = headers.next() else {
        return Ok(None);
    };

    let text = header.to_str().unwrap_or_default();
    let unquoted = text
        .strip_prefix('"')
        .and_then(|rest| rest.strip_suffix('"'));
    let key = unquoted.unwrap_or(text);
    if !(1..=MAX_IDEMPOTENCY_KEY_LEN).contains(&key.len()) || headers.next().is_some() {
        return Err(Problem::invalid(format!(
            "Idempotency-Key must be one key of 1 to {MAX_IDEMPOTENCY_KEY_LEN} ASCII characters, such as a UUID"
        )));
    }
    Ok(Some(key.to_owned()))
}

pub(crate) enum Condition {
    /// The log ends at this offset, whatever it contains.
    End(Offset),
    Tag(Cursor),
    /// No record at or after this offset has the key of the write.
    KeyUnchangedSince(Offset),
}

/// A partition's log between two unclean elections. Within it, every offset keeps its record.
#[derive(Clone, Copy)]
pub(crate) struct LogVersion {
    id: TopicPartition,
    /// See [`LogHistory::epoch`](crate::gaps::LogHistory::epoch).
    epoch: LeaderEpoch,
}

impl LogVersion {
    pub(crate) fn of(partition: &PartitionMetadata) -> Self {
        let registration = &partition.registration;
        Self {
            id: partition.id,
            epoch: registration
                .unclean_epoch
                .unwrap_or(registration.first_epoch),
        }
    }

    /// The tag of this log if it ends at `end`.
    pub(crate) fn tag(self, end: Offset) -> Cursor {
        Cursor {
            topic_tag: topic_tag(self.id.topic_id),
            first_partition: self.id.partition,
            positions: vec![Position::new(end, self.epoch)],
            turn: 0,
        }
    }
}

impl Condition {
    pub(crate) fn parse(
        head: &Parts,
        parameters: &mut Parameters,
    ) -> Result<Option<Self>, Problem> {
        let since = parameters.number("if_key_unchanged_since", 0..=i64::MAX as u64)?;
        match (Self::from_headers(head)?, since) {
            (Some(_), Some(_)) => Err(Problem::invalid(
                "specify either If-Match or if_key_unchanged_since, not both",
            )),
            (None, Some(since)) => Ok(Some(Self::KeyUnchangedSince(Offset::new(since)))),
            (condition, None) => Ok(condition),
        }
    }

    fn from_headers(head: &Parts) -> Result<Option<Self>, Problem> {
        // Ignoring this header would make the write unconditional.
        if head.headers.contains_key(IF_NONE_MATCH) {
            return Err(Problem::invalid(
                "If-None-Match is not supported; to write only to an empty partition, send If-Match: \"0\"",
            ));
        }

        let mut headers = head.headers.get_all(IF_MATCH).into_iter();
        let Some(header) = headers.next() else {
            return Ok(None);
        };
        match (
            header.to_str().ok().and_then(Self::from_text),
            headers.next(),
        ) {
            (Some(condition), None) => Ok(Some(condition)),
            _ => Err(Problem::invalid(
                "If-Match must be one ETag of a read or a write, or one offset in quotes",
            )),
        }
    }

    fn from_text(text: &str) -> Option<Self> {
        // A proxy that compresses a response marks its tag as weak. The quotes are optional, because a shell removes them
        // easily.
        let text = text.trim_start_matches("W/").trim_matches('"');
        match text.parse() {
            Ok(offset) => Offset::from_signed(offset).ok().map(Self::End),
            Err(_) => Cursor::parse(text)
                .filter(|cursor| cursor.positions.len() == 1)
                .map(Self::Tag),
        }
    }

    pub(crate) fn is_for_other_topic(&self, topic: TopicId) -> bool {
        matches!(self, Self::Tag(tag) if tag.topic_tag != topic_tag(topic))
    }

    /// Whether the condition is a tag of another log than this one.
    pub(crate) fn is_for_other_log(&self, log: LogVersion) -> bool {
        let Self::Tag(tag) = self else {
            return false;
        };
        self.is_for_other_topic(log.id.topic_id)
            || tag.first_partition != log.id.partition
            || tag.positions[0].epoch != log.epoch
    }

    /// Makes the leader check the condition. It refuses a tag if there was an election that `partition` does not show. A tag of
    /// another log is sent as an impossible end, so that the refusal has the actual one.
    pub(crate) fn apply(&self, partition: &PartitionMetadata, call: &mut ProduceCall) {
        match self {
            Self::End(end) => call.expected_end = Some(*end),
            Self::KeyUnchangedSince(offset) => call.key_unchanged_since = Some(*offset),
            Self::Tag(tag) => {
                call.current_epoch = Some(partition.registration.leader_epoch);
                call.expected_end = Some(if self.is_for_other_log(LogVersion::of(partition)) {
                    UNREACHABLE_END
                } else {
                    tag.positions[0].offset
                });
            }
        }
    }
}
