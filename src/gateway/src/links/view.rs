//! What the requests about links share, and the requests that only read.

use std::sync::Arc;
use std::time::Duration;

use quorate_auth::{Operation, Resource};
use quorate_link::{AclPlan, LinkDescription, SourceClient};
use quorate_macros::boxed;
use quorate_metadata::{Command, Link, LinkChange, MetadataImage, Mirror, MirrorVersion, Topic};
use quorate_types::{ErrorCode, LinkName, RequestError, TopicName};

use crate::admin::{ChangeMode, propose_or_validate};
use crate::caller::Links;
use crate::changes::authorize_super_user;
use crate::links::inspector::LinkInspector;
use crate::links::peers::read_source;

/// How long one request may read the source.
pub(super) const SOURCE_TIMEOUT: Duration = Duration::from_secs(110);

pub(super) fn find_link<'a>(
    image: &'a MetadataImage,
    name: &LinkName,
) -> Result<&'a Link, RequestError> {
    image.links().get(name).ok_or_else(|| {
        RequestError::invalid(format!("there is no link {name}; see `quorate link list`"))
    })
}

pub(super) fn find_topic<'a>(
    image: &'a MetadataImage,
    name: &TopicName,
) -> Result<&'a Topic, RequestError> {
    let topic = image.topic_ids().get(name).and_then(|id| image.topic(*id));
    topic.ok_or_else(|| RequestError::invalid(format!("there is no topic {name}")))
}

/// A topic of a link, as one image shows it.
#[derive(Clone, Copy)]
pub(super) struct LinkedTopic<'a> {
    pub(super) topic: &'a Topic,
    pub(super) mirror: &'a Mirror,
}

impl<'a> LinkedTopic<'a> {
    pub(super) fn find(
        image: &'a MetadataImage,
        link: &LinkName,
        name: &TopicName,
    ) -> Result<Self, RequestError> {
        let topic = find_topic(image, name)?;
        match image.links().mirror(topic.id) {
            Some(mirror) if mirror.link == *link => Ok(Self { topic, mirror }),
            _ => Err(RequestError::invalid(format!(
                "topic {name} does not belong to link {link}; see `quorate link describe {link}`"
            ))),
        }
    }

    /// Looks up these topics of a link, or all of them if `names` is empty. Each is returned once, in the order of the names.
    pub(super) fn select(
        image: &'a MetadataImage,
        link: &LinkName,
        names: &[TopicName],
    ) -> Result<Vec<Self>, RequestError> {
        find_link(image, link)?;

        let mut topics: Vec<Self> = if names.is_empty() {
            let mirrors = image.links().mirrors_of(link);
            mirrors
                .filter_map(|(id, mirror)| image.topic(id).map(|topic| Self { topic, mirror }))
                .collect()
        } else {
            let topics = names.iter().map(|name| Self::find(image, link, name));
            topics.collect::<Result<_, _>>()?
        };
        topics.sort_by_key(|linked| &linked.topic.name);
        topics.dedup_by_key(|linked| linked.topic.id);
        Ok(topics)
    }

    pub(super) fn version(&self) -> MirrorVersion {
        MirrorVersion {
            topic_id: self.topic.id,
            state_index: self.mirror.state_index,
        }
    }

    pub(super) fn name(&self) -> TopicName {
        self.topic.name.clone()
    }
}

impl<'a> Links<'a> {
    /// Checks that the caller is a super user, and returns the current image (LK-3).
    pub(super) async fn authorize(self) -> Result<Arc<MetadataImage>, RequestError> {
        authorize_super_user(self.caller, "manage links").await
    }

    /// Makes a change, or only checks that it would succeed. This node's image normally shows it when the call returns.
    #[boxed('a)]
    pub(super) async fn change(
        self,
        change: LinkChange,
        mode: ChangeMode,
    ) -> Result<(), RequestError> {
        let command = Command::AlterLinks(Box::new(change));
        propose_or_validate(
            self.caller,
            Operation::Alter,
            Resource::CLUSTER,
            command,
            mode,
        )
        .await?;

        if mode == ChangeMode::Apply {
            // The change has succeeded even if this node's image lags behind.
            let _lag = self.gateway.fresh_image().await;
        }
        Ok(())
    }

    pub(super) fn source_client(self, link: &Link) -> SourceClient {
        SourceClient::for_link(Arc::clone(&self.gateway.links().connector), link)
    }

    /// Describes one link, or all links for `None`.
    ///
    /// # Errors
    /// `CLUSTER_AUTHORIZATION_FAILED` without permission to describe the cluster; `INVALID_REQUEST` if there is no such link.
    #[boxed('a)]
    pub async fn describe(
        self,
        name: Option<&LinkName>,
    ) -> Result<Vec<LinkDescription>, RequestError> {
        self.caller
            .authorize(Operation::Describe, Resource::CLUSTER)
            .await?;

        let image = self.caller.fresh_metadata().await;
        let is_confirmed = image.is_some();
        let image = image.unwrap_or_else(|| self.gateway.image());
        match name.map(|name| find_link(&image, name)) {
            Some(Err(error)) if is_confirmed => Err(error),
            // A stale image cannot prove that a link does not exist (R18).
            Some(Err(_)) => Err(self.gateway.name_missing_nodes(RequestError::new(
                ErrorCode::RequestTimedOut,
                "this node does not know the link, and the metadata quorum did not respond",
            ))),
            _ => Ok(LinkInspector::new(self.gateway)
                .describe(&image, name)
                .await),
        }
    }

    /// Compares the ACLs of a link's source with those of this cluster.
    ///
    /// # Errors
    /// `INVALID_REQUEST` if there is no such link, and those of [`Self::check_source`].
    #[boxed('a)]
    pub async fn source_acls(self, name: &LinkName) -> Result<AclPlan, RequestError> {
        let image = self.authorize().await?;
        let mut client = self.source_client(find_link(&image, name)?);
        read_source(
            SOURCE_TIMEOUT,
            quorate_link::acls(&mut client, image.security()),
        )
        .await
    }
}
