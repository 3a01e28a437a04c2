//! Offset commits. A commit is retried until the coordinator accepts or refuses it. A member
//! numbers its commits, so that a late or repeated one changes nothing.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_group::OffsetAndEpoch;
use quorate_proto::v1;
use quorate_types::{ErrorCode, LeaderEpoch, Offset, PartitionId, TopicId};
use quorate_wire::ErrorInfo;
use tokio::time::Instant;

use super::coordinator::{Coordinator, OFFSETS_TIMEOUT, or_timed_out};
use super::options::millis;
use super::partitions::TopicIdPartition;
use super::session::{Membership, is_membership_lost};
use crate::backoff::Backoff;
use crate::error::ClientError;

/// The maximum number of offsets in one request.
pub(super) const COMMIT_OFFSETS: usize = 10_000;

/// The offsets of a commit.
pub(super) type PartitionOffsets = Vec<(TopicIdPartition, OffsetAndEpoch)>;

/// An offset to commit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OffsetToCommit {
    /// The topic.
    pub topic: String,
    /// The partition.
    pub partition: PartitionId,
    /// The offset of the next record to read; `None` deletes the committed offset.
    pub offset: Option<Offset>,
    /// The leader epoch of the record before it, if known (KIP-320).
    pub leader_epoch: Option<LeaderEpoch>,
    /// Arbitrary text that is stored with the offset, up to 4096 characters.
    pub metadata: String,
}

impl OffsetToCommit {
    /// An offset that marks all records before `offset` as processed.
    pub fn new(topic: impl Into<String>, partition: PartitionId, offset: Offset) -> Self {
        Self {
            topic: topic.into(),
            partition,
            offset: Some(offset),
            leader_epoch: None,
            metadata: String::new(),
        }
    }

    pub(super) fn to_proto(&self, topic_id: Option<TopicId>) -> v1::OffsetToCommit {
        v1::OffsetToCommit {
            topic: self.topic.clone(),
            topic_id: topic_id.map(|id| Bytes::copy_from_slice(id.as_bytes())),
            partition: self.partition.to_signed(),
            offset: self.offset.map(Offset::to_signed),
            leader_epoch: self.leader_epoch.map(LeaderEpoch::to_signed),
            metadata: self.metadata.clone(),
        }
    }
}

/// Whether a commit was refused only because the topic was deleted.
pub(super) fn is_topic_deleted(error: &ClientError) -> bool {
    error.code().is_some_and(means_topic_deleted)
}

fn means_topic_deleted(code: ErrorCode) -> bool {
    use ErrorCode as E;
    matches!(
        code,
        E::UnknownTopicOrPartition | E::UnknownTopicId | E::InconsistentTopicId
    )
}

/// Commits as the current member, after waiting for any commit in progress.
///
/// # Errors
/// [`ClientError::Refused`] with the first refusal, or if the membership is lost;
/// [`ClientError::TimedOut`] if the outcome is unknown.
pub(super) async fn commit(
    membership: &Membership,
    offsets: Vec<v1::OffsetToCommit>,
    time_limit: Duration,
) -> Result<(), ClientError> {
    let _commit_guard = membership.commits.lock().await;
    commit_as_member(membership, offsets, time_limit).await
}

/// Like [`commit`], for a caller that holds [`Membership::commits`].
pub(super) async fn commit_locked(
    membership: &Membership,
    commits: &PartitionOffsets,
    time_limit: Duration,
) -> Result<(), ClientError> {
    commit_as_member(membership, to_proto(commits), time_limit).await
}

pub(super) fn to_proto(commits: &PartitionOffsets) -> Vec<v1::OffsetToCommit> {
    let offsets = commits.iter().map(|(partition, (offset, leader_epoch))| {
        let commit = OffsetToCommit {
            leader_epoch: *leader_epoch,
            ..OffsetToCommit::new(partition.topic.clone(), partition.partition, *offset)
        };
        commit.to_proto(Some(partition.topic_id))
    });
    offsets.collect()
}

/// The error of a commit for partitions that the member owned before its session ended.
pub(super) fn lost_error() -> ClientError {
    let message = "the member's session ended, and it lost its partitions";
    ClientError::Refused(ErrorInfo::new(ErrorCode::UnknownMemberId, message))
}

/// Sets the member ID and epoch of a request. Fails if the member's session with the number `incarnation` has ended.
fn set_member(
    membership: &Membership,
    incarnation: u64,
    request: &mut v1::CommitOffsetsRequest,
) -> Result<(), ClientError> {
    membership.expire();
    let member = membership.member.lock();
    if member.incarnation() != incarnation || member.session_end().is_none() {
        return Err(lost_error());
    }

    request.member_id = Some(member.id().to_string());
    request.member_epoch = member.epoch().get();
    Ok(())
}

/// The offsets of the records that a member has returned, to be committed in a transaction.
pub(crate) struct ReturnedOffsets {
    membership: Arc<Membership>,
    /// The number of the member's session in which the records were returned.
    incarnation: u64,
    offsets: PartitionOffsets,
}

