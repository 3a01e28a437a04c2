//! Calls that create a queue and retry its dead letters.

use std::time::Duration;

use quorate_macros::boxed;
use quorate_proto::v1;
use quorate_proto::v1::groups_client::GroupsClient;

use crate::admin::Resend;
use crate::client::Client;
use crate::error::ClientError;
use crate::worker::types::QueueStart;

/// How long a node works on the dead letters of one call.
const RETRY_DURATION: Duration = Duration::from_secs(10);

impl Client {
    /// Creates a queue without a worker, or adds topics to one. `start` applies to the partitions in which it has no
    /// position yet, and overrides the group setting `share.auto.offset.reset`.
    ///
    /// # Errors
    /// [`ClientError::Refused`] with the reason.
    #[boxed]
    pub async fn create_queue(
        &self,
        group: &str,
        topics: Vec<String>,
        start: Option<QueueStart>,
    ) -> Result<(), ClientError> {
        let request = v1::CreateQueueRequest {
            group: group.to_owned(),
            topics,
            start: start.map(QueueStart::to_proto),
        };
        let call = self.call(Resend::Allowed, |channel| {
            let message = request.clone();
            async move { GroupsClient::new(channel).create_queue(message).await }
        });
        call.await.map(drop)
    }

    /// Has a queue deliver the records of its dead letters again. No letter is retried twice.
    ///
    /// # Errors
    /// [`ClientError::Refused`] with the reason. After any error, some letters may have been retried.
    #[boxed]
    pub async fn retry_dead_letters(
        &self,
        group: &str,
    ) -> Result<v1::RetryDeadLettersResponse, ClientError> {
        let request = v1::RetryDeadLettersRequest {
            group: group.to_owned(),
        };
        // A second attempt would not count the letters of the first.
        self.call_slow(Resend::Forbidden, RETRY_DURATION, |channel| {
            let message = request.clone();
            async move { GroupsClient::new(channel).retry_dead_letters(message).await }
        })
        .await
    }
}
