//! The path of offset commits to the metadata quorum. A commit is split into parts that fit into a proposal, the parts of
//! many commits are proposed together, and each caller gets a result for each of its offsets.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_group::{CommitSender, GroupError};
use quorate_metadata::{
    Command, Committer, GroupClaim, OffsetCommit, OffsetToCommit, Outcome, RefusedItem, Tenant,
};
use quorate_net::SharedPermit;
use quorate_quorum::{ProposeError, QuorumHandle};
use quorate_types::{CoordinatorEpoch, ErrorCode, GroupId, MemberId};
use tokio::sync::oneshot;

use crate::quorum::accumulator::Size;

/// The limits of one part. A proposal holds several parts.
const PART_ITEMS: usize = 1_000;
const PART_BYTES: usize = 128 << 10;
/// Approximate size of a commit in the metadata log, without its names and offsets.
const COMMIT_OVERHEAD: usize = 160;
/// The timeout for proposing commits. A caller with a shorter timeout stops waiting earlier.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// A commit of offsets for one consumer group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommitCall {
    /// The group.
    pub group: GroupId,
    /// The committing member. `None` for a client outside the group, which is allowed only if the group is empty.
    pub committer: Option<Committer>,
    /// The offsets, at most one per partition.
    pub offsets: Vec<OffsetToCommit>,
    /// How long to wait for the quorum.
    pub timeout: Duration,
    /// The tenant that commits.
    pub tenant: Tenant,
}

/// The refused offsets, by their index in the call.
pub type RefusedOffsets = Vec<(usize, ErrorCode)>;

/// A part of a [`CommitCall`].
pub(crate) struct CommitPart {
    pub(crate) group: GroupId,
    pub(crate) committer: Option<Committer>,
    pub(crate) offsets: Vec<OffsetToCommit>,
    pub(crate) reply_tx: oneshot::Sender<Result<RefusedOffsets, GroupError>>,
    /// Held until the response. It bounds the bytes of pending commits, and identifies their tenant.
    pub(crate) memory: SharedPermit,
}

impl CommitPart {
    pub(crate) fn sender(&self) -> CommitSender {
        CommitSender::new(&self.group, self.committer.as_ref())
    }
}

/// A part that this node may propose, at this coordinator epoch.
pub(crate) struct AcceptedPart {
    pub(crate) part: CommitPart,
    pub(crate) epoch: CoordinatorEpoch,
    /// The tenant that is charged for the group.
    pub(crate) claim: Option<GroupClaim>,
    /// The order of arrival at the coordinator. Set only if the client gave the commit no sequence number.
    pub(crate) arrival_order: Option<u64>,
}

/// The outcome of a proposal of commits.
pub(crate) struct CommitOutcome {
    pub(crate) parts: Vec<ProposedPart>,
    pub(crate) outcome: Result<Vec<RefusedItem>, ProposeError>,
}

/// The information about a proposed part that is needed to respond to its caller.
pub(crate) struct ProposedPart {
    pub(crate) group: GroupId,
    member: Option<MemberId>,
    items: usize,
    reply_tx: oneshot::Sender<Result<RefusedOffsets, GroupError>>,
    _memory: SharedPermit,
}

/// An upper bound on the size of an offset in the metadata log.
fn offset_bytes(offset: &OffsetToCommit) -> usize {
    quorate_metadata::offset_bytes(&offset.metadata) as usize
}

pub(crate) fn commit_size(
    group: &GroupId,
    committer: Option<&Committer>,
    offsets: &[OffsetToCommit],
) -> Size {
    let member = committer.map_or(0, |committer| committer.member.as_str().len());
    let names = group.as_str().len() + member;
    Size {
        items: offsets.len(),
        bytes: COMMIT_OVERHEAD + names + offsets.iter().map(offset_bytes).sum::<usize>(),
    }
}

