//! The offset commits of a member: those that its client requests, and those of `auto_commit`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use prost::Message;
use quorate_gateway::{Caller, with_retries};
use quorate_group::{Member, OffsetAndEpoch};
use quorate_proto::v1;
use quorate_types::{ErrorCode, LeaderEpoch, TopicPartition};
use quorate_wire::ErrorInfo;
use tokio::time::{Instant, timeout};

use super::options::SubscribeOptions;
use crate::convert::status::invalid_request;
use crate::groups::offsets::refused_offset;
use crate::producer::transaction::MAX_WRITES;
use crate::services::GrpcServices;

/// How often `auto_commit` commits the client's progress.
pub(super) const AUTO_COMMIT_INTERVAL: Duration = Duration::from_secs(1);
/// How long a client's commit is retried.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for one attempt. After this long, another node may have become the coordinator, so the commit is retried.
const ATTEMPT_TIMEOUT_MS: u32 = 10_000;

pub(super) type PartitionOffsets = Vec<(TopicPartition, OffsetAndEpoch)>;

/// The most recent transaction of a member. Later commits wait for it. If it fails, its output was not written, so they
/// must not commit offsets that skip its input records.
#[derive(Clone)]
pub(super) struct MemberTransaction {
    /// The request, until the transaction begins. Until then, later commits are merged into it.
    waiting: Arc<Mutex<Option<v1::ProduceTransactionRequest>>>,
    outcome: Shared<BoxFuture<'static, Result<(), ErrorInfo>>>,
}

impl MemberTransaction {
    pub(super) fn has_ended(&self) -> bool {
        self.outcome.peek().is_some()
    }

    /// Merges the writes and offsets of a later commit into this transaction. Returns `false` if the transaction has
    /// already begun, would become too large, or belongs to another epoch of the member.
    fn try_merge(&self, later: &mut v1::ProduceTransactionRequest) -> bool {
        let mut waiting = self.waiting.lock();
        let Some(request) = waiting.as_mut() else {
            return false;
        };
        let (Some(old), Some(new)) = (&mut request.offsets, &mut later.offsets) else {
            return false;
        };
        if (&old.member_id, old.member_epoch) != (&new.member_id, new.member_epoch)
            || request.writes.len() + later.writes.len() > MAX_WRITES
        {
            return false;
        }

        let new_partitions: BTreeSet<_> = new
            .offsets
            .iter()
            .map(|offset| (&offset.topic, offset.partition))
            .collect();
        old.offsets
            .retain(|offset| !new_partitions.contains(&(&offset.topic, offset.partition)));
        old.offsets.append(&mut new.offsets);
        old.commit_seq = new.commit_seq;
        request.writes.append(&mut later.writes);
        true
    }
}

/// The result of the checks that this node can make on a commit without the coordinator.
pub(super) struct CheckedCommit {
    /// Offsets for the coordinator, in the order of the request.
    pub(super) locally_valid: PartitionOffsets,
    pub(super) refused: Vec<v1::RefusedOffset>,
}

/// The result of a client's commit.
pub(super) struct CommitResult {
    pub(super) answer: v1::subscribe_response::Committed,
    /// The size of the request, which counted toward the call's limit on the bytes of commits in flight.
    pub(super) bytes: usize,
    /// The offsets that the coordinator has acknowledged.
    pub(super) committed: PartitionOffsets,
}

/// Builds a member's next commit request. Its sequence number makes retries safe.
fn next_commit(
    options: &SubscribeOptions,
    member: &mut Member<TopicPartition>,
    offsets: Vec<v1::OffsetToCommit>,
) -> v1::CommitOffsetsRequest {
    v1::CommitOffsetsRequest {
        group: options.group.clone(),
        member_id: Some(member.id().to_string()),
        member_epoch: member.epoch().get(),
        commit_seq: Some(member.next_commit_seq().get()),
        offsets,
        timeout_ms: ATTEMPT_TIMEOUT_MS,
    }
}

