//! A request that belongs to another node is passed on as it came: the same method with the same message, and the caller in
//! a header. The other node answers it itself.

use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use quorate_gateway::{Caller, PartitionMetadata, Retry};
use quorate_metadata::Shard;
use quorate_types::{Endpoint, GroupId};
use quorate_wire::ErrorInfo;

use crate::edge::Edge;
use crate::peers::NETWORK_TIMEOUT;

/// The id of a partition's topic, as a request names it. With it, another node refuses to take an old topic of the same name
/// for this one.
pub(crate) fn topic_id_of(partition: &PartitionMetadata) -> Option<Bytes> {
    Some(Bytes::copy_from_slice(partition.id.topic_id.as_bytes()))
}

impl Edge {
    /// Passes a request on to a partition's leader. The leader may take `wait` to answer.
    pub(crate) async fn to_leader<M: Message + 'static, R: Message + Default + 'static>(
        &self,
        leader: &Endpoint,
        method: &'static str,
        (message, wait): (M, Duration),
        caller: &Caller,
    ) -> Result<R, ErrorInfo> {
        let answer = self.peers().call(
            leader,
            method,
            message,
            wait + NETWORK_TIMEOUT,
            caller.login(),
        );
        let passed = answer.await;
        passed.map_err(|error| error.of_leader(Retry::Safe).into())
    }

    /// Passes a request on to the coordinator of a group, whose shard has this state.
    pub(crate) async fn to_coordinator<M: Message + 'static, R: Message + Default + 'static>(
        &self,
        (coordinator, group, shard): (&Endpoint, &GroupId, Shard),
        method: &'static str,
        (message, wait, retry): (M, Duration, Retry),
        caller: &Caller,
    ) -> Result<R, ErrorInfo> {
        let answer = self.peers().call(
            coordinator,
            method,
            message,
            wait + NETWORK_TIMEOUT,
            caller.login(),
        );
        let groups = caller.groups();
        Ok(groups
            .await_coordinator(group, shard, retry, answer)
            .await?)
    }
}
