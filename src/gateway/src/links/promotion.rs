//! Waits for rounds, and retries and promotes mirrors (LK-10, LK-13 to LK-16).

use std::time::Duration;

use quorate_link::{LinkDescription, Problem, Promotion, SyncError, SyncReport};
use quorate_macros::boxed;
use quorate_metadata::{LinkChange, MetadataImage, MirrorState, MirrorVersion};
use quorate_types::{ErrorCode, LinkName, RequestError, TopicName, TopicPartition};
use tokio::time::{Instant, sleep, timeout};

use crate::admin::ChangeMode;
use crate::caller::Links;
use crate::links::inspector::LinkInspector;
use crate::links::peers::{PeerRequest, STEP_TIMEOUT, ask};
use crate::links::schemas::must_end_import;
use crate::links::view::{LinkedTopic, find_link};

/// How long the source's topics must not have grown before a planned promotion, unless they are closed (LK-15).
const QUIET_TIME: Duration = Duration::from_secs(5);
/// The time for the network, in addition to that for the coordinator.
const NETWORK_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause before a request is sent again, because the coordinator has changed.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// How long a promotion waits for the leaders' handovers.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(10);

/// What a promotion requires of the source.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PromotionMode {
    /// The mirrors have caught up, and the source's topics have stopped growing (LK-15).
    Planned,
    /// The mirrors have caught up with topics that the source has closed (LK-17).
    SourceClosed,
    /// Nothing (LK-16).
    Forced,
}

/// The result of a promotion.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Promoted {
    /// The topics that had not been promoted before the request.
    pub topics: Vec<TopicName>,
    /// The last round of a planned promotion, unless its response was lost.
    pub report: Option<SyncReport>,
    /// The partitions that do not accept writes yet, because their leaders have not reported a handover (LK-14).
    pub pending_handovers: Vec<TopicPartition>,
}

fn sync_error(error: SyncError) -> RequestError {
    let code = match error {
        SyncError::TimedOut(_) | SyncError::Unconfirmed => ErrorCode::RequestTimedOut,
        SyncError::Refused(_) => ErrorCode::InvalidRequest,
    };
    RequestError::new(code, error.to_string())
}

/// A node or a partition that cannot fetch, and why.
fn first_fetch_problem(description: &LinkDescription) -> Option<(String, &Problem)> {
    if let Some((node, problem)) = description.node_problems.first() {
        return Some((format!("node {node}"), problem));
    }

    let mut partitions = description.copied_partitions();
    partitions.find_map(|(mirror, partition)| {
        let problem = partition.status.as_ref()?.problem.as_ref()?;
        Some((
            format!("{}-{}", mirror.name, partition.id.partition),
            problem,
        ))
    })
}

/// Whether a round must first create the mirrors of the source's newest topics, so that a promotion includes them. A
/// promotion that is only repeated does not need the source, which may be gone by then.
fn may_lack_mirrors(image: &MetadataImage, link: &LinkName, names: &[TopicName]) -> bool {
    if !names.is_empty() {
        return names.iter().any(|name| image.topic_by_name(name).is_none());
    }

    let mirrors = || image.links().mirrors_of(link);
    mirrors().next().is_none() || mirrors().any(|(_, mirror)| mirror.state == MirrorState::Copying)
}

fn are_promoted(image: &MetadataImage, mirrors: &[MirrorVersion]) -> bool {
    mirrors.iter().all(|version| {
        let mirror = image.links().mirror(version.topic_id);
        mirror.is_some_and(|mirror| mirror.state.is_promoted())
    })
}

fn pending_handovers<'a>(
    image: &'a MetadataImage,
    topics: &'a [LinkedTopic<'_>],
) -> impl Iterator<Item = TopicPartition> {
    let partitions = topics
        .iter()
        .flat_map(|linked| image.links().partitions_of(linked.topic.id));
    partitions
        .filter(|(_, state)| state.handover.is_none())
        .map(|(id, _)| id)
}

