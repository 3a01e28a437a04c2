//! Commits of a member: those that its client asks for, and those of `auto_commit`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use prost::Message;
use quorate_gateway::Caller;
use quorate_group::{Member, OffsetAndEpoch};
use quorate_proto::v1;
use quorate_types::{ErrorCode, LeaderEpoch, TopicPartition};
use quorate_wire::ErrorInfo;
use tokio::time::{Instant, timeout};

use super::options::SubscribeOptions;
use crate::edge::Edge;
use crate::groups::offsets::refused_offset;
use crate::produce_transaction::MAX_WRITES;
use crate::retry::with_retries;
use crate::status::invalid_request;

/// How often `auto_commit` commits the client's progress.
pub(super) const AUTO_COMMIT_INTERVAL: Duration = Duration::from_secs(1);
/// How long a client's commit is retried.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long one attempt may take. After that another node may have become the coordinator.
const ATTEMPT_TIMEOUT_MS: u32 = 10_000;

pub(super) type PartitionOffsets = Vec<(TopicPartition, OffsetAndEpoch)>;

/// The last transaction of a member. Later commits wait for it: if it fails, they would skip its input.
#[derive(Clone)]
pub(super) struct MemberTransaction {
    /// Its request, until it begins. Further commits join it meanwhile.
    waiting: Arc<Mutex<Option<v1::ProduceTransactionRequest>>>,
    outcome: Shared<BoxFuture<'static, Result<(), ErrorInfo>>>,
}

impl MemberTransaction {
    pub(super) fn has_ended(&self) -> bool {
        self.outcome.peek().is_some()
    }

    /// Takes over the writes and offsets of a later commit. Returns `false` if the transaction has begun, would become too
    /// large, or is for another epoch of the member.
    fn absorb(&self, later: &mut v1::ProduceTransactionRequest) -> bool {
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
        let replaced: BTreeSet<_> = new
            .offsets
            .iter()
            .map(|it| (&it.topic, it.partition))
            .collect();
        old.offsets
            .retain(|it| !replaced.contains(&(&it.topic, it.partition)));
        old.offsets.append(&mut new.offsets);
        old.commit_seq = new.commit_seq;
        request.writes.append(&mut later.writes);
        true
    }
}

/// A commit, as far as this node can check it without the coordinator.
pub(super) struct CheckedCommit {
    /// Offsets for the coordinator, in the order of the request.
    pub(super) accepted: PartitionOffsets,
    pub(super) refused: Vec<v1::RefusedOffset>,
}

/// The result of a client's commit.
pub(super) struct CommitResult {
    pub(super) answer: v1::subscribe_response::Committed,
    /// Size of the request, which counted against the call's limit until now.
    pub(super) bytes: usize,
    /// The offsets that the coordinator has acknowledged.
    pub(super) committed: PartitionOffsets,
}

/// A member's next commit. The sequence number makes retries safe.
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
    (edge, caller): (&Edge, &Caller),
    options: &SubscribeOptions,
    member: &mut Member<TopicPartition>,
    (requested, checked): (v1::subscribe_request::Commit, CheckedCommit),
    last: &mut Option<MemberTransaction>,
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
    }) = checked.refused.first()
    {
        let why = format!(
            "the offset of {topic}-{partition} cannot be committed ({reason}), so nothing was written; subscribe again"
        );
        return Err(ErrorInfo::new(ErrorCode::PartitionNotOwned, why));
    }
    let (bytes, request_id) = (requested.encoded_len(), requested.request_id);
    let mut request = v1::ProduceTransactionRequest {
        writes: requested.writes,
        offsets: (!requested.offsets.is_empty())
            .then(|| next_commit(options, member, requested.offsets)),
        ..v1::ProduceTransactionRequest::default()
    };
    let outcome = match last.as_ref().filter(|it| it.absorb(&mut request)) {
        Some(joined) => joined.outcome.clone(),
        None => {
            let waiting = Arc::new(Mutex::new(Some(request)));
            let (node, by, earlier, own) = (
                edge.clone(),
                caller.clone(),
                last.take(),
                Arc::clone(&waiting),
            );
            let made = async move {
                if let Some(before) = earlier {
                    before.outcome.await?;
                }
                let all = own.lock().take().unwrap_or_default();
                node.produce_in_transaction(all, &by).await.map(drop)
            };
            last.insert(MemberTransaction {
                waiting,
                outcome: made.boxed().shared(),
            })
            .outcome
            .clone()
        }
    };
    let answer = v1::subscribe_response::Committed {
        request_id,
        refused: Vec::new(),
    };
    let result = CommitResult {
        answer,
        bytes,
        committed: checked.accepted,
    };
    Ok(outcome.map(|done| done.map(|()| result)).boxed())
}

