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

use super::coordinator::{Backoff, Coordinator, OFFSETS_TIMEOUT, or_timed_out};
use super::options::millis;
use super::partitions::TopicIdPartition;
use super::session::{Membership, is_membership_lost};
use crate::error::ClientError;

/// The most offsets in one request.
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
    /// A text that is stored with the offset, up to 4096 characters.
    pub metadata: String,
}

impl OffsetToCommit {
    /// Commits that all records before `offset` are processed.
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

/// Commits as the current member, after any commit that is under way.
///
/// # Errors
/// [`ClientError::Refused`] with the first refusal, or if the membership is lost;
/// [`ClientError::TimedOut`] if the outcome is unknown.
pub(super) async fn commit(
    membership: &Membership,
    offsets: Vec<v1::OffsetToCommit>,
    time_limit: Duration,
) -> Result<(), ClientError> {
    let _none_under_way = membership.commits.lock().await;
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
    let offsets = commits.iter().map(|(at, (offset, leader_epoch))| {
        let commit = OffsetToCommit {
            leader_epoch: *leader_epoch,
            ..OffsetToCommit::new(at.topic.clone(), at.partition, *offset)
        };
        commit.to_proto(Some(at.topic_id))
    });
    offsets.collect()
}

/// The error of a commit for partitions that the member owned before its session ended.
pub(super) fn lost_error() -> ClientError {
    let why = "the member's session ended, and it lost its partitions";
    ClientError::Refused(ErrorInfo::new(ErrorCode::UnknownMemberId, why))
}

/// Names the member in a request, unless its session has ended since it had this incarnation.
fn name_member(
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

/// The offsets of the records that a member has returned, for a transaction.
pub(crate) struct ReturnedOffsets {
    membership: Arc<Membership>,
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
            let why = "the member lost a partition before its records were committed; abort the \
                 transaction, close the member and create a new one";
            let error = ErrorInfo::new(ErrorCode::UnknownMemberId, why);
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
        name_member(&self.membership, self.incarnation, &mut request)?;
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
    let set_member =
        |request: &mut v1::CommitOffsetsRequest| name_member(membership, incarnation, request);
    for offsets in offsets.chunks(COMMIT_OFFSETS) {
        let mut request = v1::CommitOffsetsRequest {
            group: membership.options.group.clone(),
            commit_seq: Some(membership.member.lock().next_commit_seq().get()),
            offsets: offsets.to_vec(),
            ..v1::CommitOffsetsRequest::default()
        };
        commit_until_decided(
            &membership.coordinator,
            &mut request,
            time_limit,
            set_member,
        )
        .await?;
    }
    Ok(())
}

/// Sends a commit until it is decided for all partitions, each time only for the undecided ones.
/// Calls `prepare` before each try.
pub(super) async fn commit_until_decided(
    coordinator: &Coordinator,
    request: &mut v1::CommitOffsetsRequest,
    time_limit: Duration,
    prepare: impl Fn(&mut v1::CommitOffsetsRequest) -> Result<(), ClientError>,
) -> Result<(), ClientError> {
    let deadline = Instant::now() + time_limit;
    let mut backoff = Backoff::new();
    let mut refused_for_good = Vec::new();
    loop {
        prepare(request)?;
        let one_try = OFFSETS_TIMEOUT.min(deadline.saturating_duration_since(Instant::now()));
        request.timeout_ms = millis(one_try);
        let call = coordinator.call_once(
            request,
            (Duration::ZERO, one_try),
            |mut groups, message| async move { groups.commit_offsets(message).await },
        );
        let error = match call.await {
            Ok(answer) => {
                let (retry, for_good): (Vec<_>, Vec<_>) =
                    answer.refused.into_iter().partition(|refused| {
                        let code = ErrorCode::from_name(&refused.reason);
                        refused.retriable && !code.is_some_and(means_topic_deleted)
                    });
                refused_for_good.extend(for_good);
                if retry.is_empty() {
                    return if refused_for_good.is_empty() {
                        Ok(())
                    } else {
                        Err(ClientError::Refused(refusal(&refused_for_good)))
                    };
                }
                request.offsets.retain(|offset| {
                    let mut again = retry.iter();
                    again.any(|one| one.topic == offset.topic && one.partition == offset.partition)
                });
                ClientError::Refused(refusal(&retry))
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

/// All refusals as one error. Its code is that of the first refusal; one for a deleted topic only
/// counts if there is no other.
fn refusal(refused: &[v1::RefusedOffset]) -> ErrorInfo {
    let all = refused.iter();
    let mut codes = all.filter_map(|offset| ErrorCode::from_name(&offset.reason));
    let first = codes.clone().find(|code| !means_topic_deleted(*code));
    let code = first.or(codes.next());
    let texts = refused
        .iter()
        .map(|offset| format!("{}-{}: {}", offset.topic, offset.partition, offset.reason));
    let each: Vec<String> = texts.collect();
    ErrorInfo::new(
        code.unwrap_or(ErrorCode::UnknownServerError),
        format!("not committed: {}", each.join(", ")),
    )
}