impl<'a> Links<'a> {
    /// Sends a request to the link's coordinator, and again to its successors until `limit` has passed.
    #[boxed('a)]
    async fn run_rounds(
        self,
        link: &LinkName,
        limit: Duration,
        promotion: Option<Promotion>,
    ) -> Result<SyncReport, RequestError> {
        let deadline = Instant::now() + limit;
        loop {
            let image = self.gateway.image();
            find_link(&image, link)?;
            let coordinator = image.link_coordinator(link).coordinator;
            drop(image);

            let time_left = deadline.saturating_duration_since(Instant::now());
            let request = PeerRequest::Round {
                link: link.clone(),
                timeout: time_left,
                promotion: promotion.clone(),
            };
            let call_limit = time_left + STEP_TIMEOUT + NETWORK_TIMEOUT;
            let response: Result<Result<_, _>, _> = match coordinator {
                Some(node) => ask(self.gateway, node, &request, call_limit).await,
                None => Err(RequestError::new(
                    ErrorCode::CoordinatorNotAvailable,
                    "no node coordinates the link",
                )),
            };

            match response {
                Ok(Err(SyncError::TimedOut(reason))) => {
                    return Err(self.timeout_error(link, reason).await);
                }
                Ok(result) => return result.map_err(sync_error),
                Err(error) if !error.code.is_retriable() => return Err(error),
                Err(_) if Instant::now() + RETRY_PAUSE < deadline => sleep(RETRY_PAUSE).await,
                Err(error) => {
                    let error = sync_error(SyncError::TimedOut(error.message));
                    return Err(self.gateway.name_missing_nodes(error));
                }
            }
        }
    }

    /// Adds the error of a fetcher to the coordinator's reason, because the coordinator sees only that partitions are behind.
    async fn timeout_error(self, link: &LinkName, mut reason: String) -> RequestError {
        let image = self.gateway.image();
        let inspector = LinkInspector::new(self.gateway);
        let descriptions = inspector.describe(&image, Some(link)).await;

        if let Some((subject, problem)) = descriptions.first().and_then(first_fetch_problem)
            && !reason.contains(&problem.message)
        {
            reason = format!("{reason}; {subject}: {}", problem.message);
        }
        sync_error(SyncError::TimedOut(reason))
    }

    /// Waits up to `limit` for a round that begins after this call (LK-13).
    ///
    /// # Errors
    /// `CLUSTER_AUTHORIZATION_FAILED`; `INVALID_REQUEST` if there is no such link; `REQUEST_TIMED_OUT` with the obstacle.
    #[boxed('a)]
    pub async fn sync(self, link: &LinkName, limit: Duration) -> Result<SyncReport, RequestError> {
        self.authorize().await?;
        let report = self.run_rounds(link, limit, None).await?;

        // The caller's next request to this node must see the copied offsets.
        let _lag = self.gateway.fresh_image().await;
        Ok(report)
    }

    /// Continues to copy the failed partitions of these mirrors, or of all if `names` is empty. Returns the mirrors that had any.
    ///
    /// # Errors
    /// `CLUSTER_AUTHORIZATION_FAILED`; `INVALID_REQUEST` if a topic does not belong to the link; `REQUEST_TIMED_OUT`.
    #[boxed('a)]
    pub async fn retry(
        self,
        link: &LinkName,
        names: &[TopicName],
    ) -> Result<Vec<TopicName>, RequestError> {
        let image = self.authorize().await?;
        let mut topics = LinkedTopic::select(&image, link, names)?;
        topics.retain(|linked| {
            let mut partitions = image.links().partitions_of(linked.topic.id);
            linked.mirror.state == MirrorState::Copying
                && partitions.any(|(_, state)| state.failure.is_some())
        });

        if !topics.is_empty() {
            let mirrors = topics.iter().map(LinkedTopic::version).collect();
            self.change(LinkChange::Retry { mirrors }, ChangeMode::Apply)
                .await?;
        }
        Ok(topics.iter().map(LinkedTopic::name).collect())
    }

