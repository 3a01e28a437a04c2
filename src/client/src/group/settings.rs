//! Calls that read and change the settings of groups. A group can have settings before it exists.

use std::collections::BTreeMap;

use quorate_macros::boxed;
use quorate_proto::v1;
use quorate_proto::v1::groups_client::GroupsClient;

use crate::admin::Resend;
use crate::client::Client;
use crate::error::ClientError;

impl Client {
    /// Returns all settings of a group, including those that have their default values. The group need not exist.
    ///
    /// # Errors
    /// [`ClientError::Refused`] with the reason.
    #[boxed]
    pub async fn group_settings(&self, group: &str) -> Result<v1::GroupSettings, ClientError> {
        let request = v1::DescribeGroupSettingsRequest {
            group: group.to_owned(),
        };
        self.call(Resend::Allowed, |channel| {
            let message = request.clone();
            async move { GroupsClient::new(channel).describe_settings(message).await }
        })
        .await
    }

    /// Changes a group's settings and returns the result; those in `unset` return to their defaults. The group need not
    /// exist, and may have members. Either all changes are applied or none.
    ///
    /// # Errors
    /// [`ClientError::Refused`] with the reason.
    #[boxed]
    pub async fn alter_group_settings(
        &self,
        group: &str,
        set: BTreeMap<String, String>,
        unset: Vec<String>,
    ) -> Result<v1::GroupSettings, ClientError> {
        let request = v1::AlterGroupSettingsRequest {
            group: group.to_owned(),
            set: set.into_iter().collect(),
            unset,
        };
        // Setting the same values twice does no harm.
        self.call(Resend::Allowed, |channel| {
            let message = request.clone();
            async move { GroupsClient::new(channel).alter_settings(message).await }
        })
        .await
    }

    /// Lists the groups that have settings, sorted by name, each with the settings that are set. It includes groups
    /// that do not exist.
    ///
    /// # Errors
    /// [`ClientError::Unreachable`] or [`ClientError::Connection`] if no node answers.
    #[boxed]
    pub async fn list_group_settings(&self) -> Result<Vec<v1::GroupSettings>, ClientError> {
        let mut groups: Vec<v1::GroupSettings> = Vec::new();
        loop {
            let request = v1::ListGroupSettingsRequest {
                after: groups.last().map(|group| group.group.clone()),
            };
            let page = self
                .call(Resend::Allowed, |channel| {
                    let message = request.clone();
                    async move { GroupsClient::new(channel).list_settings(message).await }
                })
                .await?;

            // A page that does not advance would repeat forever.
            let has_advanced =
                page.groups.first().map(|group| &group.group) > request.after.as_ref();
            groups.extend(page.groups);
            if !page.has_more || !has_advanced {
                return Ok(groups);
            }
        }
    }
}
