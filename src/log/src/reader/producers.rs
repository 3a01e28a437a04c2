//! Rebuilds the state that the producers had at an earlier offset, without involving the log's writer.

use quorate_record::ProducerStates;
use quorate_types::Offset;

use crate::error::LogError;
use crate::fs::Dir;
use crate::reader::LogReader;
use crate::segment::snapshot::{load_producers, read_snapshot};

impl<D: Dir> LogReader<D> {
    /// The state of the producers before `offset`, or at the log start if that is higher, read from the log's `dir`. `None`
    /// if that position is inside a batch, or if its segment has no snapshot. May read all batch headers of that segment.
    ///
    /// # Errors
    /// [`LogError`] with the file.
    pub fn producers_at(
        &self,
        dir: &D,
        offset: Offset,
    ) -> Result<Option<ProducerStates>, LogError> {
        let offset = offset.max(self.log_start());
        let segments = self.shared.segments.read().clone();
        let Some(segment) = segments.iter().rfind(|segment| segment.base <= offset) else {
            return Ok(None);
        };
        if self.base_of_batch_at(offset)? != offset {
            return Ok(None);
        }

        let (folder, _) = segment.path.rsplit_once('/').unwrap_or_default();
        let snapshot = match segment.base {
            Offset::ZERO => Some(ProducerStates::default()),
            base => read_snapshot(dir, folder, base)?,
        };
        if snapshot.is_none() || segment.base == offset {
            return Ok(snapshot);
        }
        let segments = std::slice::from_ref(segment);
        load_producers(dir, folder, segments, offset, self.shared.has_gaps()).map(Some)
    }
}
