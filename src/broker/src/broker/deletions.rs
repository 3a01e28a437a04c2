//! Deletes records on request (KIP-107).

use std::sync::Arc;
use std::time::Duration;

use quorate_log::LogStart;
use quorate_macros::boxed;
use quorate_types::{Offset, TopicPartition};
use tokio::time::timeout;

use super::Broker;
use crate::calls::FetchError;
use crate::fetch::changes::Changes;
use crate::replicas::hosted::HostedReplica;
use crate::replicas::mailbox::Mail;

/// Subscribes to the state changes of a partition, until this value is dropped.
struct Watch {
    hosted: Arc<HostedReplica>,
    changes: Arc<Changes>,
}

impl Watch {
    fn new(hosted: Arc<HostedReplica>) -> Self {
        let changes = Arc::new(Changes::default());
        hosted.watch(&changes);
        Self { hosted, changes }
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.hosted.unwatch(&self.changes);
    }
}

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

        let mut start = None;
        if offset > state.log_start {
            let reader = hosted.reader.clone();
            let batch = self
                .search_log(move || reader.base_of_batch_at(offset))
                .await?;
            start = Some(LogStart { offset, batch });
        }

        let watch = Watch::new(hosted);
        let deletion = async {
            if let Some(start) = start {
                let mail = Mail::DeleteBefore {
                    partition,
                    epoch,
                    start,
                };
                self.inner.mailbox.send(mail).await;
            }

            loop {
                watch.changes.take();
                let state = watch.hosted.state();
                if state
                    .leading
                    .is_none_or(|(current_epoch, _)| current_epoch != epoch)
                {
                    return Err(FetchError::NotLeader);
                }
                // `settled_start` is the log start that every replica that could become leader has reached.
                if state.settled_start >= offset {
                    return Ok(state.log_start);
                }
                watch.changes.wait().await;
            }
        };
        timeout(max_wait, deletion)
            .await
            .unwrap_or(Err(FetchError::NotDeletedYet))
    }
}
