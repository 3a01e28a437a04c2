//! Takes requests about consumer groups to their coordinators. This node's image says which node that is.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_auth::{Operation, Resource};
use quorate_group::{Answer, ClassicAnswer, ClassicRequest, GroupError, GroupTiming, Heartbeat};
use quorate_macros::boxed;
use quorate_metadata::Shard;
use quorate_types::{ErrorCode, GroupId, RequestError};
use tokio::time::timeout;

use crate::caller::Groups;
use crate::calls::Route;
use crate::forward::{ForwardError, Retry};
use crate::gateway::Gateway;

/// How long this node's image may take to show the deletion of a group.
const IMAGE_TIMEOUT: Duration = Duration::from_secs(5);

impl<'a> Groups<'a> {
    /// Checks that the caller may do something to a group, which need not exist.
    ///
    /// # Errors
    /// `GROUP_AUTHORIZATION_FAILED`; `COORDINATOR_NOT_AVAILABLE` if no quorum confirms that.
    pub async fn authorize(self, operation: Operation, group: &str) -> Result<(), RequestError> {
        let allowed = self
            .caller
            .authorize(operation, Resource::group(group))
            .await;
        allowed.map_err(|error| match error.code {
            ErrorCode::LeaderNotAvailable => {
                RequestError::new(ErrorCode::CoordinatorNotAvailable, error.message)
            }
            _ => error,
        })
    }

    /// Whether the caller sees a group in lists.
    pub fn shows(self, group: &GroupId) -> bool {
        let resources = [Resource::CLUSTER, Resource::group(group.as_str())];
        resources
            .into_iter()
            .any(|it| self.caller.may(Operation::Describe, it))
    }

    /// The classic groups that this node coordinates and that wait for their members to join. Includes groups that the
    /// caller may not see.
    #[boxed('a)]
    pub async fn rebalancing(self) -> BTreeSet<GroupId> {
        self.gateway.broker().groups().rebalancing().await
    }

