//! Deletes records on request (KIP-107), and gives up those that the object store has lost (TS-32).

use std::ops::Range;
use std::time::Duration;

use quorate_log::LogStart;
use quorate_macros::boxed;
use quorate_metadata::{AlterRemoteLog, RemoteChange};
use quorate_replication::{Event, ProposalResult, ReadView, StoreError};
use quorate_types::{LeaderEpoch, Offset, TopicPartition};
use tokio::time::timeout;

use super::Broker;
use crate::calls::FetchError;
use crate::replicas::hosted::Watch;
use crate::replicas::mailbox::Mail;

impl Broker {
    /// Deletes the records of a partition below `before`, or all committed records. Returns the new log start once every
    /// replica that could become leader has deleted them, so that they cannot reappear after a failover (R15).
    ///
    /// # Errors
    /// [`FetchError::OutOfRange`] for an offset above the high watermark, [`FetchError::NotDeletedYet`] if the replicas do
    /// not confirm within `max_wait`, and the errors of an offset lookup.
    #[boxed]
    pub async fn delete_records(
        &self,
        partition: TopicPartition,
        before: Option<Offset>,
        max_wait: Duration,
    ) -> Result<Offset, FetchError> {
        let hosted = self.hosted_replica(&partition)?;
        let state = hosted.state();
        let (epoch, _) = state.check_leading(None)?;

        // A new leader may not know the latest offset yet, but everything below its high watermark is committed (R10).
        let committed_end = match before {
            Some(offset) if offset <= state.high_watermark => state.high_watermark,
            _ => state.latest()?,
        };
        let offset = before.unwrap_or(committed_end);
        if offset > committed_end {
            return Err(FetchError::OutOfRange {
                offset,
                log_start: state.log_start,
                log_end: committed_end,
            });
        }

        let watch = Watch::new(hosted);
        let deletion = async {
            // The start of a remote log rises first. Only then may the replicas delete records that are not uploaded (TS-22).
            if state.remote_end.is_some() {
                self.delete_remote_records(partition, epoch, offset).await?;
                wait_until(&watch, epoch, |state| state.log_start >= offset).await?;
            }

            if offset > watch.hosted.state().local_start {
                let reader = watch.hosted.reader.clone();
                let batch = self
                    .search_log(move || reader.base_of_batch_at(offset))
                    .await?;
                let start = LogStart { offset, batch };
                let mail = Mail::event(partition, Event::DeleteBefore { epoch, start });
                self.inner.mailboxes.of(&partition).send(mail).await;
            }

            // `settled_start` is the log start that every replica that could become leader has reached.
            wait_until(&watch, epoch, |state| state.settled_start >= offset).await
        };
        timeout(max_wait, deletion)
            .await
            .unwrap_or(Err(FetchError::NotDeletedYet))
    }

    async fn delete_remote_records(
        &self,
        partition: TopicPartition,
        leader_epoch: LeaderEpoch,
        start: Offset,
    ) -> Result<(), FetchError> {
        let run = match self.inner.quorum.image().remote_log(&partition) {
            Some(remote) if remote.start >= start => return Ok(()),
            Some(remote) => remote.current_run().id,
            None => return Err(FetchError::NotDeletedYet),
        };

        self.change_remote_log(AlterRemoteLog {
            partition,
            leader_epoch,
            run,
            change: RemoteChange::DeleteRecords { start },
        })
        .await
    }

    /// Makes readers skip the missing or damaged objects at `offset`, and returns the offsets that are given up. All other
    /// records stay. Repeating the call returns the same offsets.
    ///
    /// # Errors
    /// [`FetchError::NotSkipped`] if the records can be read or are not in the object store, [`FetchError::Storage`] if the
    /// store fails, [`FetchError::NotDeletedYet`] after `max_wait`, and [`FetchError::NotLeader`].
    #[boxed]
    pub async fn skip_unreadable_records(
        &self,
        partition: TopicPartition,
        offset: Offset,
        max_wait: Duration,
    ) -> Result<Range<Offset>, FetchError> {
        let hosted = self.hosted_replica(&partition)?;
        let state = hosted.state();
        let (leader_epoch, _) = state.check_leading(None)?;
        let source = self.remote_source(partition, &hosted);
        let Some(source) =
            source.filter(|source| (state.log_start..source.log.end()).contains(&offset))
        else {
            let why = format!("offset {offset} is not in the object store");
            return Err(FetchError::NotSkipped(why));
        };

        if offset >= state.local_start {
            let why = format!("offset {offset} can still be read from the leader's disk");
            return Err(FetchError::NotSkipped(why));
        }

        let skip = async {
            let reader = self.inner.remote_cache.reader(&source);
            let storage_error = |error: StoreError| FetchError::Storage(error.to_string());
            let Some(gap) = reader.gap_at(offset).await.map_err(storage_error)? else {
                let why = format!("the object with offset {offset} is intact");
                return Err(FetchError::NotSkipped(why));
            };
            let offsets = gap.offsets().start.max(state.log_start)..gap.offsets().end;
            if source.log.skipped.contains(&gap) {
                return Ok(offsets);
            }
            if !source.log.can_skip_more() {
                let why = "the partition has too many gaps; delete the records before the oldest ones first";
                return Err(FetchError::NotSkipped(why.to_owned()));
            }

            // Every object is missing from the wrong bucket, or from a directory that is not mounted.
            reader.store.check_marker().await.map_err(storage_error)?;
            let change = AlterRemoteLog {
                partition,
                leader_epoch,
                run: source.log.current_run().id,
                change: RemoteChange::Skip(gap),
            };
            self.change_remote_log(change).await.map(|()| offsets)
        };
        timeout(max_wait, skip)
            .await
            .unwrap_or(Err(FetchError::NotDeletedYet))
    }

    async fn change_remote_log(&self, change: AlterRemoteLog) -> Result<(), FetchError> {
        match self.inner.remote_changes.propose(change).await {
            ProposalResult::Applied => Ok(()),
            ProposalResult::Refused(_) => Err(FetchError::NotLeader),
            ProposalResult::Unknown => Err(FetchError::NotDeletedYet),
        }
    }
}

/// Waits until the state of the leader in `epoch` meets a condition, and returns its log start.
async fn wait_until(
    watch: &Watch,
    epoch: LeaderEpoch,
    condition: impl Fn(&ReadView) -> bool,
) -> Result<Offset, FetchError> {
    loop {
        watch.changes.take();
        let state = watch.hosted.state();
        if state
            .leading
            .is_none_or(|(current_epoch, _)| current_epoch != epoch)
        {
            return Err(FetchError::NotLeader);
        }
        if condition(&state) {
            return Ok(state.log_start);
        }
        watch.changes.wait().await;
    }
}
