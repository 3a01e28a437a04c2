//! The steps by which two Quorate clusters switch roles (LK-17). A client drives them, and may repeat each of them.

use quorate_macros::boxed;
use quorate_metadata::{Handover, LinkChange, MirrorState, ResumedMirror, Topic};
use quorate_types::{GroupId, LinkName, PartitionId, RequestError, TopicId, TopicName};

use crate::admin::ChangeMode;
use crate::caller::Links;
use crate::links::peers::read_source;
use crate::links::view::{LinkedTopic, SOURCE_TIMEOUT, find_link, find_topic};

/// The maximum number of groups in one entry of the metadata log.
const GROUPS_PER_COMMAND: usize = 1_000;

/// A topic that both clusters have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReversedTopic {
    /// The topic's name.
    pub name: TopicName,
    /// Its ID in this cluster.
    pub id: TopicId,
    /// Its ID in the other cluster.
    pub source_id: TopicId,
    /// The other cluster's handover of each partition, in order. Only [`Links::resume_topics`] needs them.
    pub handovers: Vec<Handover>,
}

impl ReversedTopic {
    /// Checks that the other cluster has copied this very topic, and not an earlier one of the same name.
    fn check_id(&self, topic: &Topic) -> Result<(), RequestError> {
        if topic.id == self.id {
            return Ok(());
        }
        Err(RequestError::invalid(format!(
            "topic {} was deleted and created again since the other cluster copied it",
            self.name
        )))
    }
}

impl<'a> Links<'a> {
    /// Closes topics for writes, and adds them to a link. Returns those that were open.
    ///
    /// # Errors
    /// `CLUSTER_AUTHORIZATION_FAILED`; `INVALID_REQUEST` if a topic has another ID or belongs to another link;
    /// `REQUEST_TIMED_OUT`.
    #[boxed('a)]
    pub async fn close_topics(
        self,
        link: LinkName,
        topics: &[ReversedTopic],
    ) -> Result<Vec<TopicName>, RequestError> {
        let image = self.authorize().await?;
        find_link(&image, &link)?;

        let mut open_topics = Vec::new();
        for reversed in topics {
            reversed.check_id(find_topic(&image, &reversed.name)?)?;
            if image
                .links()
                .mirror(reversed.id)
                .is_none_or(|mirror| mirror.state.is_promoted())
            {
                open_topics.push(reversed.name.clone());
            }
        }

        let topics = topics
            .iter()
            .map(|topic| (topic.id, topic.source_id))
            .collect();
        self.change(LinkChange::Close { link, topics }, ChangeMode::Apply)
            .await?;
        Ok(open_topics)
    }

    /// Checks that the source still has the records that the link's promoted topics have copied (LK-9). Returns the partitions
    /// in which it may have others, each with the reason.
    ///
    /// # Errors
    /// As for [`Self::source_acls`].
    #[boxed('a)]
    pub async fn check_handovers(
        self,
        link: &LinkName,
    ) -> Result<Vec<(TopicName, PartitionId, String)>, RequestError> {
        let image = self.authorize().await?;
        let mut client = self.source_client(find_link(&image, link)?);

        let check = quorate_link::check_handovers(&mut client, &image, link);
        let divergences = read_source(SOURCE_TIMEOUT, check).await?.into_iter();
        Ok(divergences
            .filter_map(|(id, reason)| {
                Some((image.topic(id.topic_id)?.name.clone(), id.partition, reason))
            })
            .collect())
    }

    /// Makes closed topics mirrors, and then hands those of `groups` that have no members to the link. Returns the topics that
    /// were closed.
    ///
    /// # Errors
    /// As for [`Self::close_topics`]; `INVALID_REQUEST` unless each partition has the same handover end in both clusters.
    #[boxed('a)]
    pub async fn resume_topics(
        self,
        link: LinkName,
        topics: &[ReversedTopic],
        groups: &[GroupId],
    ) -> Result<Vec<TopicName>, RequestError> {
        let image = self.authorize().await?;
        find_link(&image, &link)?;

        let mut names = Vec::new();
        let mut mirrors = Vec::new();
        for reversed in topics {
            let linked = LinkedTopic::find(&image, &link, &reversed.name)?;
            reversed.check_id(linked.topic)?;
            if linked.mirror.source_topic_id != Some(reversed.source_id) {
                return Err(RequestError::invalid(format!(
                    "the other cluster's topic {} was deleted and created again since this one was closed",
                    reversed.name
                )));
            }

            if linked.mirror.state != MirrorState::Copying {
                names.push(linked.name());
                mirrors.push(ResumedMirror {
                    mirror: linked.version(),
                    handovers: reversed.handovers.clone(),
                });
            }
        }

        if !mirrors.is_empty() {
            self.change(LinkChange::Resume { mirrors }, ChangeMode::Apply)
                .await?;
        }
        for groups in groups.chunks(GROUPS_PER_COMMAND) {
            let change = LinkChange::AdoptGroups {
                link: link.clone(),
                groups: groups.to_vec(),
            };
            self.change(change, ChangeMode::Apply).await?;
        }
        Ok(names)
    }
}
