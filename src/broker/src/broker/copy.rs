//! Serves batches to other replicas that are repairing a damaged segment (R13).

use std::ops::Range;

use quorate_log::Copied;
use quorate_macros::boxed;
use quorate_types::{Offset, TopicPartition};

use super::Broker;
use crate::calls::FetchError;
use crate::fetch::blocking;

/// The maximum number of bytes per read, unless a single batch is larger.
const BLOCK_BYTES: usize = 1 << 20;

impl Broker {
    /// Reads committed batches from `range` for another replica's repair. Returns at least one batch if there is any.
    ///
    /// # Errors
    /// [`FetchError::NotLeader`] if this node has no such replica, or a disk error.
    #[boxed]
    pub async fn copy_for_repair(
        &self,
        partition: TopicPartition,
        range: Range<Offset>,
    ) -> Result<Copied, FetchError> {
        let hosted = self.hosted_replica(&partition)?;
        let up_to = range.end.min(hosted.state().high_watermark);
        let reader = hosted.reader.clone();
        let slice = blocking(move || reader.read(range.start, up_to, BLOCK_BYTES)).await?;

        let mut compacted = hosted.reader.compacted();
        let image = self.inner.quorum.image();
        let registration = image.partition(&partition).ok_or(FetchError::NotLeader)?;
        compacted.horizon = registration.tombstone_horizon;
        Ok(Copied { slice, compacted })
    }
}
