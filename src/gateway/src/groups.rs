//! Routes consumer group requests to the group's coordinator, which it finds in this node's image.

pub(crate) mod offsets;
pub(crate) mod patterns;
pub(crate) mod queues;
mod settings;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_auth::{Operation, Resource};
use quorate_group::{
    Answer, ClassicAnswer, ClassicRequest, GroupError, GroupTiming, Heartbeat, Leave,
    RebalancingMembers,
};
use quorate_macros::boxed;
use quorate_metadata::{Group, Shard};
use quorate_types::{ErrorCode, GroupEpoch, GroupId, RequestError};
use tokio::time::timeout;

use crate::caller::Groups;
use crate::calls::Route;
use crate::forward::{ForwardError, Retry};
use crate::gateway::Gateway;

/// How long this node's image may take to show the deletion of a group.
const IMAGE_TIMEOUT: Duration = Duration::from_secs(5);

impl<'a> Groups<'a> {
    /// Checks that the caller may perform an operation on a group, which need not exist.
    ///
    /// # Errors
    /// `GROUP_AUTHORIZATION_FAILED`; `COORDINATOR_NOT_AVAILABLE` if the quorum cannot confirm the denial.
    pub async fn authorize(self, operation: Operation, group: &str) -> Result<(), RequestError> {
        let result = self
            .caller
            .authorize(operation, Resource::group(group))
            .await;
        result.map_err(|error| match error.code {
            ErrorCode::LeaderNotAvailable => {
                RequestError::new(ErrorCode::CoordinatorNotAvailable, error.message)
            }
            _ => error,
        })
    }

    /// Whether a group appears in the caller's lists.
    pub fn is_visible(self, group: &GroupId) -> bool {
        let resources = [Resource::CLUSTER, Resource::group(group.as_str())];
        resources
            .into_iter()
            .any(|resource| self.caller.may(Operation::Describe, resource))
    }

    /// The classic groups that this node coordinates and that are waiting for their members to join. The result
    /// includes groups that the caller may not see.
    #[boxed('a)]
    pub async fn rebalancing(self) -> BTreeSet<GroupId> {
        self.gateway.broker().groups().rebalancing().await
    }

    /// The members of those `groups` that are [rebalancing](Self::rebalancing). The caller must have been authorized to
    /// describe them.
    #[boxed('a)]
    pub async fn rebalancing_members(
        self,
        groups: Vec<GroupId>,
    ) -> BTreeMap<GroupId, RebalancingMembers> {
        self.gateway
            .broker()
            .groups()
            .rebalancing_members(groups)
            .await
    }