/// Splits offsets into parts that fit into a proposal, preserving their order.
pub(crate) fn split(offsets: Vec<OffsetToCommit>) -> Vec<Vec<OffsetToCommit>> {
    let mut parts = vec![Vec::new()];
    let mut part_bytes = 0;
    for offset in offsets {
        let bytes = offset_bytes(&offset);
        let is_full = |last: &Vec<_>| last.len() >= PART_ITEMS || part_bytes + bytes > PART_BYTES;
        if parts
            .last()
            .is_some_and(|last| !last.is_empty() && is_full(last))
        {
            parts.push(Vec::new());
            part_bytes = 0;
        }

        part_bytes += bytes;
        if let Some(last) = parts.last_mut() {
            last.push(offset);
        }
    }
    parts
}

/// Proposes parts of several calls as one command.
pub(crate) async fn propose(quorum: QuorumHandle, accepted: Vec<AcceptedPart>) -> CommitOutcome {
    let mut parts = Vec::with_capacity(accepted.len());
    let commits = accepted.into_iter().map(|commit| {
        let AcceptedPart {
            part,
            epoch,
            claim,
            arrival_order,
        } = commit;
        parts.push(ProposedPart {
            group: part.group.clone(),
            member: part
                .committer
                .as_ref()
                .map(|committer| committer.member.clone()),
            items: part.offsets.len(),
            reply_tx: part.reply_tx,
            _memory: part.memory,
        });
        OffsetCommit {
            group: part.group,
            coordinator_epoch: epoch,
            committer: part.committer,
            offsets: part.offsets,
            arrival_order,
            claim,
        }
    });

    let command = Command::CommitOffsets {
        commits: commits.collect(),
    };

    let outcomes = quorum.propose(vec![command], PROPOSE_TIMEOUT).await;
    let outcome = outcomes.map(|outcomes| match outcomes.into_iter().next() {
        Some(Outcome::ItemResults { refused }) => refused,
        // The whole command was refused, and so was every offset in it.
        Some(Outcome::Refused(refusal)) => refuse_all(&parts, refusal.code),
        _ => refuse_all(&parts, ErrorCode::UnknownServerError),
    });
    CommitOutcome { parts, outcome }
}

/// Refuses every offset of every part. In a [`RefusedItem`], `group` is the index of the part, and `item` is the index
/// of the offset in that part.
fn refuse_all(parts: &[ProposedPart], code: ErrorCode) -> Vec<RefusedItem> {
    let refusals = (0..).zip(parts).flat_map(|(group, part)| {
        let items = (0..).take(part.items);
        items.map(move |item| RefusedItem { group, item, code })
    });
    refusals.collect()
}

impl CommitOutcome {
    /// Responds to every caller. `not_coordinator` builds the error for a group that another node coordinates.
    pub(crate) fn send_replies(self, not_coordinator: impl Fn(&GroupId) -> GroupError) {
        let refusals = match self.outcome {
            Ok(refusals) => refusals,
            Err(_undecided) => {
                for part in self.parts {
                    let _gone = part.reply_tx.send(Err(GroupError::Undecided));
                }
                return;
            }
        };

        let mut by_part: BTreeMap<u32, RefusedOffsets> = BTreeMap::new();
        for RefusedItem { group, item, code } in refusals {
            by_part
                .entry(group)
                .or_default()
                .push((item as usize, code));
        }

        for (number, part) in (0..).zip(self.parts) {
            let refusals = by_part.remove(&number).unwrap_or_default();
            let result = match whole_commit_error(&part, &refusals, &not_coordinator) {
                Some(error) => Err(error),
                None => Ok(refusals),
            };
            let _gone = part.reply_tx.send(result);
        }
    }
}

