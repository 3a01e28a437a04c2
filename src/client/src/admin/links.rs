//! Administrative calls about links, which copy the topics of another cluster with the same offsets.
//!
//! All calls except [`Client::describe_links`] need a super user. They fail with [`ClientError::Refused`] and the reason, or
//! with [`ClientError::Connection`], after which a change may or may not have been made.

use std::time::Duration;

use quorate_macros::boxed;
use quorate_net::MESSAGE_BYTES;
use quorate_proto::v1;
use quorate_proto::v1::links_client::LinksClient;

use crate::admin::{Detail, Resend};
use crate::client::Client;
use crate::credentials::Channel;
use crate::error::ClientError;

/// How long a node may read the source for one call.
const SOURCE_TIME: Duration = Duration::from_secs(120);
/// How long a node may wait for the other nodes before it describes links.
const DESCRIBE_TIME: Duration = Duration::from_secs(2);
/// How long a node waits for a round if the request has no timeout.
const DEFAULT_ROUND_TIME: Duration = Duration::from_secs(60);
/// How long a node may continue after a request's timeout, to finish a round and to wait for handovers.
const FINISH_TIME: Duration = Duration::from_secs(30);

fn links(channel: Channel) -> LinksClient<Channel> {
    LinksClient::new(channel).max_decoding_message_size(MESSAGE_BYTES)
}

fn link_name(name: &str) -> v1::LinkName {
    let name = name.to_owned();
    v1::LinkName { name }
}

fn link_request(name: &str, settings: &v1::LinkSettings) -> v1::LinkRequest {
    v1::LinkRequest {
        name: name.to_owned(),
        settings: Some(settings.clone()),
    }
}

fn round_time(timeout_ms: u32) -> Duration {
    match timeout_ms {
        0 => DEFAULT_ROUND_TIME + FINISH_TIME,
        _ => Duration::from_millis(timeout_ms.into()) + FINISH_TIME,
    }
}

impl Client {
    /// Reads a source, and lists what a link with these settings would not carry over. The link need not exist: its name
    /// only selects the nodes' credentials.
    ///
    /// # Errors
    /// [`ClientError::Refused`] if the node cannot reach the source or log in.
    #[boxed]
    pub async fn check_source(
        &self,
        link: &str,
        settings: &v1::LinkSettings,
    ) -> Result<v1::CheckSourceResponse, ClientError> {
        self.call_slow(Resend::UnlessRefused, SOURCE_TIME, |channel| async move {
            let request = link_request(link, settings);
            links(channel).check_source(request).await
        })
        .await
    }

    /// Creates a link.
    ///
    /// # Errors
    /// [`ClientError::Refused`] if the link exists, or if an active node cannot log in to the source.
    #[boxed]
    pub async fn create_link(
        &self,
        link: &str,
        settings: &v1::LinkSettings,
    ) -> Result<(), ClientError> {
        let response = self.call_slow(Resend::Forbidden, SOURCE_TIME, |channel| async move {
            links(channel).create(link_request(link, settings)).await
        });
        response.await.map(drop)
    }

    /// Replaces all settings of a link.
    ///
    /// # Errors
    /// [`ClientError::Refused`] if the source's addresses or ID change, and an active node cannot log in with the new ones.
    #[boxed]
    pub async fn alter_link(
        &self,
        link: &str,
        settings: &v1::LinkSettings,
    ) -> Result<(), ClientError> {
        let response = self.call_slow(Resend::UnlessRefused, SOURCE_TIME, |channel| async move {
            links(channel).alter(link_request(link, settings)).await
        });
        response.await.map(drop)
    }

    /// Deletes a link. Its promoted topics remain.
    ///
    /// # Errors
    /// [`ClientError::Refused`] while the link has other topics.
    #[boxed]
    pub async fn delete_link(&self, link: &str) -> Result<(), ClientError> {
        let response = self.call(Resend::Forbidden, |channel| async move {
            links(channel).delete(link_name(link)).await
        });
        response.await.map(drop)
    }

