//! The API of the consumer groups that this node coordinates: heartbeats, offset commits and deletions. The metadata image
//! determines which groups those are.

pub(crate) mod expiries;
pub(crate) mod offset_commits;
mod runner;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quorate_config::COMMIT_BYTES;
use quorate_group::{
    Answer, ClassicAnswer, ClassicRequest, GroupError, GroupTiming, Heartbeat, RebalancingMembers,
};
use quorate_macros::boxed;
use quorate_metadata::group_shard;
use quorate_net::SharedLimit;
use quorate_quorum::QuorumHandle;
use quorate_types::{CoordinatorEpoch, GroupId};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::timeout;

use crate::clock::{Clock, ControllerContact};
use crate::groups::offset_commits::{CommitCall, CommitPart, RefusedOffsets, commit_size, split};
use crate::groups::runner::{CAPACITY, Coordinators, GroupMail, GroupRunner};
use crate::metrics::Queue;

/// How long a deletion waits for its outcome. After that the caller may retry.
const DELETE_TIMEOUT: Duration = Duration::from_secs(5);

/// The groups that this node coordinates. Cheap to clone.
#[derive(Clone)]
pub struct Groups {
    inner: Arc<GroupsInner>,
}

struct GroupsInner {
    timing: GroupTiming,
    mail: mpsc::Sender<GroupMail>,
    commit_budget: SharedLimit,
    coordinators: watch::Receiver<Coordinators>,
}

impl Groups {
    /// Returns the API, the runner behind it, and the runner's inbox. The caller must spawn the runner.
    pub(crate) fn new(
        quorum: QuorumHandle,
        clock: Clock,
        contact: ControllerContact,
        timing: GroupTiming,
    ) -> (Self, GroupRunner, mpsc::Receiver<GroupMail>) {
        let (mail, inbox) = mpsc::channel(CAPACITY);
        let (coordinators_sender, coordinators) = watch::channel(Coordinators::default());
        let runner = GroupRunner {
            quorum,
            clock,
            contact,
            timing,
            coordinators: coordinators_sender,
        };

        let inner = GroupsInner {
            timing,
            mail,
            commit_budget: SharedLimit::new(COMMIT_BYTES),
            coordinators,
        };
        let groups = Self {
            inner: Arc::new(inner),
        };
        (groups, runner, inbox)
    }

    /// Timings and limits of groups.
    pub fn timing(&self) -> &GroupTiming {
        &self.inner.timing
    }

    /// Handles a member's heartbeat. Responds within the maximum wait time in the request ([`Heartbeat::wait`]), except
    /// that a member that joins or leaves may have to wait up to 5 s for the metadata quorum.
    ///
    /// # Errors
    /// [`GroupError`]. If the broker stops, it is [`GroupError::NotCoordinator`] without a node.
    #[boxed]
    pub async fn heartbeat(&self, heartbeat: Heartbeat) -> Result<Answer, GroupError> {
        let (reply_tx, reply_rx) = oneshot::channel();
        let mail = GroupMail::Heartbeat {
            heartbeat,
            reply_tx,
        };
        self.request(mail, reply_rx).await
    }

    /// Handles a request of a classic group's member. A JoinGroup waits for the other members, a SyncGroup for the
    /// leader's assignments; both end at the members' rebalance timeout.
    ///
    /// # Errors
    /// [`GroupError`]. If the broker stops, it is [`GroupError::NotCoordinator`] without a node.
    #[boxed]
    pub async fn handle_classic_request(
        &self,
        request: ClassicRequest,
    ) -> Result<ClassicAnswer, GroupError> {
        let (reply_tx, reply_rx) = oneshot::channel();
        let mail = GroupMail::Classic { request, reply_tx };
        self.request(mail, reply_rx).await
    }

    /// Deletes a group and its offsets. The group must have no members.
    ///
    /// # Errors
    /// [`GroupError`]; after [`GroupError::Undecided`] the group may still be deleted, now or later.
    #[boxed]
    pub async fn delete(&self, group: GroupId) -> Result<(), GroupError> {
        let (reply_tx, reply_rx) = oneshot::channel();
        let deletion = self.request(GroupMail::Delete { group, reply_tx }, reply_rx);
        match timeout(DELETE_TIMEOUT, deletion).await {
            Ok(result) => result.map(|_answer| ()),
            Err(_elapsed) => Err(GroupError::Undecided),
        }
    }

