//! Calls about users, rights, quotas and the mode of security.

use quorate_macros::boxed;
use quorate_net::MESSAGE_BYTES;
use quorate_proto::v1;
use quorate_proto::v1::security_change::Change;
use quorate_proto::v1::security_client::SecurityClient;

use crate::client::Client;
use crate::error::ClientError;

impl Client {
    /// The cluster's users, ACLs, quotas and mode. With `nodes`, also each node's certificate and callers.
    ///
    /// # Errors
    /// [`ClientError::Refused`] without the right to describe the cluster.
    #[boxed]
    pub async fn describe_security(
        &self,
        nodes: bool,
    ) -> Result<v1::DescribeSecurityResponse, ClientError> {
        self.call(true, |channel| async move {
            let mut client = SecurityClient::new(channel).max_decoding_message_size(MESSAGE_BYTES);
            client.describe(v1::DescribeSecurityRequest { nodes }).await
        })
        .await
    }

    /// Makes 1 to 1,000 changes of security. They work on every node when this returns. With `force`, security is switched
    /// on even if that shuts clients out.
    ///
    /// # Errors
    /// [`ClientError::Refused`] with the reason. After [`ClientError::Connection`] the changes may have been made.
    pub async fn alter_security(
        &self,
        changes: impl IntoIterator<Item = Change>,
        force: bool,
    ) -> Result<(), ClientError> {
        let each = changes.into_iter().map(|change| v1::SecurityChange {
            change: Some(change),
        });
        let request = v1::AlterSecurityRequest {
            changes: each.collect(),
            force,
        };
        let altered = self.call(false, |channel| {
            let message = request.clone();
            async move { SecurityClient::new(channel).alter(message).await }
        });
        altered.await.map(drop)
    }
}
