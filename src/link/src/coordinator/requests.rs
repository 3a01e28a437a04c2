//! The operators' requests that wait for rounds: `link sync` (LK-13) and planned promotions (LK-15).

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_metadata::{MetadataImage, MirrorState, MirrorVersion, Outcome, RoundChange};
use quorate_types::{GroupId, Offset, Timestamp, TopicName, TopicPartition};
use serde::{Deserialize, Serialize};

use crate::coordinator::context::{Context, Coverage};
use crate::description::name_partitions;
use crate::status::{GroupState, RoundStatus};

/// A request for a round that begins after it, and that reads only offsets without open transactions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SyncRequest {
    /// Identifies the response.
    pub id: u64,
    /// The monotonic time at which the request fails. No promotion is proposed after it.
    pub deadline: Duration,
    /// Repeats the rounds until these mirrors can be promoted, and then promotes them.
    pub promotion: Option<Promotion>,
}

/// A planned promotion.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Promotion {
    /// The mirrors, which must be copying.
    pub mirrors: Vec<MirrorVersion>,
    /// How long their topics must not have grown at the source. It may be zero if they are closed there (LK-17).
    pub quiet_time: Duration,
}

/// The result of the last round of a [`SyncRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyncReport {
    /// When the round began.
    pub recovery_point: Timestamp,
    /// The groups with offsets in the link's topics.
    pub groups: Vec<(GroupId, GroupState)>,
    /// The partitions for which the round has not waited.
    pub left_out: Vec<TopicPartition>,
    /// See [`RoundStatus::skipped_topics`].
    pub skipped_topics: Vec<(TopicName, String)>,
}

/// Why a [`SyncRequest`] has failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum SyncError {
    /// The deadline has passed, for this reason. Nothing was promoted.
    #[error("timed out, because {0}")]
    TimedOut(String),
    /// The mirrors cannot be promoted, for this reason.
    #[error("{0}")]
    Refused(String),
    /// The promotion was proposed, and may still be applied.
    #[error(
        "the metadata quorum has not confirmed the promotion; repeat the command to see whether it took effect"
    )]
    Unconfirmed,
}

struct Pending {
    request: SyncRequest,
    /// The request takes part in the first round that begins at this time or later.
    not_before: Duration,
    is_in_round: bool,
    /// The ends of the mirrors to promote in the request's previous round.
    previous_ends: Option<BTreeMap<TopicPartition, Offset>>,
    /// The ends that had been reached when the schemas were last imported for this request.
    imported_ends: Option<BTreeMap<TopicPartition, Offset>>,
    /// Why the previous round did not allow the promotion.
    obstacle: Option<String>,
}

#[derive(Default)]
pub(super) struct Requests {
    pending: Vec<Pending>,
    responses: Vec<(u64, Result<SyncReport, SyncError>)>,
}

impl Requests {
    pub(super) fn add(&mut self, request: SyncRequest) {
        self.pending.push(Pending {
            request,
            not_before: Duration::ZERO,
            is_in_round: false,
            previous_ends: None,
            imported_ends: None,
            obstacle: None,
        });
    }

    pub(super) fn cancel(&mut self, id: u64) {
        self.pending.retain(|pending| pending.request.id != id);
    }

    pub(super) fn take_responses(&mut self) -> Vec<(u64, Result<SyncReport, SyncError>)> {
        std::mem::take(&mut self.responses)
    }

    pub(super) fn next_round_at(&self) -> Option<Duration> {
        self.pending.iter().map(|pending| pending.not_before).min()
    }

    pub(super) fn next_deadline(&self) -> Option<Duration> {
        self.pending
            .iter()
            .map(|pending| pending.request.deadline)
            .min()
    }

    /// Assigns the requests that are due to a round that is about to begin. Returns whether there are any.
    pub(super) fn join_round(&mut self, now: Duration) -> bool {
        for pending in &mut self.pending {
            pending.is_in_round = pending.not_before <= now;
        }
        self.pending.iter().any(|pending| pending.is_in_round)
    }

    /// Fails the requests whose deadlines have passed.
    pub(super) fn expire(&mut self, image: &MetadataImage, status: &RoundStatus, now: Duration) {
        let expired = self
            .pending
            .extract_if(.., |pending| pending.request.deadline <= now);
        for pending in expired {
            let wait = status.wait.as_ref().map(|wait| {
                let names = name_partitions(image, wait.partitions.iter().map(|(id, _)| id));
                format!("these partitions have not caught up, or have open transactions at the source: {names}")
            });
            let problem = status.problem.as_ref();
            let problem = problem.map(|problem| format!("rounds fail: {}", problem.message));
            let reason = problem
                .or(pending.obstacle)
                .or(wait)
                .unwrap_or_else(|| "the rounds need more time; choose a longer timeout".to_owned());
            self.responses
                .push((pending.request.id, Err(SyncError::TimedOut(reason))));
        }
    }