/// Writes the records of a commit and commits its offsets in one transaction (TX-14).
///
/// # Errors
/// The commit cannot succeed, so the call must end.
pub(super) fn commit_with_writes(
    services: &GrpcServices,
    caller: &Caller,
    options: &SubscribeOptions,
    member: &mut Member<TopicPartition>,
    commit: v1::subscribe_request::Commit,
    validation: CheckedCommit,
    last_transaction: &mut Option<MemberTransaction>,
) -> Result<BoxFuture<'static, Result<CommitResult, ErrorInfo>>, ErrorInfo> {
    if options.auto_commit {
        return Err(invalid_request(
            "a commit with `writes` needs a `join` without `auto_commit`",
        ));
    }
    if let Some(v1::RefusedOffset {
        topic,
        partition,
        reason,
        ..
    }) = validation.refused.first()
    {
        let why = format!(
            "the offset of {topic}-{partition} cannot be committed ({reason}), so nothing was written; subscribe again"
        );
        return Err(ErrorInfo::new(ErrorCode::PartitionNotOwned, why));
    }

    let bytes = commit.encoded_len();
    let request_id = commit.request_id;
    let mut request = v1::ProduceTransactionRequest {
        writes: commit.writes,
        offsets: (!commit.offsets.is_empty()).then(|| next_commit(options, member, commit.offsets)),
        ..v1::ProduceTransactionRequest::default()
    };

    let outcome = if let Some(transaction) = last_transaction.as_ref()
        && transaction.try_merge(&mut request)
    {
        transaction.outcome.clone()
    } else {
        let waiting = Arc::new(Mutex::new(Some(request)));
        let services = services.clone();
        let caller = caller.clone();
        let previous = last_transaction.take();
        let request_slot = Arc::clone(&waiting);
        let transaction = async move {
            if let Some(previous) = previous {
                previous.outcome.await?;
            }
            let request = request_slot.lock().take().unwrap_or_default();
            services
                .produce_in_transaction(request, &caller)
                .await
                .map(drop)
        };

        let outcome = transaction.boxed().shared();
        *last_transaction = Some(MemberTransaction {
            waiting,
            outcome: outcome.clone(),
        });
        outcome
    };

    let answer = v1::subscribe_response::Committed {
        request_id,
        refused: Vec::new(),
    };
    let result = CommitResult {
        answer,
        bytes,
        committed: validation.locally_valid,
    };
    Ok(outcome.map(|outcome| outcome.map(|()| result)).boxed())
}

/// Commits offsets for a member.
fn send_commit(
    services: &GrpcServices,
    caller: &Caller,
    options: &SubscribeOptions,
    member: &mut Member<TopicPartition>,
    offsets: Vec<v1::OffsetToCommit>,
    max_time: Duration,
) -> impl Future<Output = Result<v1::CommitOffsetsResponse, ErrorInfo>> + Send + 'static {
    let request = next_commit(options, member, offsets);
    let services = services.clone();
    let caller = caller.clone();
    let deadline = Instant::now() + max_time;
    async move {
        with_retries(Some(deadline), || {
            services.commit_group_offsets(&request, &caller)
        })
        .await
    }
}

/// Commits the offsets that the client requested. If the whole request fails, each of its offsets is reported as
/// refused.
pub(super) fn commit_for_client(
    services: &GrpcServices,
    caller: &Caller,
    options: &SubscribeOptions,
    member: &mut Member<TopicPartition>,
    commit: v1::subscribe_request::Commit,
    validation: CheckedCommit,
    previous: Option<MemberTransaction>,
) -> BoxFuture<'static, Result<CommitResult, ErrorInfo>> {
    let bytes = commit.encoded_len();
    let CheckedCommit {
        locally_valid,
        mut refused,
    } = validation;
    let v1::subscribe_request::Commit {
        request_id,
        offsets,
        ..
    } = commit;

    let all_refused_here = offsets.is_empty() && !refused.is_empty();
    let response = (!all_refused_here).then(|| {
        send_commit(
            services,
            caller,
            options,
            member,
            offsets.clone(),
            COMMIT_TIMEOUT,
        )
    });

    Box::pin(async move {
        if let Some(previous) = previous {
            previous.outcome.await?;
        }
        let mut committed = locally_valid;
        if let Some(response) = response {
            let refused_by_coordinator = match response.await {
                Ok(response) => response.refused,
                Err(error) => offsets
                    .iter()
                    .map(|offset| refused_offset(offset, error.code))
                    .collect(),
            };
            committed = without_refused(committed, &offsets, &refused_by_coordinator);
            refused.extend(refused_by_coordinator);
        }

        let answer = v1::subscribe_response::Committed {
            request_id,
            refused,
        };
        Ok(CommitResult {
            answer,
            bytes,
            committed,
        })
    })
}

