//! Works out what other retention limits would delete, by the same rules as the deletion (R15, TS-21). It deletes nothing.

use quorate_config::Retention;
use quorate_log::SegmentSummary;
use quorate_metadata::RemoteTotals;
use quorate_types::{Offset, Timestamp};

use crate::cleanup::retention::find_expired;
use crate::remote::cleaner::is_kept;
use crate::remote::reader::RemoteReader;
use crate::remote::store::{ObjectStore, StoreError};

/// A leader's local log, and the limits to try on it.
#[derive(Debug)]
pub struct RetentionPreview {
    /// The limits.
    pub retention: Retention,
    /// The time against which ages are measured.
    pub now: Timestamp,
    /// The segments of the local log.
    pub segments: Vec<SegmentSummary>,
    /// The high watermark.
    pub high_watermark: Offset,
}

impl RetentionPreview {
    /// The offset below which all records would be deleted from a partition without a remote log.
    pub fn local(&self) -> Offset {
        let end = self.high_watermark;
        find_expired(&self.segments, end, end, self.retention, Some(self.now)).before
    }

    /// Like [`Self::local`], for a partition with a remote log and `pending_bytes` that are not uploaded yet.
    ///
    /// # Errors
    /// [`StoreError`] if the objects cannot be searched.
    pub async fn remote<S: ObjectStore>(
        &self,
        reader: &RemoteReader<'_, S>,
        pending_bytes: u64,
    ) -> Result<Offset, StoreError> {
        let log = reader.log;
        let total_bytes = log.stored.bytes + pending_bytes;
        let is_kept =
            |totals: &RemoteTotals| is_kept(totals, self.retention, Some(self.now), total_bytes);

        if log.end() <= log.start || !is_kept(&log.stored) {
            return Ok(self.local().max(log.end()));
        }
        Ok(reader.search(is_kept).await?.plan.before.end)
    }
}
