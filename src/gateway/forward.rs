//! What this node asks partition leaders on other nodes, to read from any partition. Requests of clients that belong to
//! another node do not pass through here: the gRPC edge passes them on as they came.

use async_trait::async_trait;
use quorate_auth::Login;
use quorate_broker::{
    FetchLimits, FetchPosition, Fetched, ListedOffset, LogDescription, PartitionTransaction,
};
use quorate_controller::LoadSource;
use quorate_quorum::QuorumDescription;
use quorate_types::{Endpoint, ErrorCode, NodeId, RequestError};

use crate::calls::{OffsetLookup, PartitionMetadata};

/// Asks other nodes, at their internal addresses. Each call ends soon after the time that its request allows.
#[async_trait]
pub trait Forward: LoadSource {
    /// Sends a fetch to the partition's leader.
    async fn fetch(
        &self,
        to: &Endpoint,
        partition: &PartitionMetadata,
        position: FetchPosition,
        limits: FetchLimits,
        client: &Login,
    ) -> Result<Fetched, ForwardError>;

    /// Asks the partition's leader for an offset.
    async fn list_offset(
        &self,
        to: &Endpoint,
        partition: &PartitionMetadata,
        lookup: OffsetLookup,
        client: &Login,
    ) -> Result<ListedOffset, ForwardError>;

    /// Asks the partition's leader to describe its log.
    async fn describe_log(
        &self,
        to: &Endpoint,
        partition: &PartitionMetadata,
        client: &Login,
    ) -> Result<LogDescription, ForwardError>;

    /// Asks a node for the open transactions of the partitions that it leads, with the rights of a node.
    async fn open_transactions(
        &self,
        to: &Endpoint,
    ) -> Result<Vec<PartitionTransaction>, ForwardError>;

    /// Asks the leader of the metadata quorum for its members' progress.
    async fn describe_quorum(
        &self,
        to: &Endpoint,
        client: &Login,
    ) -> Result<QuorumDescription, ForwardError>;
}

/// Why a forwarded request failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ForwardError {
    /// The other node refused it.
    Refused(RequestError),
    /// No answer came.
    Unanswered {
        /// Whether the request may have arrived.
        was_sent: bool,
        /// The connection's error.
        why: String,
    },
}

/// Whether a request can be sent again if the first attempt got no answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Retry {
    /// It changes nothing, or the second attempt has the same effect as the first.
    Safe,
    /// The first attempt may have been applied, and the second would be applied too.
    Unsafe,
}

impl ForwardError {
    /// What to tell the client of a request to a partition's leader. Its code is retriable if there was no
    /// answer, but `REQUEST_TIMED_OUT` if a retry is unsafe.
    pub fn of_leader(self, retry: Retry) -> RequestError {
        let unsent = match retry {
            Retry::Safe => ErrorCode::LeaderNotAvailable,
            Retry::Unsafe => ErrorCode::NotLeaderOrFollower,
        };
        self.into_error("the leader", unsent, retry)
    }

    /// The same for a request to a group's coordinator.
    pub fn of_coordinator(self, retry: Retry) -> RequestError {
        let unsent = ErrorCode::CoordinatorNotAvailable;
        self.into_error("the group's coordinator", unsent, retry)
    }

    /// The same for a request that only this node can answer, and that can be repeated.
    pub fn of_node(self, node: NodeId) -> RequestError {
        let unsent = ErrorCode::BrokerNotAvailable;
        self.into_error(&format!("node {node}"), unsent, Retry::Safe)
    }

    fn into_error(self, node: &str, unsent: ErrorCode, retry: Retry) -> RequestError {
        let (was_sent, why) = match self {
            Self::Refused(error) => return error,
            Self::Unanswered { was_sent, why } => (was_sent, why),
        };
        let code = match retry {
            Retry::Unsafe if was_sent => ErrorCode::RequestTimedOut,
            _ => unsent,
        };
        RequestError::new(code, format!("{node} did not respond: {why}"))
    }
}
