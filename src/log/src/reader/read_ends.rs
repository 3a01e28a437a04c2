//! Remembers where recent reads of a segment ended, so that a sequential reader finds its next batch directly. The
//! sparse index would only give the position of an earlier batch.

use std::collections::VecDeque;

use parking_lot::Mutex;
use quorate_types::Offset;

/// The maximum number of ends to remember. Each consumer that reads the segment from disk needs one.
const MAX_ENDS: usize = 64;

#[derive(Default)]
struct Ends {
    /// The number of times that the segment has been truncated.
    truncations: u64,
    /// The end offset of each read and the position of the next batch, oldest first.
    positions: VecDeque<(Offset, u64)>,
}

/// The ends of the last reads of a segment.
#[derive(Default)]
pub(crate) struct ReadEnds(Mutex<Ends>);

/// A read in progress. Its end is remembered only if the segment is not truncated in the meantime.
pub(crate) struct ReadStart {
    truncations: u64,
    /// The position of the batch with the requested offset, if an earlier read ended there.
    pub(crate) position: Option<u64>,
}

impl ReadEnds {
    /// Starts a read at `from`. Call it before reading the segment's size.
    pub(crate) fn begin(&self, from: Offset) -> ReadStart {
        let mut ends = self.0.lock();
        let index = ends.positions.iter().position(|(end, _)| *end == from);
        let entry = index.and_then(|index| ends.positions.remove(index));
        ReadStart {
            truncations: ends.truncations,
            position: entry.map(|(_, position)| position),
        }
    }

    pub(crate) fn end(&self, read_start: &ReadStart, to: Offset, position: u64) {
        let mut ends = self.0.lock();
        if ends.truncations == read_start.truncations {
            if ends.positions.len() == MAX_ENDS {
                ends.positions.pop_front();
            }
            ends.positions.push_back((to, position));
        }
    }

    /// Forgets all ends, because the segment was truncated.
    pub(crate) fn on_truncated(&self) {
        let mut ends = self.0.lock();
        ends.truncations += 1;
        ends.positions.clear();
    }
}