impl ReturnedOffsets {
    pub(super) fn of(membership: &Arc<Membership>) -> Result<Self, ClientError> {
        if membership.options.auto_commit.is_some() {
            return Err(ClientError::Invalid(
                "a member that commits offsets in transactions requires `auto_commit: None`"
                    .to_owned(),
            ));
        }

        let member = membership.member.lock();
        if member.has_dropped_records() {
            let message = "the member lost a partition before its records were committed; abort the \
                 transaction, close the member and create a new one";
            let error = ErrorInfo::new(ErrorCode::UnknownMemberId, message);
            return Err(ClientError::Refused(error));
        }

        Ok(Self {
            membership: Arc::clone(membership),
            incarnation: member.incarnation(),
            offsets: member.uncommitted_returned(),
        })
    }

    pub(crate) fn to_request(&self) -> Result<v1::CommitOffsetsRequest, ClientError> {
        let mut request = v1::CommitOffsetsRequest {
            group: self.membership.options.group.clone(),
            offsets: to_proto(&self.offsets),
            ..v1::CommitOffsetsRequest::default()
        };
        set_member(&self.membership, self.incarnation, &mut request)?;
        Ok(request)
    }

    pub(crate) fn on_committed(self) {
        self.membership.member.lock().on_committed(&self.offsets);
    }
}

async fn commit_as_member(
    membership: &Membership,
    offsets: Vec<v1::OffsetToCommit>,
    time_limit: Duration,
) -> Result<(), ClientError> {
    let incarnation = membership.member.lock().incarnation();
    let prepare =
        |request: &mut v1::CommitOffsetsRequest| set_member(membership, incarnation, request);

    for offsets in offsets.chunks(COMMIT_OFFSETS) {
        let mut request = v1::CommitOffsetsRequest {
            group: membership.options.group.clone(),
            commit_seq: Some(membership.member.lock().next_commit_seq().get()),
            offsets: offsets.to_vec(),
            ..v1::CommitOffsetsRequest::default()
        };
        commit_until_decided(&membership.coordinator, &mut request, time_limit, prepare).await?;
    }
    Ok(())
}

/// Sends a commit until every offset is accepted or permanently refused. Each retry contains only the remaining offsets.
/// Calls `prepare` before each attempt.
pub(super) async fn commit_until_decided(
    coordinator: &Coordinator,
    request: &mut v1::CommitOffsetsRequest,
    time_limit: Duration,
    prepare: impl Fn(&mut v1::CommitOffsetsRequest) -> Result<(), ClientError>,
) -> Result<(), ClientError> {
    let deadline = Instant::now() + time_limit;
    let mut backoff = Backoff::new();
    let mut permanent_refusals = Vec::new();

    loop {
        prepare(request)?;
        let attempt_timeout =
            OFFSETS_TIMEOUT.min(deadline.saturating_duration_since(Instant::now()));
        request.timeout_ms = millis(attempt_timeout);
        let call = coordinator.call_once(
            request,
            Duration::ZERO,
            attempt_timeout,
            |mut groups, message| async move { groups.commit_offsets(message).await },
        );

        let error = match call.await {
            Ok(response) => {
                let is_retriable = |refusal: &v1::RefusedOffset| {
                    let code = ErrorCode::from_name(&refusal.reason);
                    refusal.retriable && !code.is_some_and(means_topic_deleted)
                };
                let (retriable, permanent): (Vec<_>, Vec<_>) =
                    response.refused.into_iter().partition(is_retriable);
                permanent_refusals.extend(permanent);
                if retriable.is_empty() {
                    return if permanent_refusals.is_empty() {
                        Ok(())
                    } else {
                        Err(ClientError::Refused(combine_refusals(&permanent_refusals)))
                    };
                }

                request.offsets.retain(|offset| {
                    retriable.iter().any(|refusal| {
                        refusal.topic == offset.topic && refusal.partition == offset.partition
                    })
                });
                ClientError::Refused(combine_refusals(&retriable))
            }
            Err(error) if is_membership_lost(&error) || !error.is_retriable() => return Err(error),
            Err(error) => error,
        };

        let pause = backoff.next();
        if Instant::now() + pause >= deadline {
            return Err(or_timed_out(error));
        }
        coordinator.back_off(pause).await;
    }
}

/// Combines refusals into one error. It has the code of the first refusal that is not about a deleted topic, or else of
/// the first refusal.
fn combine_refusals(refusals: &[v1::RefusedOffset]) -> ErrorInfo {
    let mut codes = refusals
        .iter()
        .filter_map(|offset| ErrorCode::from_name(&offset.reason));
    let non_deletion_code = codes.clone().find(|code| !means_topic_deleted(*code));
    let code = non_deletion_code.or(codes.next());

    let reasons: Vec<String> = refusals
        .iter()
        .map(|offset| format!("{}-{}: {}", offset.topic, offset.partition, offset.reason))
        .collect();
    ErrorInfo::new(
        code.unwrap_or(ErrorCode::UnknownServerError),
        format!("not committed: {}", reasons.join(", ")),
    )
}
