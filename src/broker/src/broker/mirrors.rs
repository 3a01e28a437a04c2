//! The path of the records that a link has fetched, to the replica loop (LK-6).

use std::time::Duration;

use quorate_auth::Tenant;
use quorate_macros::boxed;
use quorate_record::MirrorRange;
use quorate_replication::ProduceError;
use quorate_types::{LeaderEpoch, TopicPartition};
use tokio::sync::oneshot;

use crate::broker::Broker;
use crate::calls::AccountedBy;
use crate::replicas::mailbox::{CopyCall, Mail};

/// The maximum time to wait for memory.
const MAX_WAIT: Duration = Duration::from_secs(10);

impl Broker {
    /// Appends a range to a mirror that this node leads in `leader_epoch`. Returns once [`Self::read_view`] shows the new log
    /// end, without waiting for the followers.
    ///
    /// This waits for the replica loop without a time limit, because the link must know whether the range was appended (LK-9).
    /// If the loop is stuck, the node is fenced and another one copies the partition.
    ///
    /// # Errors
    /// [`ProduceError`]. The range is then not appended later.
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
        self.inner.mailboxes.of(&partition).send(mail).await;
        let result = reply_rx.await;
        result
            .unwrap_or(Err(ProduceError::LeadershipLost))
            .map(drop)
    }
}
