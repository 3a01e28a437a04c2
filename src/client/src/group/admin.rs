//! Administrative calls about groups. Offsets can only be changed while a group has no members.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_macros::boxed;
use quorate_net::MESSAGE_BYTES;
use quorate_proto::v1;
use quorate_proto::v1::groups_client::GroupsClient;
use quorate_types::ErrorCode;

use super::commit::{COMMIT_OFFSETS, OffsetToCommit, commit_until_decided};
use super::coordinator::Coordinator;
use super::start;
use crate::admin::Resend;
use crate::client::{Client, RetryBudget};
use crate::error::ClientError;

/// How long to wait for one node's response. The node may have to query partition leaders first.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(12);

impl Client {
    fn coordinator(&self) -> (Coordinator, RetryBudget) {
        let budget = RetryBudget::new(self.options().call_timeout);
        (Coordinator::new(self.clone()), budget)
    }

    /// Lists all groups, sorted by name.
    ///
    /// # Errors
    /// [`ClientError::Unreachable`] or [`ClientError::Connection`] if no node answers.
    #[boxed]
    pub async fn list_groups(&self) -> Result<Vec<v1::GroupSummary>, ClientError> {
        let mut groups: Vec<v1::GroupSummary> = Vec::new();
        loop {
            let request = v1::ListGroupsRequest {
                after: groups.last().map(|group| group.group.clone()),
            };
            let page = self
                .call(Resend::Allowed, |channel| {
                    let message = request.clone();
                    async move {
                        let mut client =
                            GroupsClient::new(channel).max_decoding_message_size(MESSAGE_BYTES);
                        client.list(message).await
                    }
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

    /// Describes a group: its members with their protocols and partitions, and the committed offsets with their lag.
    ///
    /// # Errors
    /// [`ClientError::Refused`] if there is no such group, [`ClientError::Unreachable`] if no node
    /// can be reached.
    #[boxed]
    pub async fn describe_group(
        &self,
        group: &str,
    ) -> Result<v1::DescribeGroupResponse, ClientError> {
        let (coordinator, mut budget) = self.coordinator();
        let mut request = v1::DescribeGroupRequest {
            group: group.to_owned(),
            ..v1::DescribeGroupRequest::default()
        };
        let call =
            |mut groups: GroupsClient<_>, request| async move { groups.describe(request).await };

        let mut description = coordinator
            .call_until_decided(&request, ATTEMPT_TIMEOUT, &mut budget, call)
            .await?;

        while description.has_more {
            request.after_member = description
                .members
                .last()
                .map(|last| last.member_id.clone());
            request.after_partition = description.offsets.last().map(|last| v1::PartitionKey {
                topic_id: last.topic_id.clone(),
                partition: last.partition,
            });
            let page = coordinator
                .call_until_decided(&request, ATTEMPT_TIMEOUT, &mut budget, call)
                .await?;

            // An empty page would repeat forever.
            description.has_more =
                page.has_more && !(page.members.is_empty() && page.offsets.is_empty());
            description.members.extend(page.members);
            description.offsets.extend(page.offsets);
        }
        Ok(description)
    }

    /// Deletes a group and its offsets. It must not have members.
    ///
    /// # Errors
    /// [`ClientError::Refused`] with the reason.
    #[boxed]
    pub async fn delete_group(&self, group: &str) -> Result<(), ClientError> {
        let (coordinator, mut budget) = self.coordinator();
        let request = v1::DeleteGroupRequest {
            group: group.to_owned(),
        };
        let call =
            |mut groups: GroupsClient<_>, request| async move { groups.delete(request).await };

        match coordinator
            .call_once(&request, Duration::ZERO, ATTEMPT_TIMEOUT, call)
            .await
        {
            Ok(_) => Ok(()),
            Err(error) if !error.is_retriable() => Err(error),
            // The first attempt may have deleted the group even though its response was lost.
            Err(_) => match coordinator
                .call_until_decided(&request, ATTEMPT_TIMEOUT, &mut budget, call)
                .await
            {
                Err(error) if error.code() == Some(ErrorCode::GroupIdNotFound) => Ok(()),
                result => result.map(|_| ()),
            },
        }
    }

    /// Returns a group's committed offsets, with every commit that was acknowledged before the
    /// call.
    ///
    /// # Errors
    /// [`ClientError::Refused`] with the reason.
    #[boxed]
    pub async fn committed_offsets(
        &self,
        group: &str,
    ) -> Result<Vec<v1::CommittedOffset>, ClientError> {
        let (coordinator, mut budget) = self.coordinator();
        let result = start::committed_offsets(&coordinator, group, Vec::new(), &mut budget).await;
        result.map(|(offsets, _)| offsets)
    }

    /// Changes a group's committed offsets. The group must not have members; it is created if it
    /// does not exist.
    ///
    /// # Errors
    /// [`ClientError::Refused`] with the reason. If only some partitions were refused, the others
    /// are changed.
    #[boxed]
    pub async fn alter_offsets(
        &self,
        group: &str,
        offsets: &[OffsetToCommit],
    ) -> Result<(), ClientError> {
        let (coordinator, _) = self.coordinator();
        let mut ids = BTreeMap::new();
        for offset in offsets {
            if !ids.contains_key(&offset.topic) {
                let id = self.topic(&offset.topic).await?.id;
                ids.insert(offset.topic.clone(), id);
            }
        }

        let time_limit = self.options().call_timeout;
        for chunk in offsets.chunks(COMMIT_OFFSETS) {
            let commits = chunk
                .iter()
                .map(|offset| offset.to_proto(ids.get(&offset.topic).copied()));
            let mut request = v1::CommitOffsetsRequest {
                group: group.to_owned(),
                offsets: commits.collect(),
                ..v1::CommitOffsetsRequest::default()
            };
            commit_until_decided(&coordinator, &mut request, time_limit, |_| Ok(())).await?;
        }
        Ok(())
    }
}
