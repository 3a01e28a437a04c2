//! Resolves the target of an offset reset to an offset in a partition, for the command line and the console alike.

use std::ops::Range;

use quorate_types::{Offset, Timestamp};

/// A position in a log, which is resolved separately for each partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OffsetTarget {
    /// The log start offset.
    Earliest,
    /// The end of the log.
    Latest,
    /// The first record at or after this time, or the end if there is none.
    Time(Timestamp),
    /// This offset.
    Offset(Offset),
    /// This many records after the committed offset.
    Shift(i64),
}

/// The result of [`OffsetTarget::resolve`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ResolvedTarget {
    /// The offset that the target names. It may lie outside the log, and even be negative.
    pub requested: i128,
    /// The nearest offset from the start to the end of the log.
    pub offset: Offset,
}

impl OffsetTarget {
    /// Resolves the target in a partition with the offsets `log`. Returns `None` for a shift without a committed offset.
    ///
    /// # Errors
    /// Those of `offset_at`, which finds the first record at or after a time.
    pub async fn resolve<E, F: Future<Output = Result<Option<Offset>, E>>>(
        self,
        log: Range<Offset>,
        committed: Option<Offset>,
        offset_at: impl FnOnce(Timestamp) -> F,
    ) -> Result<Option<ResolvedTarget>, E> {
        let (base, shift) = match (self, committed) {
            (Self::Earliest, _) => (log.start, 0),
            (Self::Latest, _) => (log.end, 0),
            (Self::Time(time), _) => (offset_at(time).await?.unwrap_or(log.end), 0),
            (Self::Offset(offset), _) => (offset, 0),
            (Self::Shift(shift), Some(committed)) => (committed, shift),
            (Self::Shift(_), None) => return Ok(None),
        };

        let offset = Offset::new(base.get().saturating_add_signed(shift));
        Ok(Some(ResolvedTarget {
            requested: i128::from(base.get()) + i128::from(shift),
            offset: offset.clamp(log.start, log.end.max(log.start)),
        }))
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use super::*;

    /// The requested and the resulting offset in a log from 10 to 20 that has no record at any time.
    fn resolve(target: OffsetTarget, committed: Option<u64>) -> Option<(i128, u64)> {
        let log = Offset::new(10)..Offset::new(20);
        let no_record = |_| std::future::ready(Ok::<_, ()>(None));
        let future = pin!(target.resolve(log, committed.map(Offset::new), no_record));
        let Poll::Ready(Ok(resolved)) = future.poll(&mut Context::from_waker(Waker::noop())) else {
            panic!("the lookup is ready and succeeds");
        };
        resolved.map(|resolved| (resolved.requested, resolved.offset.get()))
    }

    #[test]
    fn an_offset_outside_of_the_log_is_moved_to_its_nearer_end() {
        for (shift, nearest) in [(-20, 10), (-6, 10), (0, 15), (5, 20), (i64::MAX, 20)] {
            let resolved = resolve(OffsetTarget::Shift(shift), Some(15));
            assert_eq!(resolved, Some((15 + i128::from(shift), nearest)));
        }
    }

    #[test]
    fn only_a_shift_needs_a_committed_offset() {
        assert_eq!(resolve(OffsetTarget::Shift(1), None), None);
        assert_eq!(resolve(OffsetTarget::Earliest, None), Some((10, 10)));
        let time = OffsetTarget::Time(Timestamp::from_millis(1));
        assert_eq!(resolve(time, None), Some((20, 20)));
    }
}