/// The error for a commit that was refused as a whole, because of its sender or its coordinator rather than its offsets.
fn whole_commit_error(
    part: &ProposedPart,
    refusals: &RefusedOffsets,
    not_coordinator: impl Fn(&GroupId) -> GroupError,
) -> Option<GroupError> {
    let (_, code) = refusals.first()?;
    match code {
        ErrorCode::NotCoordinator => Some(not_coordinator(&part.group)),
        ErrorCode::NonEmptyGroup => Some(GroupError::NonEmpty),
        ErrorCode::GroupIdNotFound | ErrorCode::UnknownMemberId => {
            let member = part.member.clone();
            Some(member.map_or_else(
                || GroupError::UnknownGroup(part.group.clone()),
                GroupError::UnknownMember,
            ))
        }
        _ => None,
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail where it stands")]
mod tests {
    use quorate_net::SharedLimit;
    use quorate_types::{Offset, PartitionId, TopicId, TopicPartition};

    use super::*;

    fn offset(partition: u32, metadata: &str) -> OffsetToCommit {
        OffsetToCommit {
            partition: TopicPartition::new(
                TopicId::from_bytes([1; 16]),
                PartitionId::new(partition),
            ),
            offset: Some(Offset::new(7).into()),
            leader_epoch: None,
            metadata: metadata.to_owned(),
        }
    }

    #[test]
    fn a_large_commit_is_split_in_order() {
        let offsets: Vec<_> = (0..2_500).map(|number| offset(number, "")).collect();
        let parts = split(offsets.clone());
        assert!(parts.iter().all(|part| part.len() <= PART_ITEMS));
        assert!(
            parts
                .iter()
                .all(|part| part.iter().map(offset_bytes).sum::<usize>() <= PART_BYTES)
        );
        assert_eq!(parts.concat(), offsets);
        // Text with control characters is a third longer in the metadata log.
        let control = "\u{1}".repeat(4_096);
        let parts = split((0..100).map(|number| offset(number, &control)).collect());
        assert_eq!(parts.iter().map(Vec::len).max(), Some(22));
        assert_eq!(split(vec![offset(0, "")]).len(), 1);
    }

    type Answer = Result<RefusedOffsets, GroupError>;

    fn proposed(member: Option<&str>) -> (ProposedPart, oneshot::Receiver<Answer>) {
        let (reply_tx, receiver) = oneshot::channel();
        let memory = SharedLimit::new(1)
            .try_acquire(&Tenant::Privileged, 1)
            .unwrap();
        let part = ProposedPart {
            group: GroupId::new("g").unwrap(),
            member: member.map(|id| MemberId::new(id).unwrap()),
            items: 2,
            reply_tx,
            _memory: memory,
        };
        (part, receiver)
    }

    #[test]
    fn every_caller_gets_the_errors_of_its_own_offsets() {
        let (first, mut first_answer) = proposed(Some("m"));
        let (second, mut second_answer) = proposed(Some("n"));
        let (third, mut third_answer) = proposed(Some("o"));
        let item = |group, item, code| RefusedItem { group, item, code };
        let outcome = CommitOutcome {
            parts: vec![first, second, third],
            outcome: Ok(vec![
                item(1, 1, ErrorCode::PartitionNotOwned),
                item(2, 0, ErrorCode::UnknownMemberId),
                item(2, 1, ErrorCode::UnknownMemberId),
            ]),
        };
        outcome.send_replies(|_| GroupError::CutOff);
        assert_eq!(first_answer.try_recv().unwrap(), Ok(vec![]));
        let refused = vec![(1, ErrorCode::PartitionNotOwned)];
        assert_eq!(second_answer.try_recv().unwrap(), Ok(refused));
        let unknown = GroupError::UnknownMember(MemberId::new("o").unwrap());
        assert_eq!(third_answer.try_recv().unwrap(), Err(unknown));
    }

    #[test]
    fn a_caller_learns_that_another_node_coordinates_or_that_the_outcome_is_unknown() {
        let (only, mut reply_rx) = proposed(None);
        let code = ErrorCode::NotCoordinator;
        let refused = CommitOutcome {
            outcome: Ok(refuse_all(std::slice::from_ref(&only), code)),
            parts: vec![only],
        };
        refused.send_replies(|_| GroupError::NotCoordinator { coordinator: None });
        let not_coordinator = GroupError::NotCoordinator { coordinator: None };
        assert_eq!(reply_rx.try_recv().unwrap(), Err(not_coordinator));
        let (only, mut reply_rx) = proposed(None);
        let unknown = CommitOutcome {
            parts: vec![only],
            outcome: Err(ProposeError::Unknown("late".to_owned())),
        };
        unknown.send_replies(|_| GroupError::CutOff);
        assert_eq!(reply_rx.try_recv().unwrap(), Err(GroupError::Undecided));
    }
}
