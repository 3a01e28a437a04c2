//! Changes of transactions. A node proposes many of them in one command, and each has a result of its own.

use quorate_auth::Tenant;
use quorate_types::{ErrorCode, GroupId, NodeId, TransactionKey, TransactionalId};
use serde::{Deserialize, Serialize};

use crate::code_by_name;
use crate::group_command::{Committer, GroupClaim, OffsetToCommit};
use crate::ledger::is_privileged;

/// Offsets of one group that count if their transaction commits (TX-2).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TransactionOffsets {
    /// The group's id.
    pub group: GroupId,
    /// The member that has read the records. `None` from a client that names none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by: Option<Committer>,
    /// The node that received the offsets, if the client keeps its epoch (TX-13).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub via: Option<NodeId>,
    /// The offsets, at most one for each partition.
    pub offsets: Vec<OffsetToCommit>,
    /// The tenant that is charged for the group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub claim: Option<GroupClaim>,
}

/// Starts a new instance of a transactional producer, and aborts the open transaction of the one before (TX-3).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct InitTransactions {
    /// The transactional id.
    pub name: TransactionalId,
    /// How long a transaction may stay open in a partition, in milliseconds.
    pub timeout_ms: u32,
    /// The client's id and host. It is only shown: no decision depends on it.
    pub client: String,
    /// The id and epoch of a running instance that wants to go on after an error (KIP-360).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<TransactionKey>,
    /// The node that is the producer, for its clients (TX-14).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<NodeId>,
    /// The tenant that is charged for the producer from now on (SEC-36).
    #[serde(default, skip_serializing_if = "is_privileged")]
    pub tenant: Tenant,
}

/// Commits or aborts a transaction (TX-1).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EndTransaction {
    /// The transaction.
    pub key: TransactionKey,
    /// Whether to commit it.
    pub commits: bool,
    /// The client goes on with the id and epoch that it has (TX-12).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keeps_epoch: bool,
    /// The request did not arrive on the connection that began the transaction, so the client may have abandoned an
    /// earlier attempt that is still on its way (TX-13).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_be_retry: bool,
    /// Offsets besides those that are staged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub offsets: Option<TransactionOffsets>,
    /// A writer's number for the transaction. It commits only if that is higher than all committed ones (TX-14).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub number: Option<u64>,
}

impl EndTransaction {
    /// An end without offsets, of a client with an epoch for each transaction.
    pub fn new(key: TransactionKey, commits: bool) -> Self {
        Self {
            key,
            commits,
            keeps_epoch: false,
            may_be_retry: false,
            offsets: None,
            number: None,
        }
    }
}

/// One item of [`Command::AlterTransactions`](crate::Command::AlterTransactions).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum TransactionChange {
    /// A client starts.
    Init(InitTransactions),
    /// A client that keeps its epoch announces a transaction with AddPartitionsToTxn or AddOffsetsToTxn (TX-12). The result
    /// is the key of that transaction. A repeat changes nothing.
    Begin {
        /// The id and epoch that the client uses.
        named: TransactionKey,
        /// The node that received the request.
        coordinator: NodeId,
    },
    /// A client adds offsets to its open transaction.
    Stage(TransactionKey, TransactionOffsets),
    /// A client ends its transaction.
    End(EndTransaction),
    /// A leader or an operator aborts a transaction, unless the image knows its outcome (TX-9).
    Abort(TransactionKey),
}

/// What became of a [`TransactionChange`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum TransactionResult {
    /// It has taken effect, now or before. The client goes on with this id and epoch.
    Done(TransactionKey),
    /// The transaction was aborted, because its writer has committed its number before. The client goes on with this id and
    /// epoch.
    Repeated(TransactionKey),
    /// The transaction was aborted, because its group has refused one of its offsets with this code (TX-2).
    OffsetsRefused(#[serde(with = "code_by_name")] ErrorCode),
    /// It has changed nothing.
    Refused(#[serde(with = "code_by_name")] ErrorCode),
}
