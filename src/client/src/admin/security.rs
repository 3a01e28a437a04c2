//! Administrative calls about users, ACLs, quotas and the security mode.

use quorate_macros::boxed;
use quorate_net::MESSAGE_BYTES;
use quorate_proto::v1;
use quorate_proto::v1::security_change::Change;
use quorate_proto::v1::security_client::SecurityClient;

use crate::admin::{Detail, Resend};
use crate::client::Client;
use crate::error::ClientError;

/// Whether the cluster refuses a security change that would lock out clients or nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LockoutCheck {
    /// It refuses the change.
    Enforce,
    /// It applies the change anyway.
    Skip,
}

impl Client {
    /// Describes the cluster's users, ACLs, quotas and security mode. [`Detail::Full`] adds each node's certificate and callers.
    ///
    /// # Errors
    /// [`ClientError::Refused`] without permission to describe the cluster.
    #[boxed]
    pub async fn describe_security(
        &self,
        detail: Detail,
    ) -> Result<v1::DescribeSecurityResponse, ClientError> {
        let nodes = detail == Detail::Full;
        self.call(Resend::Allowed, |channel| async move {
            let mut client = SecurityClient::new(channel).max_decoding_message_size(MESSAGE_BYTES);
            client.describe(v1::DescribeSecurityRequest { nodes }).await
        })
        .await
    }

    /// Applies 1 to 1,000 security changes. Other nodes may apply them shortly after this returns.
    ///
    /// # Errors
    /// [`ClientError::Refused`] with the reason. After [`ClientError::Connection`] the changes may have been made.
    pub async fn alter_security(
        &self,
        changes: impl IntoIterator<Item = Change>,
        check: LockoutCheck,
    ) -> Result<(), ClientError> {
        let force = check == LockoutCheck::Skip;
        let changes = changes.into_iter().map(|change| v1::SecurityChange {
            change: Some(change),
        });
        let request = v1::AlterSecurityRequest {
            changes: changes.collect(),
            force,
        };

        let response = self.call(Resend::Forbidden, |channel| {
            let message = request.clone();
            async move { SecurityClient::new(channel).alter(message).await }
        });
        response.await.map(drop)
    }
}