    /// The timeouts of groups.
    pub fn timing(self) -> &'a GroupTiming {
        self.gateway.broker().groups().timing()
    }

    /// Where a group's coordinator is, and the state of the group's shard that says so.
    ///
    /// # Errors
    /// `COORDINATOR_NOT_AVAILABLE`; `NOT_COORDINATOR` if another node coordinates the group and the request may not be
    /// passed on.
    pub fn coordinator(self, group: &GroupId) -> Result<(Route, Shard), RequestError> {
        let image = self.gateway.image();
        let shard = image.coordinator(group);
        let unavailable = || self.error(group, ErrorCode::CoordinatorNotAvailable);
        let node = shard.coordinator.ok_or_else(unavailable)?;
        if node == self.gateway.me() {
            return Ok((Route::Local, shard));
        }
        if !self.caller.may_forward() {
            return Err(self.error(group, ErrorCode::NotCoordinator));
        }
        let coordinator = image.broker(node).ok_or_else(unavailable)?;
        Ok((Route::Remote(coordinator.internal.clone()), shard))
    }

    /// Waits for the answer of a coordinator on another node. Stops waiting when another node takes over the
    /// group's shard.
    ///
    /// # Errors
    /// The coordinator's; `COORDINATOR_NOT_AVAILABLE` if it does not answer, or `REQUEST_TIMED_OUT` if a retry is
    /// unsafe.
    pub async fn await_coordinator<T>(
        self,
        group: &GroupId,
        shard: Shard,
        retry: Retry,
        answer: impl Future<Output = Result<T, ForwardError>>,
    ) -> Result<T, RequestError> {
        let failed = tokio::select! {
            answer = answer => match answer {
                Ok(response) => return Ok(response),
                Err(ForwardError::Refused(error)) => return Err(error),
                Err(unanswered) => unanswered,
            },
            () = self.gateway.broker().groups().wait_for_new_coordinator(group, shard) => {
                let why = "another node coordinates the group now".to_owned();
                ForwardError::Unanswered { was_sent: true, why }
            }
        };
        Err(self
            .gateway
            .name_coordinator(failed.of_coordinator(retry), group))
    }

    /// Handles a request of a classic group's member. Clients find the coordinator themselves.
    ///
    /// # Errors
    /// `NOT_COORDINATOR` if another node coordinates the group; those of [`Self::group_error`].
    #[boxed('a)]
    pub async fn classic(self, event: ClassicRequest) -> Result<ClassicAnswer, RequestError> {
        let group = event.group().clone();
        self.authorize(Operation::Read, group.as_str()).await?;
        let (route, shard) = self.coordinator(&group)?;
        if route != Route::Local {
            return Err(self.error(&group, ErrorCode::NotCoordinator));
        }
        match self.gateway.broker().groups().classic(event).await {
            Ok(answer) => Ok(answer),
            Err(error) => Err(self.gateway.group_error(&group, shard, &error).await),
        }
    }

    /// Handles the heartbeat of a member. This node must coordinate the group; `shard` is what [`Self::coordinator`] has
    /// returned.
    ///
    /// # Errors
    /// What the coordinator refuses.
    #[boxed('a)]
    pub async fn heartbeat(self, beat: Heartbeat, shard: Shard) -> Result<Answer, RequestError> {
        let group = beat.group.clone();
        self.authorize(Operation::Read, group.as_str()).await?;
        for topic in beat.profile.iter().flat_map(|profile| &profile.topics) {
            self.caller
                .authorize(Operation::Read, Resource::topic(topic.as_str()))
                .await?;
        }
        match self.gateway.broker().groups().heartbeat(beat).await {
            Ok(answer) => Ok(answer),
            Err(error) => Err(self.gateway.group_error(&group, shard, &error).await),
        }
    }

    /// Deletes a group without members, and its offsets. Then this node's image soon lacks it, too. This node must
    /// coordinate the group.
    ///
    /// # Errors
    /// `NON_EMPTY_GROUP`, `GROUP_ID_NOT_FOUND`; `NOT_COORDINATOR` if another node coordinates the group.
    #[boxed('a)]
    pub async fn delete(self, group: &GroupId) -> Result<(), RequestError> {
        self.authorize(Operation::Delete, group.as_str()).await?;
        let (route, shard) = self.coordinator(group)?;
        if route != Route::Local {
            return Err(self.error(group, ErrorCode::NotCoordinator));
        }
        let gateway = self.gateway;
        let deleted_epoch = gateway.image().group(group).map(|deleted| deleted.epoch);
        if let Err(error) = gateway.broker().groups().delete(group.clone()).await {
            return Err(gateway.group_error(group, shard, &error).await);
        }
        let mut images = gateway.quorum().images();
        // A group that was created again under this id has another epoch.
        let gone = images.wait_for(|image| {
            let current = image.group(group);
            current.is_none_or(|found| Some(found.epoch) != deleted_epoch)
        });
        // The group is deleted, even if this node's image lags.
        let _lag = timeout(IMAGE_TIMEOUT, gone).await;
        Ok(())
    }

    /// An error for a group that this node does not coordinate, with the coordinator if this node
    /// knows it.
    pub fn error(self, group: &GroupId, code: ErrorCode) -> RequestError {
        self.gateway.coordinator_error(group, code)
    }
}

impl Gateway {
    /// An error for a group that this node does not coordinate, with the coordinator if this node
    /// knows it.
    pub(crate) fn coordinator_error(&self, group: &GroupId, code: ErrorCode) -> RequestError {
        let message = match code {
            ErrorCode::NotCoordinator => {
                format!("node {} does not coordinate the group {group}", self.me())
            }
            _ => format!("the coordinator of group {group} is not available"),
        };
        self.name_coordinator(RequestError::new(code, message), group)
    }

    /// Adds the group's coordinator to an error, if this node knows it.
    #[must_use]
    pub(crate) fn name_coordinator(&self, error: RequestError, group: &GroupId) -> RequestError {
        let image = self.image();
        let coordinator = image.coordinator(group).coordinator;
        let elsewhere = coordinator.filter(|node| *node != self.me());
        let known = elsewhere.and_then(|node| image.broker(node));
        RequestError {
            coordinator: known.map(|broker| Box::new((broker.node, broker.client.clone()))),
            ..error
        }
    }

    /// The error that this node returns as the group's coordinator. A final one is returned only if this node
    /// has coordinated the group since its shard was in this state (R18).
    pub(crate) async fn group_error(
        &self,
        group: &GroupId,
        shard: Shard,
        error: &GroupError,
    ) -> RequestError {
        let told = RequestError::new(error.code(), error.to_string());
        match error {
            GroupError::NotCoordinator { .. } => self.name_coordinator(told, group),
            _ if told.code.is_retriable() => told,
            // A former coordinator does not know the members that have joined since.
            _ => match self.confirm_coordinating(group, shard).await {
                Ok(()) => told,
                Err(replaced) => replaced,
            },
        }
    }
}