    /// Responds to the requests of a completed round, except to the promotions that need another one.
    pub(super) async fn on_round(
        &mut self,
        context: &mut Context,
        coverage: &Coverage,
        ends_read_at: Duration,
        report: SyncReport,
    ) {
        for mut pending in std::mem::take(&mut self.pending) {
            let result = match pending.request.promotion.clone() {
                _ if !pending.is_in_round => None,
                None => Some(Ok(())),
                Some(promotion) => {
                    pending.is_in_round = false;
                    pending.not_before = ends_read_at + promotion.quiet_time;
                    pending
                        .try_to_promote(context, promotion, coverage, &report)
                        .await
                }
            };

            match result {
                Some(result) => self
                    .responses
                    .push((pending.request.id, result.map(|()| report.clone()))),
                None => self.pending.push(pending),
            }
        }
    }
}

impl Pending {
    /// Promotes the mirrors if this round and the previous one have found the same ends. Both have waited for those ends, so
    /// no transaction is open below them. Returns `None` if another round is needed.
    async fn try_to_promote(
        &mut self,
        context: &mut Context,
        promotion: Promotion,
        coverage: &Coverage,
        report: &SyncReport,
    ) -> Option<Result<(), SyncError>> {
        let image = context.host.image();
        let partitions = match partitions_to_promote(&image, &promotion, report) {
            Ok(partitions) => partitions,
            Err(reason) => return Some(Err(SyncError::Refused(reason))),
        };

        let previous_ends = self.previous_ends.take();
        let (covered, left_out): (Vec<_>, Vec<_>) = partitions
            .iter()
            .partition(|id| coverage.covered.contains_key(id));
        if !left_out.is_empty() {
            let names = name_partitions(&image, left_out);
            self.obstacle = Some(format!(
                "the first copy of these partitions is not complete: {names}"
            ));
            return None;
        }

        let ends = covered
            .into_iter()
            .map(|id| (*id, coverage.covered[id].end));
        let ends = self.previous_ends.insert(ends.collect());
        let previous_ends = previous_ends?;
        let growing: Vec<_> = ends
            .iter()
            .filter(|(id, end)| previous_ends.get(id) != Some(end))
            .collect();
        if !growing.is_empty() {
            let names = name_partitions(&image, growing.into_iter().map(|(id, _)| id));
            self.obstacle = Some(format!(
                "these partitions still grow at the source: {names}; stop their producers"
            ));
            return None;
        }

        // Every schema that a record below these ends names has been registered by now (LK-18).
        if context.link.settings.registry.is_some() && self.imported_ends.as_ref() != Some(ends) {
            let import = context
                .host
                .import_schemas(&context.link.name, self.request.deadline);
            if let Err(error) = import.await {
                return Some(Err(SyncError::Refused(error.message)));
            }

            // The import may have taken minutes. Another round notices new records, and a request that was canceled meanwhile.
            self.imported_ends = Some(ends.clone());
            self.not_before = Duration::ZERO;
            return None;
        }
        if context.host.now() >= self.request.deadline {
            return None;
        }

        let mirrors = promotion.mirrors;
        let change = context.link_change(RoundChange::Promote { mirrors });
        Some(match context.host.propose(change).await {
            Some(Outcome::Refused(refusal)) => Err(SyncError::Refused(refusal.message)),
            Some(_) => Ok(()),
            None => Err(SyncError::Unconfirmed),
        })
    }
}

/// The partitions of the mirrors, or the reason why no further round would allow their promotion.
fn partitions_to_promote(
    image: &MetadataImage,
    promotion: &Promotion,
    report: &SyncReport,
) -> Result<Vec<TopicPartition>, String> {
    let links = image.links();
    let mut partitions = Vec::new();
    for version in &promotion.mirrors {
        let Some(topic) = image.topic(version.topic_id) else {
            return Err("one of the topics has been deleted".to_owned());
        };
        let name = &topic.name;
        if links
            .mirror(topic.id)
            .is_none_or(|mirror| mirror.state != MirrorState::Copying)
        {
            return Err(format!("topic {name} is no longer being copied"));
        }
        if let Some((_, reason)) = report
            .skipped_topics
            .iter()
            .find(|(other, _)| other == name)
        {
            return Err(format!("topic {name} cannot follow the source: {reason}"));
        }

        for (id, partition) in links.partitions_of(topic.id) {
            if let Some(failure) = &partition.failure {
                let name = image.partition_name(&id);
                return Err(format!(
                    "{name} has failed: {failure}; retry it, or promote it with --force"
                ));
            }
            partitions.push(id);
        }
    }
    Ok(partitions)
}