    /// The timeouts that apply to groups.
    pub fn timing(self) -> &'a GroupTiming {
        self.gateway.broker().groups().timing()
    }

    /// The route to a group's coordinator. Groups are hashed to shards, each of which has one coordinator, and this also
    /// returns the state of the group's shard.
    ///
    /// # Errors
    /// `COORDINATOR_NOT_AVAILABLE`; `NOT_COORDINATOR` if another node coordinates the group and the request may not be
    /// forwarded.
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

    /// Waits for the response of a coordinator on another node. Stops waiting if the group's shard gets a new
    /// coordinator.
    ///
    /// # Errors
    /// The coordinator's error. If it does not respond, `COORDINATOR_NOT_AVAILABLE`, or `REQUEST_TIMED_OUT` if a retry
    /// is unsafe.
    pub async fn await_coordinator<T>(
        self,
        group: &GroupId,
        shard: Shard,
        retry: Retry,
        response: impl Future<Output = Result<T, ForwardError>>,
    ) -> Result<T, RequestError> {
        let error = tokio::select! {
            response = response => match response {
                Ok(response) => return Ok(response),
                Err(ForwardError::Refused(error)) => return Err(error),
                Err(error) => error,
            },
            () = self.gateway.broker().groups().wait_for_new_coordinator(group, shard.epoch) => {
                let why = "another node coordinates the group now".to_owned();
                ForwardError::Unanswered { was_sent: true, why }
            }
        };

        Err(self
            .gateway
            .name_coordinator(error.into_coordinator_error(retry), group))
    }

    /// Handles a request from a member of a classic group. It is never forwarded: such clients find the coordinator.
    ///
    /// # Errors
    /// `NOT_COORDINATOR` if another node coordinates the group; the coordinator's error.
    #[boxed('a)]
    pub async fn handle_classic_request(
        self,
        request: ClassicRequest,
    ) -> Result<ClassicAnswer, RequestError> {
        let group = request.group().clone();
        self.authorize(Operation::Read, group.as_str()).await?;

        let (route, shard) = self.coordinator(&group)?;
        if route != Route::Local {
            return Err(self.error(&group, ErrorCode::NotCoordinator));
        }

        match self
            .gateway
            .broker()
            .groups()
            .handle_classic_request(request)
            .await
        {
            Ok(answer) => Ok(answer),
            Err(error) => Err(self.gateway.group_error(&group, shard, &error).await),
        }
    }

    /// Handles a member's heartbeat. This node must be the group's coordinator, and `shard` must come from
    /// [`Self::coordinator`].
    ///
    /// # Errors
    /// Those of [`Self::authorize`]; `TOPIC_AUTHORIZATION_FAILED`; the coordinator's error.
    #[boxed('a)]
    pub async fn heartbeat(
        self,
        heartbeat: Heartbeat,
        shard: Shard,
    ) -> Result<Answer, RequestError> {
        let group = heartbeat.group.clone();
        self.authorize(Operation::Read, group.as_str()).await?;
        self.authorize_subscription(&heartbeat).await?;

        // A worker must not count as joined before its queue has a position in each partition (Q15).
        let new_topics = queues::starts::new_topics(&self.gateway.image(), &heartbeat);
        if let Some(topics) = &new_topics {
            self.store_starts(&group, topics, None).await?;
        }

        let answer = match self.gateway.broker().groups().heartbeat(heartbeat).await {
            Ok(answer) => answer,
            Err(error) => return Err(self.gateway.group_error(&group, shard, &error).await),
        };
        // The positions could still be deleted while the queue had no workers.
        if let Some(topics) = &new_topics {
            self.store_starts(&group, topics, None).await?;
        }
        Ok(answer)
    }

    /// Checks that the caller may subscribe to the topics of a heartbeat (SEC-22).
    ///
    /// A Kafka client is refused each topic separately when it fetches, and keeps reading the others. As in Kafka, it
    /// therefore needs only Describe, and only when it adds a topic. A gRPC call fails as a whole, so its member must not
    /// take partitions that it cannot read.
    async fn authorize_subscription(self, heartbeat: &Heartbeat) -> Result<(), RequestError> {
        let Some(profile) = &heartbeat.profile else {
            return Ok(());
        };

        let image = self.caller.metadata();
        let members = image.consumer_members(&heartbeat.group);
        let member = members.and_then(|members| members.members.get(&heartbeat.member));
        let is_joining = heartbeat.epoch == GroupEpoch::ZERO && heartbeat.leave == Leave::None;
        for topic in &profile.topics {
            let resource = Resource::topic(topic.as_str());
            if profile.protocol.is_grpc() {
                self.caller.authorize(Operation::Read, resource).await?;
            } else if is_joining
                || member.is_none_or(|member| !member.profile.topics.contains(topic))
            {
                self.caller.authorize(Operation::Describe, resource).await?;
            }
        }
        Ok(())
    }

    /// Checks that the caller may describe all topics of a group whose partitions the coordinator assigns. Kafka checks the
    /// assigned topics. Checking the subscribed ones does not reveal which of them exist (SEC-26).
    ///
    /// # Errors
    /// `TOPIC_AUTHORIZATION_FAILED`.
    pub fn check_subscriptions_visible(self, group: &Group) -> Result<(), RequestError> {
        let members = group
            .members
            .consumer()
            .into_iter()
            .flat_map(|members| members.members.values());
        let topics: BTreeSet<_> = members.flat_map(|member| &member.profile.topics).collect();
        if topics.iter().all(|topic| {
            self.caller
                .may(Operation::Describe, Resource::topic(topic.as_str()))
        }) {
            return Ok(());
        }

        let message = "the group subscribes to a topic that this user may not describe";
        Err(RequestError::new(
            ErrorCode::TopicAuthorizationFailed,
            message,
        ))
    }

    /// Has the coordinator delete an empty group and its offsets. It then waits briefly for its image to show that.
    ///
    /// # Errors
    /// `NON_EMPTY_GROUP`, `GROUP_ID_NOT_FOUND`; those of [`Self::coordinator`] and [`Self::await_coordinator`].
    #[boxed('a)]
    pub async fn delete(self, group: &GroupId) -> Result<(), RequestError> {
        self.authorize(Operation::Delete, group.as_str()).await?;
        let (route, shard) = self.coordinator(group)?;
        let gateway = self.gateway;
        if let Route::Remote(coordinator) = route {
            let call = gateway
                .forward()
                .delete_group(&coordinator, group, self.caller.login());
            return self
                .await_coordinator(group, shard, Retry::Unsafe, call)
                .await;
        }

        let deleted_epoch = gateway.image().group(group).map(|group| group.epoch);
        if let Err(error) = gateway.broker().groups().delete(group.clone()).await {
            return Err(gateway.group_error(group, shard, &error).await);
        }

        let mut images = gateway.quorum().images();
        // A group that has since been recreated with the same ID has a different epoch.
        let deletion = images.wait_for(|image| {
            let current = image.group(group);
            current.is_none_or(|current| Some(current.epoch) != deleted_epoch)
        });
        // The deletion has succeeded even if this node's image lags behind.
        let _lag = timeout(IMAGE_TIMEOUT, deletion).await;
        Ok(())
    }

    /// The error for a group that this node cannot serve. It includes the coordinator's address if that is known.
    pub fn error(self, group: &GroupId, code: ErrorCode) -> RequestError {
        self.gateway.coordinator_error(group, code)
    }
}

