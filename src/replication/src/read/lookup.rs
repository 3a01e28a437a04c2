//! Looks up offsets by time in the local log. A lookup runs outside the replica loop, against a published [`ReadView`].

use quorate_log::{Dir, LogReader, ReadError};
use quorate_types::{Bug, Isolation, Offset, Timestamp, is_injected};

use crate::read::fetch::{FetchError, OffsetPosition};
use crate::read::reads::ReadView;
use crate::remote::reader::TimedOffset;

/// A search for the first record at or after a time, or with the highest timestamp.
pub struct TimeLookup<D: Dir> {
    view: ReadView,
    reader: LogReader<D>,
    /// `None` for the highest timestamp.
    time: Option<Timestamp>,
    /// The search covers the records below this offset.
    pub up_to: Offset,
}

impl<D: Dir> TimeLookup<D> {
    /// Prepares the search of the log that `view` describes. Returns `None` if the position needs no search.
    pub fn new(
        mut view: ReadView,
        reader: &LogReader<D>,
        position: OffsetPosition,
        isolation: Isolation,
    ) -> Option<Self> {
        let time = match position {
            OffsetPosition::Timestamp(time) => Some(time),
            OffsetPosition::MaxTimestamp => None,
            OffsetPosition::Earliest
            | OffsetPosition::EarliestLocal
            | OffsetPosition::LatestRemote
            | OffsetPosition::Latest
            | OffsetPosition::RecordsEnd => return None,
        };
        if is_injected(Bug::LookupDuringTruncation) {
            view.generation = reader.generation();
        }

        Some(Self {
            view,
            reader: reader.starting_at(view.log_start),
            time,
            up_to: view.readable_end(isolation),
        })
    }

    /// Returns the offset and the timestamp of the record, if there is one. Blocks on the disk, and may decompress batches.
    ///
    /// # Errors
    /// The outer error is that of the disk. The inner one means that the log was truncated, which makes a search miss
    /// records or fail.
    pub fn run(self) -> Result<Result<Option<TimedOffset>, FetchError>, ReadError> {
        let result = match self.time {
            Some(time) => self.reader.offset_for_timestamp(time, self.up_to),
            None => self.reader.offset_of_max_timestamp(self.up_to),
        };
        match self.view.check_not_truncated(&self.reader) {
            Ok(()) => result.map(Ok),
            Err(error) => Ok(Err(error)),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail where it stands")]
mod tests {
    use std::sync::Arc;

    use quorate_log::{LogOptions, OsDir, PartitionLog, RecoveryContext};
    use quorate_record::{BatchBuilder, Compression};
    use quorate_types::LeaderEpoch;

    use super::*;

    #[test]
    fn a_truncation_is_detected_before_the_replica_has_published_it() {
        let root = tempfile::tempdir().unwrap();
        let dir = Arc::new(OsDir::new(root.path()));
        let cx = RecoveryContext::default();
        let (mut log, _) = PartitionLog::open(dir, "p", LogOptions::default(), cx).unwrap();
        let time = Timestamp::from_millis(1);
        let mut builder = BatchBuilder::new(Compression::None);
        builder.push(time, None, Some(b"value"), &[]);
        let batch = builder.build().stamped(Offset::ZERO, LeaderEpoch::ZERO);
        log.append(&batch, time).unwrap();

        let view = ReadView {
            generation: log.generation(),
            high_watermark: log.log_end(),
            ..ReadView::default()
        };
        let reader = log.reader();
        let look_up = || {
            let position = OffsetPosition::Timestamp(time);
            let lookup = TimeLookup::new(view, &reader, position, Isolation::Uncommitted);
            lookup.unwrap().run().unwrap()
        };
        assert_eq!(look_up(), Ok(Some((Offset::ZERO, time))));

        log.truncate_to(Offset::ZERO).unwrap();
        assert_eq!(look_up(), Err(FetchError::NotLeader));
    }
}
