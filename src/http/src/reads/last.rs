//! Finds where the last N selected records start, by reading the partitions backward in windows that double in size.
//!
//! It keeps only offsets and timestamps. The records are then read forward like any others, with the same cursors and
//! the same reports of gaps.

use std::collections::VecDeque;
use std::ops::Range;

use http::StatusCode;
use quorate_types::{Offset, Timestamp};

use crate::cursor::{Cursor, Position};
use crate::partition_feed::{FeedSource, Feeds};
use crate::problem::Problem;
use crate::reads::selection::{MAX_SCAN_BYTES, scan_size};

/// The least that a fetch counts if it does not finish its window. It may have been filled with aborted records, which
/// the search does not see.
const MIN_PARTIAL_FETCH_BYTES: usize = 64 << 10;

/// The end of one partition.
struct Tail {
    source: FeedSource,
    /// The first of the records that are among the last N so far, or else the end of the log.
    start: Position,
    /// The selected records between `unread` and `start`, in the order of the log.
    candidates: VecDeque<(Offset, Timestamp)>,
    unread: Range<Offset>,
    /// The oldest timestamp that was read. The unread records are assumed to be no newer.
    reached: Timestamp,
    /// The number of offsets to read next.
    window: u64,
    /// The average size of an offset in the last window, or `None` before the first one.
    offset_bytes: Option<u64>,
}

impl Tail {
    /// The timestamp of the record before `start`, or a bound for it. `None` if there is no such record.
    fn next_timestamp(&self) -> Option<Timestamp> {
        match self.candidates.back() {
            Some((_, timestamp)) => Some(*timestamp),
            None if self.unread.is_empty() => None,
            None => Some(self.reached),
        }
    }

    /// The position of `offset` in the log that the search began with.
    fn position(&self, offset: Offset) -> Position {
        Position {
            epoch: self.start.epoch,
            ..self.source.history().start_at(offset)
        }
    }
}

pub(crate) struct BackwardSearch<'a> {
    feeds: &'a Feeds,
    /// The positions before which nothing is read.
    floor: &'a Cursor,
    /// The number of records that remain to be found.
    missing: usize,
    scanned_bytes: usize,
    /// Describes a record that the filter could not decode.
    pub(crate) warning: Option<String>,
}

impl<'a> BackwardSearch<'a> {
    pub(crate) fn new(feeds: &'a Feeds, floor: &'a Cursor, count: usize) -> Self {
        Self {
            feeds,
            floor,
            missing: count,
            scanned_bytes: 0,
            warning: None,
        }
    }

    /// Returns the start in each partition, given its end. Timestamps decide how many records each one contributes.
    pub(crate) async fn run(
        &mut self,
        ends: Vec<(FeedSource, Position)>,
    ) -> Result<Vec<Position>, Problem> {
        let window = self.missing.div_ceil(ends.len()) as u64;
        let tails = ends.into_iter().map(|(source, end)| Tail {
            unread: self.floor.positions[source.index].offset..end.offset,
            source,
            start: end,
            candidates: VecDeque::new(),
            reached: Timestamp::from_millis(i64::MAX),
            window,
            offset_bytes: None,
        });
        let mut tails: Vec<Tail> = tails.collect();

        while self.missing > 0 {
            // Among equal timestamps, a record that has been read is preferred to reading more.
            let newest = tails
                .iter_mut()
                .filter(|tail| tail.next_timestamp().is_some())
                .max_by_key(|tail| (tail.next_timestamp(), !tail.candidates.is_empty()));
            let Some(tail) = newest else { break };

            if let Some((offset, _)) = tail.candidates.pop_back() {
                tail.start.offset = offset;
                self.missing -= 1;
            } else {
                self.read_window(tail).await?;
            }
        }
        Ok(tails
            .iter()
            .map(|tail| tail.position(tail.start.offset))
            .collect())
    }

    async fn read_window(&mut self, tail: &mut Tail) -> Result<(), Problem> {
        // A window is read from its oldest record, so one that exceeds the limit would hide matches that are within it.
        if let Some(offset_bytes) = tail.offset_bytes {
            let room = MAX_SCAN_BYTES.saturating_sub(self.scanned_bytes) as u64;
            let affordable = (room / 2).checked_div(offset_bytes).unwrap_or(u64::MAX);
            tail.window = tail.window.saturating_mul(2).min(affordable).max(1);
        }
        let until = tail.unread.end;
        let from = Offset::new(until.get().saturating_sub(tail.window)).max(tail.unread.start);
        tail.unread.end = from;

        let mut feed = self.feeds.open(tail.source.clone(), from, Some(until));
        let mut position = tail.position(from);
        let mut window_bytes = 0;
        while position.offset < until {
            // Every partition gets one fetch, without which not even the newest record could be determined.
            let is_first_fetch = tail.offset_bytes.is_none() && position.offset == from;
            if self.scanned_bytes >= MAX_SCAN_BYTES && !is_first_fetch {
                return Err(too_far());
            }
            let result = feed.fetch(position).await;
            let fetched = result.map_err(|failure| failure.into_problem(self.floor))?;
            position = fetched.history.advance(position, fetched.end);

            let mut bytes =
                fetched.skipped.bytes + fetched.records.iter().map(scan_size).sum::<usize>();
            if position.offset < until {
                bytes = bytes.max(MIN_PARTIAL_FETCH_BYTES);
            }
            self.scanned_bytes += bytes;
            window_bytes += bytes as u64;

            self.warning = self.warning.take().or(fetched.skipped.warning);
            if let Some(timestamp) = fetched.skipped.first_timestamp {
                tail.reached = tail.reached.min(timestamp);
            }
            for record in fetched.records {
                tail.reached = tail.reached.min(record.timestamp);
                if tail.candidates.len() == self.missing {
                    tail.candidates.pop_front();
                }
                tail.candidates.push_back((record.offset, record.timestamp));
            }
        }
        tail.offset_bytes = Some(window_bytes / until.since(from));
        Ok(())
    }
}

fn too_far() -> Problem {
    let message = format!(
        "the search for the last records has reached its limit of {} MiB; ask for fewer, limit the search with partition, offset or \
         timestamp_ms, or read without last and follow the cursor",
        MAX_SCAN_BYTES >> 20
    );
    Problem::invalid(message).with_status(StatusCode::CONFLICT)
}