    /// Describes one link, or all links for `None`. [`Detail::Full`] adds the partitions.
    ///
    /// # Errors
    /// [`ClientError::Refused`] if there is no such link, or without permission to describe the cluster.
    #[boxed]
    pub async fn describe_links(
        &self,
        link: Option<&str>,
        detail: Detail,
    ) -> Result<v1::DescribeLinksResponse, ClientError> {
        self.call_slow(Resend::Allowed, DESCRIBE_TIME, |channel| async move {
            let request = v1::DescribeLinksRequest {
                name: link.unwrap_or_default().to_owned(),
                partitions: detail == Detail::Full,
            };
            links(channel).describe(request).await
        })
        .await
    }

    /// Waits until the mirrors have the records and offsets that the source has now.
    ///
    /// # Errors
    /// [`ClientError::Refused`] with the obstacle, if the request's timeout has passed.
    #[boxed]
    pub async fn sync_link(
        &self,
        request: &v1::SyncLinkRequest,
    ) -> Result<v1::SyncLinkResponse, ClientError> {
        let duration = round_time(request.timeout_ms);
        self.call_slow(Resend::UnlessRefused, duration, |channel| async move {
            links(channel).sync(request.clone()).await
        })
        .await
    }

    /// Continues to copy the failed partitions of some mirrors, and returns the names of those mirrors.
    ///
    /// # Errors
    /// [`ClientError::Refused`] if one of the topics is not being copied by the link.
    #[boxed]
    pub async fn retry_link(
        &self,
        request: &v1::RetryLinkRequest,
    ) -> Result<Vec<String>, ClientError> {
        let response = self.call(Resend::Forbidden, |channel| async move {
            links(channel).retry(request.clone()).await
        });
        Ok(response.await?.topics)
    }

    /// Makes mirrors ordinary topics, and waits until they accept writes. It is safe to repeat.
    ///
    /// # Errors
    /// [`ClientError::Refused`] with the obstacle, if a planned promotion is not possible within the request's timeout.
    #[boxed]
    pub async fn promote_link(
        &self,
        request: &v1::PromoteLinkRequest,
    ) -> Result<v1::PromoteLinkResponse, ClientError> {
        let duration = round_time(request.timeout_ms);
        self.call_slow(Resend::UnlessRefused, duration, |channel| async move {
            links(channel).promote(request.clone()).await
        })
        .await
    }

    /// Compares the ACLs of a link's source with those of this cluster. It changes nothing.
    ///
    /// # Errors
    /// [`ClientError::Refused`] if the node cannot read the source's ACLs.
    #[boxed]
    pub async fn list_source_acls(
        &self,
        link: &str,
    ) -> Result<v1::ListSourceAclsResponse, ClientError> {
        self.call_slow(Resend::UnlessRefused, SOURCE_TIME, |channel| async move {
            links(channel).list_source_acls(link_name(link)).await
        })
        .await
    }

    /// Closes topics for writes, so that they can become mirrors of a link. Topics that the link already has are skipped.
    ///
    /// # Errors
    /// [`ClientError::Refused`] if a topic has another ID, or belongs to another link.
    #[boxed]
    pub async fn close_topics(&self, request: &v1::CloseTopicsRequest) -> Result<(), ClientError> {
        let response = self.call(Resend::Forbidden, |channel| async move {
            links(channel).close_topics(request.clone()).await
        });
        response.await.map(drop)
    }

    /// Checks that the source still has the records that a link's promoted topics have copied. Returns the
    /// partitions in which it may have others.
    ///
    /// # Errors
    /// [`ClientError::Refused`] if the source cannot be asked about every partition.
    #[boxed]
    pub async fn check_handovers(&self, link: &str) -> Result<Vec<v1::Divergence>, ClientError> {
        let response = self.call_slow(Resend::UnlessRefused, SOURCE_TIME, |channel| async move {
            links(channel).check_handovers(link_name(link)).await
        });
        Ok(response.await?.divergences)
    }

    /// Makes closed topics mirrors, and hands idle groups to their link. Topics that it already copies are skipped.
    ///
    /// # Errors
    /// [`ClientError::Refused`] unless each partition has the same handover end in both clusters.
    #[boxed]
    pub async fn resume_topics(
        &self,
        request: &v1::ResumeTopicsRequest,
    ) -> Result<(), ClientError> {
        let response = self.call(Resend::Forbidden, |channel| async move {
            links(channel).resume_topics(request.clone()).await
        });
        response.await.map(drop)
    }
}