/// Commits offsets for a member.
fn send_commit(
    (edge, caller): (&Edge, &Caller),
    options: &SubscribeOptions,
    member: &mut Member<TopicPartition>,
    offsets: Vec<v1::OffsetToCommit>,
    max_time: Duration,
) -> impl Future<Output = Result<v1::CommitOffsetsResponse, ErrorInfo>> + Send + 'static {
    let request = next_commit(options, member, offsets);
    let (node, by) = (edge.clone(), caller.clone());
    let deadline = Instant::now() + max_time;
    async move { with_retries(Some(deadline), || node.commit_group_offsets(&request, &by)).await }
}

/// Commits for the client. If the whole request fails, each of its offsets is reported as refused.
pub(super) fn commit_for_client(
    (edge, caller): (&Edge, &Caller),
    options: &SubscribeOptions,
    member: &mut Member<TopicPartition>,
    (requested, checked): (v1::subscribe_request::Commit, CheckedCommit),
    earlier: Option<MemberTransaction>,
) -> BoxFuture<'static, Result<CommitResult, ErrorInfo>> {
    let bytes = requested.encoded_len();
    let CheckedCommit {
        mut accepted,
        mut refused,
    } = checked;
    let v1::subscribe_request::Commit {
        request_id,
        offsets,
        ..
    } = requested;
    let sending = (!offsets.is_empty() || refused.is_empty()).then(|| {
        send_commit(
            (edge, caller),
            options,
            member,
            offsets.clone(),
            COMMIT_TIMEOUT,
        )
    });
    Box::pin(async move {
        if let Some(before) = earlier {
            before.outcome.await?;
        }
        if let Some(response) = sending {
            let newly_refused = match response.await {
                Ok(answer) => answer.refused,
                Err(error) => {
                    let refused = offsets.iter().map(|it| refused_offset(it, error.code));
                    refused.collect()
                }
            };
            accepted = acknowledged(accepted, &offsets, &newly_refused);
            refused.extend(newly_refused);
        }
        let answer = v1::subscribe_response::Committed {
            request_id,
            refused,
        };
        Ok(CommitResult {
            answer,
            bytes,
            committed: accepted,
        })
    })
}

/// The offsets that were not refused.
fn acknowledged(
    accepted: PartitionOffsets,
    offsets: &[v1::OffsetToCommit],
    refused: &[v1::RefusedOffset],
) -> PartitionOffsets {
    let places: BTreeSet<_> = refused.iter().map(|it| (&it.topic, it.partition)).collect();
    accepted
        .into_iter()
        .zip(offsets)
        .filter(|(_, it)| !places.contains(&(&it.topic, it.partition)))
        .map(|(next, _)| next)
        .collect()
}

/// Commits the client's progress; `None` if there is nothing to commit. Resolves to nothing if the
/// coordinator has not decided the commit, so that it has to be repeated.
pub(super) fn commit_progress(
    (edge, caller): (&Edge, &Caller),
    options: &SubscribeOptions,
    member: &mut Member<TopicPartition>,
    next_offsets: PartitionOffsets,
    max_time: Duration,
) -> Option<BoxFuture<'static, PartitionOffsets>> {
    if next_offsets.is_empty() {
        return None;
    }
    let image = caller.metadata();
    let to_proto = |(partition, (next, epoch)): &(TopicPartition, OffsetAndEpoch)| {
        let topic = image.topic(partition.topic_id)?;
        Some(v1::OffsetToCommit {
            topic: topic.name.to_string(),
            topic_id: Some(partition.topic_id.as_bytes().to_vec().into()),
            partition: partition.partition.to_signed(),
            offset: Some(next.to_signed()),
            leader_epoch: epoch.map(LeaderEpoch::to_signed),
            metadata: String::new(),
        })
    };
    let offsets: Vec<_> = next_offsets.iter().filter_map(to_proto).collect();
    if offsets.is_empty() {
        return Some(Box::pin(std::future::ready(next_offsets)));
    }
    let response = send_commit((edge, caller), options, member, offsets, max_time);
    Some(Box::pin(async move {
        match timeout(max_time, response).await {
            // Refused offsets are not committed again: the member has lost their partitions.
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
        assert!(transaction.absorb(&mut commit(1, 1, 6)));
        assert!(transaction.absorb(&mut commit(1, 0, 7)));
        assert!(!transaction.absorb(&mut commit(2, 0, 8)));
        let begun = transaction.waiting.lock().take().unwrap();
        let merged = begun.offsets.unwrap();
        let offsets = merged.offsets.iter().map(|it| (it.partition, it.offset));
        assert!(offsets.eq([(1, Some(6)), (0, Some(7))]));
        assert_eq!((begun.writes.len(), merged.commit_seq), (3, Some(7)));
        assert!(!transaction.absorb(&mut commit(1, 0, 9)));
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
        let accepted = vec![place(0), place(1), place(2)];
        let committed = acknowledged(accepted, &[commit(0), commit(1), commit(2)], &refused);
        assert_eq!(committed, [place(0), place(2)]);
    }
}