/// Returns the entries of `locally_valid` that the coordinator did not refuse. `sent` lists the same offsets in the same
/// order, in the form in which they were sent to the coordinator.
fn without_refused(
    locally_valid: PartitionOffsets,
    sent: &[v1::OffsetToCommit],
    refused_by_coordinator: &[v1::RefusedOffset],
) -> PartitionOffsets {
    let refused_partitions: BTreeSet<_> = refused_by_coordinator
        .iter()
        .map(|offset| (&offset.topic, offset.partition))
        .collect();
    locally_valid
        .into_iter()
        .zip(sent)
        .filter(|(_, offset)| !refused_partitions.contains(&(&offset.topic, offset.partition)))
        .map(|(entry, _)| entry)
        .collect()
}

/// Commits the client's progress, or returns `None` if there is nothing to commit. The future resolves to an empty list
/// if the outcome is unknown, in which case the commit must be repeated.
pub(super) fn commit_progress(
    services: &GrpcServices,
    caller: &Caller,
    options: &SubscribeOptions,
    member: &mut Member<TopicPartition>,
    next_offsets: PartitionOffsets,
    max_time: Duration,
) -> Option<BoxFuture<'static, PartitionOffsets>> {
    if next_offsets.is_empty() {
        return None;
    }

    let image = caller.metadata();
    let offsets = next_offsets
        .iter()
        .filter_map(|(partition, (next, epoch))| {
            let topic = image.topic(partition.topic_id)?;
            Some(v1::OffsetToCommit {
                topic: topic.name.to_string(),
                topic_id: Some(partition.topic_id.as_bytes().to_vec().into()),
                partition: partition.partition.to_signed(),
                offset: Some(next.to_signed()),
                leader_epoch: epoch.map(LeaderEpoch::to_signed),
                metadata: String::new(),
            })
        });
    let offsets: Vec<_> = offsets.collect();
    if offsets.is_empty() {
        return Some(Box::pin(std::future::ready(next_offsets)));
    }

    let response = send_commit(services, caller, options, member, offsets, max_time);
    Some(Box::pin(async move {
        match timeout(max_time, response).await {
            // Refused offsets are not committed again, because the member has lost their partitions.
            Ok(Ok(_)) => next_offsets,
            Ok(Err(error)) if !error.code.is_retriable() => next_offsets,
            _ => Vec::new(),
        }
    }))
}

#[cfg(test)]
mod tests {
    use quorate_types::{Offset, PartitionId, TopicId};

    use super::*;

    #[test]
    fn a_waiting_transaction_takes_over_later_commits_of_the_same_epoch() {
        let commit = |member_epoch, partition, offset| v1::ProduceTransactionRequest {
            writes: vec![v1::ProduceRequest::default()],
            offsets: Some(v1::CommitOffsetsRequest {
                member_epoch,
                commit_seq: Some(offset as u64),
                offsets: vec![v1::OffsetToCommit {
                    partition,
                    offset: Some(offset),
                    ..v1::OffsetToCommit::default()
                }],
                ..v1::CommitOffsetsRequest::default()
            }),
            ..v1::ProduceTransactionRequest::default()
        };
        let transaction = MemberTransaction {
            waiting: Arc::new(Mutex::new(Some(commit(1, 0, 5)))),
            outcome: std::future::pending().boxed().shared(),
        };
        assert!(transaction.try_merge(&mut commit(1, 1, 6)));
        assert!(transaction.try_merge(&mut commit(1, 0, 7)));
        assert!(!transaction.try_merge(&mut commit(2, 0, 8)));
        let begun = transaction.waiting.lock().take().unwrap();
        let merged = begun.offsets.unwrap();
        let offsets = merged.offsets.iter().map(|it| (it.partition, it.offset));
        assert!(offsets.eq([(1, Some(6)), (0, Some(7))]));
        assert_eq!((begun.writes.len(), merged.commit_seq), (3, Some(7)));
        assert!(!transaction.try_merge(&mut commit(1, 0, 9)));
    }

    #[test]
    fn what_the_coordinator_refuses_is_not_committed() {
        let topic = TopicId::from_bytes([1; 16]);
        let commit = |number: u32| v1::OffsetToCommit {
            topic: "t".to_owned(),
            partition: PartitionId::new(number).to_signed(),
            ..v1::OffsetToCommit::default()
        };
        let place = |number| {
            let at = TopicPartition::new(topic, PartitionId::new(number));
            (at, (Offset::new(5), None))
        };
        let refused = [refused_offset(&commit(1), ErrorCode::PartitionNotOwned)];
        let locally_valid = vec![place(0), place(1), place(2)];
        let committed =
            without_refused(locally_valid, &[commit(0), commit(1), commit(2)], &refused);
        assert_eq!(committed, [place(0), place(2)]);
    }
}
