//! Finds the extent of a gap in a remote log, so that an operator can give up its records and keep all others (TS-32).

use std::ops::Range;

use futures::future::join_all;
use quorate_metadata::{RemoteTotals, SkippedObjects};
use quorate_types::Offset;

use crate::remote::object::ObjectHead;
use crate::remote::reader::{MAX_CONCURRENT_HEADS, RemoteReader};
use crate::remote::store::{ObjectStore, StoreError};

impl<S: ObjectStore> RemoteReader<'_, S> {
    /// Finds the unreadable objects at an offset from the log's start up to its end. That is the object with this offset if
    /// any part of it is damaged, together with its neighbors if their heads are unreadable too. Returns `None` if the whole
    /// object can be read. The number of requests grows with the gap, so the caller has to set a timeout.
    ///
    /// # Errors
    /// [`StoreError`] if the store fails, or if it has too many gaps to find this one.
    pub async fn gap_at(&self, offset: Offset) -> Result<Option<SkippedObjects>, StoreError> {
        // A search gives up in a large gap, so each gap that is in its way counts as skipped for the next attempt.
        let mut log = self.log.clone();
        loop {
            let reader = RemoteReader { log: &log, ..*self };
            let error = match reader.find(offset).await {
                Ok(head) => return self.gap_in(head).await,
                Err(error) => error,
            };
            let Some(number) = error.object_number() else {
                return Err(error);
            };
            if reader.read_head(number).await?.is_some() {
                return Err(error);
            }

            let gap = reader.gap_around(number..number + 1).await?;
            if gap.offsets().contains(&offset) {
                return Ok(Some(gap));
            }
            if !log.can_skip_more() {
                return Err(error);
            }
            log.skipped.push(gap);
        }
    }

    /// The gap that an object with a readable head makes, if its index or one of its blocks is unreadable.
    async fn gap_in(&self, head: ObjectHead) -> Result<Option<SkippedObjects>, StoreError> {
        let plan = head.plan;
        if let Some(skipped) = self.log.skipped_at(plan.number) {
            return Ok(Some(skipped.clone()));
        }

        let read_all = async {
            let index = self.index(plan.number).await?;
            for block in &index.blocks {
                self.block(index.clone(), block.offsets.start).await?;
            }
            Ok::<(), StoreError>(())
        };
        match read_all.await {
            Ok(()) => Ok(None),
            Err(error) if !error.is_loss() => Err(error),
            Err(_) => Ok(Some(SkippedObjects {
                numbers: plan.number..plan.number + 1,
                before: plan.before,
                after: plan.after,
            })),
        }
    }

    /// The gap between the nearest objects with readable heads on both sides of these unreadable ones.
    ///
    /// # Errors
    /// [`StoreError`] if a request fails.
    pub async fn gap_around(&self, numbers: Range<u64>) -> Result<SkippedObjects, StoreError> {
        let log = self.log;
        let earlier = self.nearest_head((log.first..numbers.start).rev()).await?;
        let later = self.nearest_head(numbers.end..log.next).await?;

        let (end, after) = later.map_or((log.next, log.stored), |head| {
            (head.plan.number, head.plan.before)
        });
        if let Some(head) = earlier {
            return Ok(SkippedObjects {
                numbers: head.plan.number + 1..end,
                before: head.plan.after,
                after,
            });
        }

        // The first objects may lie below the log start, and each needs an offset of its own.
        let latest_start = after.end.get().saturating_sub(end - log.first);
        let before = RemoteTotals {
            end: log.start.min(Offset::new(latest_start)),
            bytes: log.dropped_bytes,
            ..RemoteTotals::EMPTY
        };
        Ok(SkippedObjects {
            numbers: log.first..end,
            before,
            after,
        })
    }

    /// The first readable head among these objects.
    async fn nearest_head(
        &self,
        mut numbers: impl Iterator<Item = u64>,
    ) -> Result<Option<ObjectHead>, StoreError> {
        let mut count = 1;
        loop {
            let mut reads = Vec::new();
            for number in numbers.by_ref().take(count) {
                reads.push(self.read_head(number));
            }
            if reads.is_empty() {
                return Ok(None);
            }

            for result in join_all(reads).await {
                if let Some(head) = result? {
                    return Ok(Some(head));
                }
            }
            count = MAX_CONCURRENT_HEADS.min(2 * count);
        }
    }

    /// An object's head, or `None` if the object is missing, damaged or foreign.
    pub(crate) async fn read_head(&self, number: u64) -> Result<Option<ObjectHead>, StoreError> {
        match self.head(number).await {
            Ok(head) => Ok(Some(head)),
            Err(error) if !error.is_loss() => Err(error),
            Err(_) => Ok(None),
        }
    }
}
