//! The API of the consumer groups that this node coordinates: heartbeats, offset commits and deletions. The metadata image
//! determines which groups those are.

pub(crate) mod offset_commits;
mod runner;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate_config::COMMIT_BYTES;
use quorate_group::{Answer, ClassicAnswer, ClassicRequest, GroupError, GroupTiming, Heartbeat};
use quorate_macros::boxed;
use quorate_metadata::{Shard, group_shard};
use quorate_net::SharedLimit;
use quorate_quorum::QuorumHandle;
use quorate_types::GroupId;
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

    /// Handles a member's heartbeat. The response arrives within the time that the heartbeat allows. A member that joins
    /// or leaves may have to wait up to 5 s for the quorum.
    ///
    /// # Errors
    /// [`GroupError`]. If the broker stops, it is [`GroupError::NotCoordinator`] without a node.
    #[boxed]
    pub async fn heartbeat(&self, heartbeat: Heartbeat) -> Result<Answer, GroupError> {
        let (answer, receiver) = oneshot::channel();
        let mail = GroupMail::Heartbeat { heartbeat, answer };
        self.request(mail, receiver).await
    }

    /// Handles a request of a classic group's member. A JoinGroup waits for the other members, a SyncGroup for the
    /// leader's assignments; both end at the members' rebalance timeout.
    ///
    /// # Errors
    /// [`GroupError`]. If the broker stops, it is [`GroupError::NotCoordinator`] without a node.
    #[boxed]
    pub async fn classic(&self, event: ClassicRequest) -> Result<ClassicAnswer, GroupError> {
        let (answer, receiver) = oneshot::channel();
        let mail = GroupMail::Classic { event, answer };
        self.request(mail, receiver).await
    }

    /// Deletes a group and its offsets. The group must have no members.
    ///
    /// # Errors
    /// [`GroupError`]; after [`GroupError::Undecided`] the group may still be deleted, now or later.
    #[boxed]
    pub async fn delete(&self, group: GroupId) -> Result<(), GroupError> {
        let (answer, receiver) = oneshot::channel();
        let deletion = self.request(GroupMail::Delete { group, answer }, receiver);
        match timeout(DELETE_TIMEOUT, deletion).await {
            Ok(result) => result.map(|_answer| ()),
            Err(_elapsed) => Err(GroupError::Undecided),
        }
    }

    /// The classic groups of this coordinator that are waiting for their members to join; empty if the broker stops.
    #[boxed]
    pub async fn rebalancing(&self) -> BTreeSet<GroupId> {
        let (answer, receiver) = oneshot::channel();
        let _stopped = self.inner.mail.send(GroupMail::Rebalancing(answer)).await;
        receiver.await.unwrap_or_default()
    }

    async fn request<T>(
        &self,
        mail: GroupMail,
        answer: oneshot::Receiver<Result<T, GroupError>>,
    ) -> Result<T, GroupError> {
        // If the runner has stopped, the mail is dropped, which closes the response channel.
        let _stopped = self.inner.mail.send(mail).await;
        let error = GroupError::NotCoordinator { coordinator: None };
        answer.await.unwrap_or(Err(error))
    }

    /// Commits offsets. Returns those that were refused; all others are committed.
    ///
    /// # Errors
    /// [`GroupError`] if the commit as a whole was refused. After [`GroupError::Undecided`] some offsets may
    /// be committed, now or later: repeat the call with the same `seq`, which commits nothing twice.
    #[boxed]
    pub async fn commit(&self, call: CommitCall) -> Result<RefusedOffsets, GroupError> {
        let inner = &self.inner;
        let size = commit_size(&call.group, call.by.as_ref(), &call.offsets);
        let mut memory = inner
            .commit_budget
            .try_acquire(&call.tenant, size.bytes)
            .ok_or(GroupError::Throttled)?;

        let offset_count = call.offsets.len();
        let parts = split(call.offsets);
        let mut answers = Vec::with_capacity(parts.len());
        let mut first_index = 0;
        for offsets in parts {
            let (answer, receiver) = oneshot::channel();
            let bytes = commit_size(&call.group, call.by.as_ref(), &offsets).bytes;
            answers.push((first_index, receiver));
            first_index += offsets.len();
            let part = CommitPart {
                group: call.group.clone(),
                by: call.by.clone(),
                offsets,
                answer,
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
            for (first_index, answer) in answers {
                // If the broker stops meanwhile, the part may already have been proposed.
                let part = answer.await.unwrap_or(Err(GroupError::Undecided))?;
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

    /// Waits until the group's coordinator epoch is newer than that of `previous`. The new coordinator may be the same node.
    #[boxed]
    pub async fn wait_for_new_coordinator(&self, group: &GroupId, previous: Shard) {
        let shard = group_shard(group).get() as usize;
        let mut coordinators = self.inner.coordinators.clone();
        let is_newer = |shards: &Coordinators| {
            shards
                .get(shard)
                .is_some_and(|current| current.epoch > previous.epoch)
        };
        if coordinators.wait_for(is_newer).await.is_err() {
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
