//! The path of the records that a link has fetched, to the replica loop (LK-6).

use std::time::Duration;

use quorate_auth::Tenant;
use quorate_macros::boxed;
use quorate_record::MirrorRange;
use quorate_replication::ProduceError;
use quorate_types::{LeaderEpoch, TopicPartition};
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::broker::Broker;
use crate::calls::AccountedBy;
use crate::replicas::mailbox::{CopyCall, Mail};

/// The maximum time to wait for memory, and then for the replica loop.
const MAX_WAIT: Duration = Duration::from_secs(10);

impl Broker {
    /// Appends a range to a mirror that this node leads in `leader_epoch`. Returns once [`Self::read_view`] shows the new log
    /// end, without waiting for the followers.
    ///
    /// # Errors
    /// [`ProduceError`]. After [`ProduceError::TimedOut`], the range may still be appended.
    #[boxed]
    pub async fn append_copy(
        &self,
        partition: TopicPartition,
        leader_epoch: LeaderEpoch,
        range: MirrorRange,
    ) -> Result<(), ProduceError> {
        let size = range.size();
        self.wait_for_disk(size).await;
        let permit = self
            .reserve_produce_memory(&Tenant::default(), size, MAX_WAIT, AccountedBy::Connection)
            .await?;

        let (reply_tx, reply_rx) = oneshot::channel();
        let mail = Mail::Copy(Box::new(CopyCall {
            partition,
            leader_epoch,
            range,
            reply_tx,
            permit,
        }));
        let append = async {
            self.inner.mailboxes.of(&partition).send(mail).await;
            reply_rx.await.unwrap_or(Err(ProduceError::LeadershipLost))
        };
        let result = timeout(MAX_WAIT, append).await;
        result.unwrap_or(Err(ProduceError::TimedOut)).map(drop)
    }
}