impl Gateway {
    /// The error for a group that this node cannot serve. It includes the coordinator's address if that is known.
    pub(crate) fn coordinator_error(&self, group: &GroupId, code: ErrorCode) -> RequestError {
        let message = match code {
            ErrorCode::NotCoordinator => {
                format!("node {} does not coordinate the group {group}", self.me())
            }
            _ => format!("the coordinator of group {group} is not available"),
        };
        self.name_coordinator(RequestError::new(code, message), group)
    }

    /// Adds the group's coordinator to an error, if it is known and is another node.
    #[must_use]
    pub(crate) fn name_coordinator(&self, error: RequestError, group: &GroupId) -> RequestError {
        let image = self.image();
        let coordinator = image.coordinator(group).coordinator;
        let broker = coordinator
            .filter(|node| *node != self.me())
            .and_then(|node| image.broker(node));
        RequestError {
            coordinator: broker.map(|broker| Box::new((broker.node, broker.client.clone()))),
            ..error
        }
    }

    /// Converts an error of the local coordinator into the client's error. A non-retriable error is returned only
    /// after the quorum confirms that this node has been the coordinator since `shard` was looked up (R18).
    pub(crate) async fn group_error(
        &self,
        group: &GroupId,
        shard: Shard,
        error: &GroupError,
    ) -> RequestError {
        let request_error = RequestError::new(error.code(), error.to_string());
        tracing::debug!(
            group = group.as_str(),
            code = error.code().name(),
            reason = request_error.message,
            "a request failed"
        );

        match error {
            GroupError::NotCoordinator { .. } => self.name_coordinator(request_error, group),
            _ if request_error.code.is_retriable() => request_error,
            // A coordinator that has been replaced does not know the members that have joined since.
            _ => match self.confirm_coordinating(group, shard).await {
                Ok(()) => request_error,
                Err(error) => error,
            },
        }
    }
}
