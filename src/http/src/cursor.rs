//! A reader's position in all of its partitions, as the text of a `cursor`, an event ID or an `ETag`.
//!
//! The text consists of fields that underscores separate: the start of the topic's ID in hexadecimal, the number of the
//! first partition, and the position in that partition and in each following one. Periods separate the numbers of a
//! position. A hyphen and the turn end the text. Trailing numbers of a position and the turn are omitted if they are 0.

use std::fmt;

use http::HeaderValue;
use quorate_types::{LeaderEpoch, Offset, PartitionId, TopicId};

/// The most partitions that a request can read. Their cursor must fit into the headers of a request, which HTTP/2 servers
/// and proxies limit to 8 or 16 KiB.
pub(crate) const MAX_PARTITIONS: usize = 256;

/// Where a reader is in one partition, and which gaps in the log it need not be told about.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Position {
    /// The next offset to read.
    pub(crate) offset: Offset,
    /// The log's [epoch](crate::gaps::LogHistory::epoch) when the reader started, or when it was last told about a loss.
    pub(crate) epoch: LeaderEpoch,
    /// How many of the given-up ranges after `offset` had already been given up when the reader started.
    pub(crate) old_skips: u16,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Cursor {
    /// Distinguishes the topic from earlier ones with the same name.
    pub(crate) topic_tag: u32,
    pub(crate) first_partition: PartitionId,
    pub(crate) positions: Vec<Position>,
    /// The index of the partition that delivers the next record, if it has one.
    pub(crate) turn: usize,
}

pub(crate) fn topic_tag(id: TopicId) -> u32 {
    let [a, b, c, d, ..] = *id.as_bytes();
    u32::from_be_bytes([a, b, c, d])
}

impl Position {
    pub(crate) fn new(offset: Offset, epoch: LeaderEpoch) -> Self {
        Self {
            offset,
            epoch,
            old_skips: 0,
        }
    }

    fn parse(text: &str) -> Option<Self> {
        let mut numbers = text.splitn(3, '.');
        Some(Self {
            offset: Offset::from_signed(numbers.next()?.parse().ok()?).ok()?,
            epoch: LeaderEpoch::from_signed(numbers.next().unwrap_or("0").parse().ok()?).ok()?,
            old_skips: numbers.next().unwrap_or("0").parse().ok()?,
        })
    }
}

impl Cursor {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (text, turn) = text.split_once('-').unwrap_or((text, "0"));
        let mut fields = text.split('_');
        let cursor = Self {
            topic_tag: u32::from_str_radix(fields.next()?, 16).ok()?,
            first_partition: PartitionId::from_signed(fields.next()?.parse().ok()?).ok()?,
            positions: fields
                .take(MAX_PARTITIONS + 1)
                .map(Position::parse)
                .collect::<Option<_>>()?,
            turn: turn.parse().ok()?,
        };

        let count = cursor.positions.len();
        (cursor.turn < count && count <= MAX_PARTITIONS).then_some(cursor)
    }

    pub(crate) fn partition(&self, index: usize) -> PartitionId {
        PartitionId::new(self.first_partition.get() + index as u32)
    }

    pub(crate) fn entity_tag(&self) -> HeaderValue {
        HeaderValue::try_from(format!("\"{self}\"")).expect("a cursor is printable ASCII")
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}_{}", self.topic_tag, self.first_partition)?;
        for position in &self.positions {
            write!(f, "_{}", position.offset)?;
            if position.old_skips > 0 {
                write!(f, ".{}.{}", position.epoch, position.old_skips)?;
            } else if position.epoch > LeaderEpoch::ZERO {
                write!(f, ".{}", position.epoch)?;
            }
        }
        if self.turn > 0 {
            write!(f, "-{}", self.turn)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cursor_is_read_back_and_anything_else_is_refused() {
        for text in ["00a1b2c3_2_17.4_0", "00a1b2c3_0_17.0.2_0-1"] {
            let cursor = Cursor::parse(text).map(|cursor| cursor.to_string());
            assert_eq!(cursor.as_deref(), Some(text));
        }

        let too_long = format!("00a1b2c3_0{}", "_1".repeat(MAX_PARTITIONS + 1));
        for text in [
            "",
            "00a1b2c3_0",
            "xyz_0_1",
            "00a1b2c3_-1_1",
            "00a1b2c3_0_-1",
            "00a1b2c3_0_1.",
            "00a1b2c3_0_1_",
            "00a1b2c3_0_1.2.3.4",
            "00a1b2c3_0_1_1-2",
            &too_long,
        ] {
            assert_eq!(Cursor::parse(text), None, "{text}");
        }
    }
}
