//! Validates and commits the offsets of consumer groups.
//!
//! A commit has at most [`MAX_OFFSETS`] offsets, and [`NamedOffset::check_metadata`] limits the metadata of each.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_auth::Operation;
use quorate_broker::{CommitCall, RefusedOffsets};
use quorate_macros::boxed;
use quorate_metadata::{Committer, OffsetToCommit, TransactionOffsets};
use quorate_types::{ErrorCode, GroupId, RequestError, TopicPartition};

use crate::caller::Groups;
use crate::calls::{NamedOffset, Route};
use crate::forward::Retry;

/// The maximum number of offsets in one commit.
pub const MAX_OFFSETS: usize = 10_000;

/// A commit whose offsets this node has checked against its image.
struct CheckedCommit {
    offsets: Vec<OffsetToCommit>,
    /// For each entry of `offsets`, its index in the request.
    indexes: Vec<usize>,
    /// The request indexes of the rejected offsets, with their errors.
    refused: RefusedOffsets,
}

/// How current this node's image is known to be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Freshness {
    /// It may be out of date.
    Cached,
    /// The quorum has just confirmed it.
    Confirmed,
}

impl<'a> Groups<'a> {
    /// Validates a commit against this node's image. Rejects the offsets of partitions that do not exist, that the
    /// caller may not read, or that a gRPC member does not own. Denials are written to the audit log only if
    /// the image is confirmed.
    ///
    /// # Errors
    /// `INVALID_REQUEST`, `INVALID_TOPIC_EXCEPTION` and `OFFSET_METADATA_TOO_LARGE` reject the whole commit.
    fn check_commit(
        self,
        group: &GroupId,
        by: Option<&Committer>,
        offsets: &[NamedOffset<'_>],
        freshness: Freshness,
    ) -> Result<CheckedCommit, RequestError> {
        let invalid = |why: String| Err(RequestError::invalid(why));
        if offsets.is_empty() {
            return invalid("there are no offsets to commit".to_owned());
        }
        if offsets.len() > MAX_OFFSETS {
            let count = offsets.len();
            return invalid(format!(
                "the commit has {count} offsets, but the limit is {MAX_OFFSETS}"
            ));
        }

        let image = self.caller.metadata();
        let member = by.and_then(|committer| {
            let members = image.consumer_members(group)?;
            members.members.get(&committer.member)
        });
        // A Kafka client may commit for partitions that it does not own, depending on its epoch (G6).
        let is_owned = |partition: &TopicPartition| {
            member.is_none_or(|member| {
                !member.profile.protocol.is_grpc() || member.owned.contains_key(partition)
            })
        };
        let topics = self.caller.topics().for_operation(Operation::Read);

        let mut partitions = BTreeSet::new();
        let mut commit = CheckedCommit {
            offsets: Vec::with_capacity(offsets.len()),
            indexes: Vec::with_capacity(offsets.len()),
            refused: Vec::new(),
        };
        for (index, offset) in offsets.iter().enumerate() {
            offset.check_metadata()?;
            let lookup = topics
                .find_cached(offset.topic)
                .and_then(|topic| topics.find_cached_partition(topic, offset.partition));
            let partition = match lookup {
                Ok(partition) => partition.id,
                Err(error) if error.code == ErrorCode::InvalidTopic => return Err(error),
                Err(error) => {
                    if freshness == Freshness::Confirmed {
                        self.caller.note_refusal(&error);
                    }
                    commit.refused.push((index, error.code));
                    continue;
                }
            };

            if !partitions.insert(partition) {
                return invalid(format!("{} is listed twice", offset.partition_name()));
            }
            if !is_owned(&partition) {
                commit.refused.push((index, ErrorCode::PartitionNotOwned));
                continue;
            }

            commit.indexes.push(index);
            commit.offsets.push(OffsetToCommit {
                partition,
                offset: offset.offset,
                leader_epoch: offset.leader_epoch,
                metadata: offset.metadata.to_owned(),
            });
        }

        assert_eq!(
            commit.offsets.len() + commit.refused.len(),
            offsets.len(),
            "an offset that is neither proposed nor rejected would be reported as committed"
        );
        Ok(commit)
    }

    /// Validates offsets for a transaction. Returns the accepted offsets, and the rejected ones by their index in
    /// `offsets`. Any node can do this, because the quorum checks the group membership (TX-2).
    ///
    /// # Errors
    /// `INVALID_REQUEST`, `INVALID_TOPIC_EXCEPTION` and `OFFSET_METADATA_TOO_LARGE` reject all offsets; those of
    /// [`Self::authorize`].
    #[boxed('a)]
    pub async fn check_for_transaction(
        self,
        group: GroupId,
        committer: Option<Committer>,
        offsets: &[NamedOffset<'_>],
    ) -> Result<(TransactionOffsets, RefusedOffsets), RequestError> {
        self.authorize(Operation::Read, group.as_str()).await?;
        if offsets.iter().any(|offset| offset.offset.is_none()) {
            return Err(RequestError::invalid("a transaction cannot delete offsets"));
        }

        let mut commit =
            self.check_commit(&group, committer.as_ref(), offsets, Freshness::Cached)?;
        if !commit.refused.is_empty() {
            // The rejections may be due to a stale image, so check again with a fresh one.
            let unavailable = || self.error(&group, ErrorCode::CoordinatorNotAvailable);
            self.gateway.fresh_image().await.ok_or_else(unavailable)?;
            commit =
                self.check_commit(&group, committer.as_ref(), offsets, Freshness::Confirmed)?;
        }

        Ok((
            TransactionOffsets {
                group,
                committer,
                receiving_node: None,
                claim: Some(self.timing().claim_of(&self.caller.tenant())),
                offsets: commit.offsets,
            },
            commit.refused,
        ))
    }

    /// Has the group's coordinator commit offsets. Returns the rejected offsets by their index in
    /// `offsets`; all others have been committed. A commit with a sequence number is idempotent.
    ///
    /// # Errors
    /// `INVALID_REQUEST`, `INVALID_TOPIC_EXCEPTION`, `OFFSET_METADATA_TOO_LARGE`, `NOT_COORDINATOR` and the
    /// coordinator's errors reject the whole commit.
    #[boxed('a)]
    pub async fn commit(
        self,
        group: &GroupId,
        by: Option<Committer>,
        offsets: &[NamedOffset<'_>],
        timeout: Duration,
    ) -> Result<RefusedOffsets, RequestError> {
        let deletions = offsets
            .iter()
            .filter(|offset| offset.offset.is_none())
            .count();
        if deletions > 0 {
            self.authorize(Operation::Delete, group.as_str()).await?;
        }
        let only_deletes = deletions > 0 && deletions == offsets.len();
        if !only_deletes {
            self.authorize(Operation::Read, group.as_str()).await?;
        }

        let (route, shard) = self.coordinator(group)?;
        if let Route::Remote(coordinator) = route {
            let retry = match &by {
                Some(committer) if committer.sequence.is_some() => Retry::Safe,
                _ => Retry::Unsafe,
            };
            let forward = self.gateway.forward();
            let login = self.caller.login();
            let call = forward.commit_offsets(&coordinator, group, by, offsets, timeout, login);
            return self.await_coordinator(group, shard, retry, call).await;
        }

        let mut commit = self.check_commit(group, by.as_ref(), offsets, Freshness::Cached)?;
        if !commit.refused.is_empty() {
            // The rejections may be due to a stale image, so check again with a fresh one.
            self.gateway.confirm_coordinating(group, shard).await?;
            commit = self.check_commit(group, by.as_ref(), offsets, Freshness::Confirmed)?;
        }

        let mut rejections = commit.refused;
        if !commit.offsets.is_empty() {
            let call = CommitCall {
                group: group.clone(),
                committer: by,
                offsets: commit.offsets,
                timeout,
                tenant: self.caller.tenant(),
            };
            match self.gateway.broker().groups().commit(call).await {
                Ok(quorum_rejections) => {
                    let indexes = &commit.indexes;
                    let to_request_index = |(index, code)| Some((*indexes.get(index)?, code));
                    rejections.extend(quorum_rejections.into_iter().filter_map(to_request_index));
                }
                Err(error) => return Err(self.gateway.group_error(group, shard, &error).await),
            }
        }
        Ok(rejections)
    }
}
