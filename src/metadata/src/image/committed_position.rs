//! The position that a group has committed for a partition: an offset, or the start or end of the log (M26).

use std::ops::Range;

use quorate_types::Offset;
use serde::{Deserialize, Serialize};

/// The position at which a group resumes reading a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredPosition", into = "StoredPosition")]
pub enum CommittedPosition {
    /// A specific offset.
    Offset(Offset),
    /// The log start offset at the time when a member starts reading.
    Earliest,
    /// The end of the log at the time when a member starts reading.
    Latest,
}

impl CommittedPosition {
    /// Resolves the position against the offset range of a log. An offset whose record was deleted becomes the log start.
    pub fn next_in(self, log: &Range<Offset>) -> Offset {
        match self {
            Self::Offset(offset) => offset.max(log.start),
            Self::Earliest => log.start,
            Self::Latest => log.end,
        }
    }
}

impl From<Offset> for CommittedPosition {
    fn from(offset: Offset) -> Self {
        Self::Offset(offset)
    }
}

/// The serialized form of [`CommittedPosition`]: a number, `"earliest"` or `"latest"`.
#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum StoredPosition {
    Offset(Offset),
    End(StoredEnd),
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum StoredEnd {
    Earliest,
    Latest,
}

impl From<CommittedPosition> for StoredPosition {
    fn from(position: CommittedPosition) -> Self {
        match position {
            CommittedPosition::Offset(offset) => Self::Offset(offset),
            CommittedPosition::Earliest => Self::End(StoredEnd::Earliest),
            CommittedPosition::Latest => Self::End(StoredEnd::Latest),
        }
    }
}

impl From<StoredPosition> for CommittedPosition {
    fn from(stored: StoredPosition) -> Self {
        match stored {
            StoredPosition::Offset(offset) => Self::Offset(offset),
            StoredPosition::End(StoredEnd::Earliest) => Self::Earliest,
            StoredPosition::End(StoredEnd::Latest) => Self::Latest,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_position_is_found_in_the_log_that_is_left() {
        let log = Offset::new(50)..Offset::new(100);
        let next = |position: CommittedPosition| position.next_in(&log).get();
        let offsets = [10, 70, 1_000].map(|offset| next(Offset::new(offset).into()));
        assert_eq!(offsets, [50, 70, 1_000]);
        let ends = [CommittedPosition::Earliest, CommittedPosition::Latest];
        assert_eq!(ends.map(next), [50, 100]);
    }
}
