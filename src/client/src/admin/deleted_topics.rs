//! Lists and restores the deleted topics whose records are still in the object store.

use quorate_macros::boxed;
use quorate_net::MESSAGE_BYTES;
use quorate_proto::v1;
use quorate_proto::v1::admin_client::AdminClient;

use crate::admin::{Resend, missing_topic};
use crate::client::Client;
use crate::error::ClientError;

impl Client {
    /// Lists the deleted topics that can be restored, oldest first.
    ///
    /// # Errors
    /// [`ClientError::Refused`] without the Describe permission on the cluster.
    #[boxed]
    pub async fn list_deleted_topics(&self) -> Result<Vec<v1::DeletedTopic>, ClientError> {
        let response = self
            .call(Resend::Allowed, |channel| async move {
                let mut client = AdminClient::new(channel).max_decoding_message_size(MESSAGE_BYTES);
                client
                    .list_deleted_topics(v1::ListDeletedTopicsRequest {})
                    .await
            })
            .await?;
        Ok(response.topics)
    }

    /// Creates a topic from the uploaded records of the topic `name` that was deleted last. The records keep their offsets.
    /// The topic gets `new_name`, or else its former name.
    ///
    /// # Errors
    /// [`ClientError::Refused`] with the reason. After [`ClientError::Connection`] the topic may or may not exist.
    #[boxed]
    pub async fn restore_topic(
        &self,
        name: &str,
        new_name: Option<&str>,
    ) -> Result<v1::TopicDescription, ClientError> {
        let request = v1::RestoreTopicRequest {
            name: name.to_owned(),
            new_name: new_name.unwrap_or_default().to_owned(),
        };

        let response = self
            .call(Resend::Forbidden, |channel| {
                let message = request.clone();
                async move {
                    let mut client =
                        AdminClient::new(channel).max_decoding_message_size(MESSAGE_BYTES);
                    client.restore_topic(message).await
                }
            })
            .await?;

        response.topic.ok_or_else(missing_topic)
    }
}