    /// Promotes these mirrors, or all if `names` is empty, and waits briefly for their handovers. Topics that are already
    /// promoted are left as they are. A planned promotion gives up after `limit`, or when the future is dropped.
    ///
    /// # Errors
    /// Those of [`Self::sync`]; `INVALID_REQUEST` if a topic does not belong to the link, or can only be promoted by force.
    #[boxed('a)]
    pub async fn promote(
        self,
        link: &LinkName,
        names: &[TopicName],
        mode: PromotionMode,
        limit: Duration,
    ) -> Result<Promoted, RequestError> {
        let mut image = self.authorize().await?;
        let deadline = Instant::now() + limit;
        if mode != PromotionMode::Forced && may_lack_mirrors(&image, link, names) {
            self.run_rounds(link, limit, None).await?;
            image = self.authorize().await?;
        }
        let limit = deadline.saturating_duration_since(Instant::now());

        let topics = LinkedTopic::select(&image, link, names)?;
        if topics.is_empty() {
            return Err(RequestError::invalid(format!(
                "link {link} has no topics to promote; see `quorate link describe {link}`"
            )));
        }

        let mut unpromoted = topics.clone();
        unpromoted.retain(|linked| !linked.mirror.state.is_promoted());
        let report = match mode {
            _ if unpromoted.is_empty() => None,
            PromotionMode::Planned => {
                self.promote_after_rounds(link, &unpromoted, QUIET_TIME, limit)
                    .await?
            }
            PromotionMode::SourceClosed => {
                self.promote_after_rounds(link, &unpromoted, Duration::ZERO, limit)
                    .await?
            }
            PromotionMode::Forced => {
                let mirrors = unpromoted.iter().map(LinkedTopic::version).collect();
                self.change(LinkChange::ForcePromotion { mirrors }, ChangeMode::Apply)
                    .await?;
                None
            }
        };

        // A closed topic still has the handovers of that state until this node's image shows the promotion.
        let is_old = |image: &MetadataImage, linked: &LinkedTopic<'_>| {
            let mirror = image.links().mirror(linked.topic.id);
            mirror.is_some_and(|mirror| mirror.state_index == linked.mirror.state_index)
        };
        let mut images = self.gateway.quorum().images();
        let handovers = images.wait_for(|image| {
            !unpromoted.iter().any(|linked| is_old(image, linked))
                && pending_handovers(image, &topics).next().is_none()
                && !must_end_import(image, link)
        });
        let _is_complete = timeout(HANDOVER_TIMEOUT, handovers).await.is_ok();

        Ok(Promoted {
            topics: unpromoted.iter().map(LinkedTopic::name).collect(),
            report,
            pending_handovers: pending_handovers(&self.gateway.image(), &topics).collect(),
        })
    }

    async fn promote_after_rounds(
        self,
        link: &LinkName,
        topics: &[LinkedTopic<'_>],
        quiet_time: Duration,
        limit: Duration,
    ) -> Result<Option<SyncReport>, RequestError> {
        if let Some(closed) = topics
            .iter()
            .find(|linked| linked.mirror.state == MirrorState::Closed)
        {
            return Err(RequestError::invalid(format!(
                "topic {} is closed; finish `quorate link reverse`, or open the topic again with --force",
                closed.topic.name
            )));
        }

        let mirrors: Vec<_> = topics.iter().map(LinkedTopic::version).collect();
        let promotion = Promotion {
            mirrors: mirrors.clone(),
            quiet_time,
        };
        let error = match self.run_rounds(link, limit, Some(promotion)).await {
            Ok(report) => return Ok(Some(report)),
            Err(error) => error,
        };

        // A coordinator may have promoted the mirrors just before it was replaced.
        match self.gateway.fresh_image().await {
            Some(image) if are_promoted(&image, &mirrors) => Ok(None),
            Some(_) => Err(error),
            None => Err(self
                .gateway
                .name_missing_nodes(sync_error(SyncError::Unconfirmed))),
        }
    }
}
