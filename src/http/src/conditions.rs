//! The `If-Match` of a conditional write (R22).
//!
//! An `ETag` is the cursor of one partition. It matches only the log that it came from, and not one that ends at the same
//! offset after an unclean election or in a new topic with the same name.

use http::header::{IF_MATCH, IF_NONE_MATCH};
use http::request::Parts;
use quorate_broker::ProduceCall;
use quorate_gateway::PartitionMetadata;
use quorate_types::{LeaderEpoch, Offset, TopicId, TopicPartition};

use crate::cursor::{Cursor, Position, topic_tag};
use crate::problem::Problem;

/// An offset at which no log ends.
const UNREACHABLE_END: Offset = Offset::new(i64::MAX as u64);

pub(crate) enum Condition {
    /// The log ends at this offset, whatever it contains.
    End(Offset),
    Tag(Cursor),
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
    pub(crate) fn parse(head: &Parts) -> Result<Option<Self>, Problem> {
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

    fn end(&self) -> Offset {
        match self {
            Self::End(end) => *end,
            Self::Tag(tag) => tag.positions[0].offset,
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

    /// Makes the leader check a tag. It refuses the write if there was an election that `partition` does not show. A tag of
    /// another log is sent as an impossible end, so that the refusal has the actual one.
    pub(crate) fn apply(&self, partition: &PartitionMetadata, call: &mut ProduceCall) {
        if let Self::Tag(_) = self {
            call.current_epoch = Some(partition.registration.leader_epoch);
        }
        call.expected_end = Some(if self.is_for_other_log(LogVersion::of(partition)) {
            UNREACHABLE_END
        } else {
            self.end()
        });
    }
}
