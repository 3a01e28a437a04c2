//! Forwards a request to the node that is responsible for it. The method and the message stay the same, and the
//! caller's identity travels in a header. The receiving node serves the request itself and does not forward it again.

pub(crate) mod peers;
pub(crate) mod retry;

use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use quorate_gateway::{Caller, PartitionMetadata, Retry};
use quorate_metadata::Shard;
use quorate_types::{Endpoint, GroupId};
use quorate_wire::ErrorInfo;

use crate::forwarding::peers::NETWORK_TIMEOUT;
use crate::services::GrpcServices;

/// Returns the topic ID to put into a forwarded request. It prevents the other node from confusing the topic with an
/// older one of the same name.
pub(crate) fn topic_id_of(partition: &PartitionMetadata) -> Option<Bytes> {
    Some(Bytes::copy_from_slice(partition.id.topic_id.as_bytes()))
}

/// The coordinator of a group, if it is on another node.
pub(crate) struct RemoteCoordinator<'a> {
    pub(crate) endpoint: &'a Endpoint,
    pub(crate) group: &'a GroupId,
    /// The state of the group's shard (the set of groups that share a coordinator) when the coordinator was looked up.
    pub(crate) shard: Shard,
}

impl GrpcServices {
    /// Forwards a request to a partition's leader, where it may wait for up to `wait`.
    pub(crate) async fn to_leader<M: Message + 'static, R: Message + Default + 'static>(
        &self,
        leader: &Endpoint,
        method: &'static str,
        message: M,
        wait: Duration,
        caller: &Caller,
    ) -> Result<R, ErrorInfo> {
        let call = self.peers().call(
            leader,
            method,
            message,
            wait + NETWORK_TIMEOUT,
            caller.login(),
        );
        let result = call.await;
        result.map_err(|error| error.into_leader_error(Retry::Safe).into())
    }

    /// Forwards a request to a group's coordinator, where it may wait for up to `wait`.
    pub(crate) async fn to_coordinator<M: Message + 'static, R: Message + Default + 'static>(
        &self,
        coordinator: RemoteCoordinator<'_>,
        method: &'static str,
        message: M,
        wait: Duration,
        retry: Retry,
        caller: &Caller,
    ) -> Result<R, ErrorInfo> {
        let call = self.peers().call(
            coordinator.endpoint,
            method,
            message,
            wait + NETWORK_TIMEOUT,
            caller.login(),
        );
        let groups = caller.groups();
        Ok(groups
            .await_coordinator(coordinator.group, coordinator.shard, retry, call)
            .await?)
    }
}
