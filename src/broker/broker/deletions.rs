//! Deletes records on request (KIP-107).

use std::sync::Arc;
use std::time::Duration;

use quorate_log::LogStart;
use quorate_macros::boxed;
use quorate_types::{Offset, TopicPartition};
use tokio::time::timeout;

use super::Broker;
use crate::calls::FetchError;
use crate::changes::Changes;
use crate::hosted::HostedReplica;
use crate::mailbox::Mail;

/// Watches a partition until it is dropped.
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
    /// Deletes the records of a partition before an offset, or all committed ones. Returns the log start once every
    /// replica that may lead has deleted them, so that no later leader shows them again (R15).
    ///
    /// # Errors
    /// [`FetchError::OutOfRange`] for an offset above the high watermark, [`FetchError::NotDeletedYet`] if the replicas do
    /// not answer within `patience`, and those of a lookup.
    #[boxed]
    pub async fn delete_records(
        &self,
        partition: TopicPartition,
        before: Option<Offset>,
        patience: Duration,
    ) -> Result<Offset, FetchError> {
        let hosted = self.hosted_replica(&partition)?;
        let state = hosted.state();
        let (epoch, _) = state.check_leading(None)?;
        // A new leader may not know the latest offset yet, but everything below its high watermark is committed (R10).
        let committed = match before {
            Some(offset) if offset <= state.high_watermark => state.high_watermark,
            _ => state.latest()?,
        };
        let offset = before.unwrap_or(committed);
        if offset > committed {
            return Err(FetchError::OutOfRange {
                offset,
                log_start: state.log_start,
                log_end: committed,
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
        let settled = async {
            if let Some(log_start) = start {
                let mail = Mail::DeleteBefore {
                    partition,
                    epoch,
                    start: log_start,
                };
                self.inner.mailbox.send(mail).await;
            }
            loop {
                watch.changes.take();
                let state = watch.hosted.state();
                if state.leading.is_none_or(|(now, _)| now != epoch) {
                    return Err(FetchError::NotLeader);
                }
                if state.settled_start >= offset {
                    return Ok(state.log_start);
                }
                watch.changes.wait().await;
            }
        };
        timeout(patience, settled)
            .await
            .unwrap_or(Err(FetchError::NotDeletedYet))
    }
}