    /// The classic groups of this coordinator that are waiting for their members to join; empty if the broker stops.
    #[boxed]
    pub async fn rebalancing(&self) -> BTreeSet<GroupId> {
        let (reply_tx, reply_rx) = oneshot::channel();
        let _stopped = self.inner.mail.send(GroupMail::Rebalancing(reply_tx)).await;
        reply_rx.await.unwrap_or_default()
    }

    /// The members of those `groups` that are [rebalancing](Self::rebalancing); empty if the broker stops.
    #[boxed]
    pub async fn rebalancing_members(
        &self,
        groups: Vec<GroupId>,
    ) -> BTreeMap<GroupId, RebalancingMembers> {
        let (reply_tx, reply_rx) = oneshot::channel();
        let mail = GroupMail::RebalancingMembers { groups, reply_tx };
        let _stopped = self.inner.mail.send(mail).await;
        reply_rx.await.unwrap_or_default()
    }

    async fn request<T>(
        &self,
        mail: GroupMail,
        reply_rx: oneshot::Receiver<Result<T, GroupError>>,
    ) -> Result<T, GroupError> {
        // If the runner has stopped, the mail is dropped, which closes the response channel.
        let _stopped = self.inner.mail.send(mail).await;
        let error = GroupError::NotCoordinator { coordinator: None };
        reply_rx.await.unwrap_or(Err(error))
    }

    /// Commits offsets. Returns those that were refused; all others are committed.
    ///
    /// # Errors
    /// [`GroupError`] if the commit as a whole was refused. After [`GroupError::Undecided`] some offsets may
    /// be committed, now or later: repeat the call with the same `seq`, which commits nothing twice.
    #[boxed]
    pub async fn commit(&self, call: CommitCall) -> Result<RefusedOffsets, GroupError> {
        let inner = &self.inner;
        let size = commit_size(&call.group, call.committer.as_ref(), &call.offsets);
        let mut memory = inner
            .commit_budget
            .try_acquire(&call.tenant, size.bytes)
            .ok_or(GroupError::Throttled)?;

        let offset_count = call.offsets.len();
        let parts = split(call.offsets);
        let mut pending_replies = Vec::with_capacity(parts.len());
        let mut first_index = 0;
        for offsets in parts {
            let (reply_tx, reply_rx) = oneshot::channel();
            let bytes = commit_size(&call.group, call.committer.as_ref(), &offsets).bytes;
            pending_replies.push((first_index, reply_rx));
            first_index += offsets.len();
            let part = CommitPart {
                group: call.group.clone(),
                committer: call.committer.clone(),
                offsets,
                reply_tx,
                memory: memory.split(bytes),
            };
            let _stopped = inner.mail.send(GroupMail::Commit(part)).await;
        }

        // The caller treats every offset that is not reported as refused as committed, so none may be left out.
        assert_eq!(
            first_index, offset_count,
            "every offset of a commit must be in one of its parts"
        );

        let collect = async {
            let mut refusals = RefusedOffsets::new();
            for (first_index, reply_rx) in pending_replies {
                // If the broker stops meanwhile, the part may already have been proposed.
                let part = reply_rx.await.unwrap_or(Err(GroupError::Undecided))?;
                refusals.extend(
                    part.into_iter()
                        .map(|(item, code)| (first_index + item, code)),
                );
            }
            Ok(refusals)
        };
        timeout(call.timeout, collect)
            .await
            .unwrap_or(Err(GroupError::Undecided))
    }

    /// Waits until the group's coordinator epoch is newer than `previous_epoch`. The new coordinator may be the same
    /// node.
    #[boxed]
    pub async fn wait_for_new_coordinator(
        &self,
        group: &GroupId,
        previous_epoch: CoordinatorEpoch,
    ) {
        // Groups are divided into shards, and each shard has one coordinator.
        let shard_index = group_shard(group).get() as usize;
        let mut coordinators_rx = self.inner.coordinators.clone();
        let is_newer = |coordinators: &Coordinators| {
            coordinators
                .get(shard_index)
                .is_some_and(|current| current.epoch > previous_epoch)
        };
        if coordinators_rx.wait_for(is_newer).await.is_err() {
            // The broker has stopped, so no change will be seen here.
            std::future::pending::<()>().await;
        }
    }

    pub(crate) fn queues(&self) -> [Queue; 2] {
        let inner = &self.inner;
        [
            Queue {
                name: "group_requests",
                used: CAPACITY.saturating_sub(inner.mail.capacity()),
                limit: CAPACITY,
            },
            Queue {
                name: "commit_bytes",
                used: inner.commit_budget.used(),
                limit: COMMIT_BYTES,
            },
        ]
    }
}
