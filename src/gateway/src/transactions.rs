//! Initializes transactional producers, admits their batches and offsets, and ends their transactions (TX-1 to TX-4,
//! TX-12). Any node can handle these requests, because the quorum makes the decisions.
//!
//! A transaction is identified by its *key*: a producer ID and an epoch. Normally, each transaction gets a new epoch.
//! Older Kafka clients *keep* one epoch for all their transactions, so the node must *resolve* which transaction each of
//! their requests belongs to.

pub(crate) mod node_producers;
pub(crate) mod open_transactions;
pub(crate) mod producer_pool;

use std::sync::Arc;
use std::time::Duration;

use quorate_auth::{Operation, Resource};
use quorate_macros::boxed;
use quorate_metadata::{
    EndTransaction, InitTransactions, MetadataImage, TransactionChange, TransactionOffsets,
    TransactionResult, TransactionStatus, TransactionalProducer,
};
use quorate_replication::{ClientConnection, KeptEpochError, KeptEpochs, KeptRequest};
use quorate_types::words::duration;
use quorate_types::{ErrorCode, GroupId, RaftIndex, RequestError, TransactionKey, TransactionalId};
use tokio::time::timeout;

use crate::caller::Transactions;
use crate::transactions::producer_pool::NODE_PREFIX;

/// How long a request waits for this node's image to show its transaction before the node asks the quorum.
const IMAGE_WAIT: Duration = Duration::from_millis(100);

/// The client's error for a transaction change that the quorum has rejected with `code`.
pub(crate) fn refusal(code: ErrorCode) -> RequestError {
    let why = match code {
        ErrorCode::ProducerFenced => {
            "the transaction has timed out or was aborted, or another instance with the same transactional id \
             has taken over; initialize the producer again"
        }
        ErrorCode::InvalidProducerIdMapping => {
            "the producer id does not match the transactional id, which may have expired; initialize the \
             producer again"
        }
        ErrorCode::NotCoordinator => "this node is fenced; find the coordinator again",
        ErrorCode::InvalidTxnState => "the transaction has already ended with the opposite outcome",
        ErrorCode::InvalidCommitOffsetSize => {
            "a transaction can commit at most 10,000 offsets, and a request can contain at most 2 MiB of offsets"
        }
        ErrorCode::PolicyViolation => {
            "this user has its full share of the cluster's transactional ids or groups; reuse existing ones, or \
             wait until unused ones expire"
        }
        ErrorCode::GroupMaxSizeReached => {
            "the committed offsets of this user's groups fill its share of the cluster's metadata; delete groups \
             that are no longer needed"
        }
        ErrorCode::FencedLeaderEpoch | ErrorCode::InvalidUpdateVersion => {
            "the queue's leader or its position has changed during the transaction"
        }
        ErrorCode::CoordinatorLoadInProgress => {
            "too many transactions are waiting for the metadata quorum or for partitions without a leader; try again"
        }
        _ => {
            "the member has left the group, or its partitions were reassigned; abort the transaction and \
             rejoin the group"
        }
    };
    RequestError::new(code, why)
}

fn kept_epoch_error(error: KeptEpochError) -> RequestError {
    match error {
        KeptEpochError::Fenced => refusal(ErrorCode::ProducerFenced),
        KeptEpochError::NotBegun => RequestError::new(
            ErrorCode::InvalidTxnState,
            "no transaction is in progress; send AddPartitionsToTxn or AddOffsetsToTxn first",
        ),
        KeptEpochError::Repeat | KeptEpochError::Superseded => RequestError::new(
            ErrorCode::ConcurrentTransactions,
            "the request may belong to an earlier transaction; send it again",
        ),
    }
}

/// A client that keeps the same producer epoch across transactions, as older Kafka clients do (TX-12).
pub struct KeptClient<'a> {
    /// The transactional ID in the request.
    pub name: &'a str,
    /// The producer ID and epoch in the request.
    pub named: TransactionKey,
    /// The connection on which the request arrived.
    pub connection: &'a mut ClientConnection,
}

impl<'a> Transactions<'a> {
    /// Proposes a change and waits for its result.
    ///
    /// # Errors
    /// The error with which the quorum rejects the change; `REQUEST_TIMED_OUT` if the outcome is unknown.
    pub(crate) async fn change_transaction(
        self,
        change: TransactionChange,
    ) -> Result<TransactionResult, RequestError> {
        let tenant = self.caller.tenant();
        match self
            .gateway
            .broker()
            .change_transaction(change, &tenant)
            .await
        {
            Some(TransactionResult::Refused(code)) => Err(refusal(code)),
            Some(result) => Ok(result),
            None => {
                let why = "the metadata quorum did not confirm the transaction's outcome in time; retry the request";
                Err(self
                    .gateway
                    .name_missing_nodes(RequestError::new(ErrorCode::RequestTimedOut, why)))
            }
        }
    }

    /// Like [`Self::change_transaction`], but returns only the producer ID and epoch that the client must use next.
    pub(crate) async fn next_key(
        self,
        change: TransactionChange,
    ) -> Result<TransactionKey, RequestError> {
        match self.change_transaction(change).await? {
            TransactionResult::Done(key) | TransactionResult::Duplicate(key) => Ok(key),
            TransactionResult::OffsetsRefused(code) | TransactionResult::Refused(code) => {
                let why = format!(
                    "the transaction was aborted because the group rejected its offsets with {code}; rejoin the group"
                );
                Err(RequestError::new(ErrorCode::ProducerFenced, why))
            }
        }
    }

    async fn confirmed_image(self) -> Result<Arc<MetadataImage>, RequestError> {
        self.caller.fresh_metadata().await.ok_or_else(|| {
            let why = format!("node {} cannot confirm the transaction because the metadata quorum is not responding; try again", self.gateway.me());
            RequestError::new(ErrorCode::CoordinatorNotAvailable, why)
        })
    }

    /// Registers a new connection from a Kafka client (TX-13).
    pub fn open_connection(self) -> ClientConnection {
        self.gateway
            .access()
            .kept_epochs
            .lock()
            .open(&self.gateway.image())
    }

    /// Checks that the caller may perform an operation on a transactional ID, which need not exist.
    ///
    /// # Errors
    /// `TRANSACTIONAL_ID_AUTHORIZATION_FAILED`; `INVALID_REQUEST` for an invalid or reserved ID;
    /// `LEADER_NOT_AVAILABLE` if the quorum cannot confirm a denial.
    pub async fn authorize(
        self,
        operation: Operation,
        name: &str,
    ) -> Result<TransactionalId, RequestError> {
        self.caller
            .authorize(operation, Resource::transactional_id(name))
            .await?;

        if operation == Operation::Write && name.starts_with(NODE_PREFIX) {
            return Err(RequestError::invalid(format!(
                "transactional ids that begin with {NODE_PREFIX} are reserved for internal use"
            )));
        }
        TransactionalId::new(name).map_err(|error| RequestError::invalid(error.to_string()))
    }

    /// Builds the command that initializes a producer of this caller.
    ///
    /// # Errors
    /// `INVALID_TRANSACTION_TIMEOUT` if the timeout is zero or exceeds `transaction-timeout-max`.
    pub(crate) fn init_command(
        self,
        name: TransactionalId,
        timeout_ms: u32,
    ) -> Result<InitTransactions, RequestError> {
        let max_timeout = self.gateway.config().max_transaction_timeout;
        if timeout_ms == 0 || Duration::from_millis(timeout_ms.into()) > max_timeout {
            let why = format!(
                "a transaction timeout of {timeout_ms} ms is not allowed; choose a value between 1 ms and {} \
                 (transaction-timeout-max)",
                duration(max_timeout)
            );
            return Err(RequestError::new(ErrorCode::InvalidTransactionTimeout, why));
        }

        let login = self.caller.login();
        let client_id: String = login
            .client_id
            .chars()
            .filter(|character| !character.is_control())
            .take(64)
            .collect();
        let client = format!("{client_id} ({})", login.host)
            .trim_start()
            .to_owned();

        Ok(InitTransactions {
            name,
            timeout_ms,
            client,
            previous_key: None,
            live_index: None,
            node: None,
            tenant: self.caller.tenant(),
        })
    }

    /// Starts a new instance of a producer or, if `from` is set, lets the instance with that ID and epoch continue after
    /// an error. Aborts the open transaction, and returns the producer ID and epoch for the next one (TX-3).
    ///
    /// `live_index` is a metadata entry that was committed before the client could have abandoned the request.
    ///
    /// # Errors
    /// Those of [`Self::authorize`]; `INVALID_TRANSACTION_TIMEOUT`; `PRODUCER_FENCED` if `from` is not the current
    /// instance; `COORDINATOR_LOAD_IN_PROGRESS` if the request is for a new instance and another one has started after
    /// `live_index`; `REQUEST_TIMED_OUT`.
    #[boxed('a)]
    pub async fn init(
        self,
        name: &str,
        timeout_ms: u32,
        from: Option<TransactionKey>,
        live_index: RaftIndex,
    ) -> Result<TransactionKey, RequestError> {
        let id = self.authorize(Operation::Write, name).await?;
        let init = InitTransactions {
            previous_key: from,
            live_index: from.is_none().then_some(live_index),
            ..self.init_command(id, timeout_ms)?
        };

        // The `live_index` of the client's next request comes from this node's image, so let the image catch up with the
        // running instance before responding.
        match self.next_key(TransactionChange::Init(init)).await {
            Ok(key) => {
                self.wait_for_key(key).await;
                Ok(key)
            }
            Err(error) if error.code == ErrorCode::ConcurrentTransactions => {
                self.confirmed_image().await?;
                // Java's admin client before 3.8 does not retry CONCURRENT_TRANSACTIONS in `fenceProducers`.
                let why = "another instance with the same transactional id has started in the meantime; send the \
                           request again to replace it";
                Err(RequestError::new(ErrorCode::CoordinatorLoadInProgress, why))
            }
            Err(error) => Err(error),
        }
    }

    /// Waits up to [`IMAGE_WAIT`] for an image that shows the transaction `key` or a later one. Returns whether this node
    /// has one.
    async fn wait_for_key(self, key: TransactionKey) -> bool {
        let has_key = |image: &Arc<MetadataImage>| {
            image
                .transactions()
                .producer(key.id)
                .is_some_and(|producer| producer.open >= key)
        };
        if has_key(&self.gateway.image()) {
            return true;
        }

        let mut images = self.gateway.quorum().images();
        timeout(IMAGE_WAIT, images.wait_for(has_key)).await.is_ok()
    }

    /// Looks up the producer that `key` belongs to, and checks that the caller may write with it. If this node's image
    /// does not show the transaction `key` or a later one yet, waits for a newer image. `name` is the request's
    /// transactional ID, if it has one.
    ///
    /// # Errors
    /// Those of [`Self::authorize`]; `INVALID_PRODUCER_ID_MAPPING`; `COORDINATOR_NOT_AVAILABLE` if the quorum cannot
    /// confirm the image.
    #[boxed('a)]
    pub async fn producer(
        self,
        name: Option<&str>,
        key: TransactionKey,
    ) -> Result<Arc<TransactionalProducer>, RequestError> {
        if let Some(name) = name {
            self.authorize(Operation::Write, name).await?;
        }

        let image = if self.wait_for_key(key).await {
            self.gateway.image()
        } else {
            self.confirmed_image().await?
        };

        let mapping_error = || refusal(ErrorCode::InvalidProducerIdMapping);
        let producer = image
            .transactions()
            .producer(key.id)
            .ok_or_else(mapping_error)?;
        let producer_name = producer.name.as_ref().map(TransactionalId::as_str);
        match (producer_name, name) {
            (Some(producer_name), Some(name)) if producer_name == name => {}
            (Some(_), None) if self.caller.may_do_everything() => {}
            (Some(producer_name), None) => self.authorize_by_key(producer_name, key).await?,
            _ => return Err(mapping_error()),
        }

        // The producer must wait if its tenant has too many aborted transactions that the image still remembers (TX-11).
        if image.transactions().must_wait(producer) {
            return Err(refusal(ErrorCode::CoordinatorLoadInProgress));
        }
        Ok(Arc::clone(producer))
    }

    /// Checks Write on a transactional ID that the caller has identified only by its producer ID. Producer IDs are easy
    /// to guess, so the error includes the transactional ID only if the caller may describe it (SEC-26).
    async fn authorize_by_key(self, name: &str, key: TransactionKey) -> Result<(), RequestError> {
        let Err(mut error) = self.authorize(Operation::Write, name).await else {
            return Ok(());
        };

        let resource = Resource::transactional_id(name);
        if error.code == ErrorCode::TransactionalIdAuthorizationFailed
            && !self.caller.may(Operation::Describe, resource)
        {
            let principal = &self.caller.login().principal;
            error.message = format!(
                "{principal} may not write to the transactional id of producer {}",
                key.id
            );
        }
        Err(error)
    }

    /// Begins a transaction for a client that keeps its epoch, unless one is already in progress (TX-12).
    ///
    /// # Errors
    /// Those of [`Self::producer`]; `PRODUCER_FENCED`; `NOT_COORDINATOR` if this node is fenced; `REQUEST_TIMED_OUT`.
    #[boxed('a)]
    pub async fn begin(self, client: KeptClient<'_>) -> Result<(), RequestError> {
        let KeptClient {
            name,
            named,
            connection,
        } = client;
        self.producer(Some(name), named).await?;

        // The client announces a transaction with every AddPartitionsToTxn or AddOffsetsToTxn request, but only the first
        // needs a metadata log entry. Check the local image first, so that this first request does not have to wait for a
        // confirmed image in addition to its entry.
        if connection.has_announced(named, &self.gateway.image())
            && connection.has_announced(named, &*self.confirmed_image().await?)
        {
            return Ok(());
        }

        let coordinator = self.gateway.me();
        let begin = TransactionChange::Begin {
            client_key: named,
            coordinator,
        };
        let key = self.next_key(begin).await?;
        connection.on_announced(key, &self.gateway.image());
        Ok(())
    }

    /// Determines which transaction the records of a client that keeps its epoch belong to (TX-12). Returns `None` if
    /// the client has abandoned the connection, which the frontend must then close (TX-13).
    ///
    /// # Errors
    /// Those of [`Self::producer`]; `PRODUCER_FENCED`; `INVALID_TXN_STATE` if no transaction has begun.
    #[boxed('a)]
    pub async fn resolve_records(
        self,
        client: KeptClient<'_>,
    ) -> Result<Option<TransactionKey>, RequestError> {
        let resolve = KeptEpochs::resolve_records;
        match self.resolve(client, resolve).await? {
            Ok(key) => Ok(Some(key)),
            Err(KeptEpochError::Superseded) => Ok(None),
            Err(error) => Err(kept_epoch_error(error)),
        }
    }

    /// Determines which transaction the offsets of a client that keeps its epoch belong to (TX-12).
    ///
    /// # Errors
    /// Those of [`Self::resolve_records`]; `CONCURRENT_TRANSACTIONS` if the client must repeat the request (TX-13).
    #[boxed('a)]
    pub async fn resolve_offsets(
        self,
        client: KeptClient<'_>,
        group: &GroupId,
    ) -> Result<TransactionKey, RequestError> {
        self.resolve(client, |epochs, request| {
            epochs.resolve_offsets(request, group)
        })
        .await?
        .map_err(kept_epoch_error)
    }

    /// Determines which transaction a client that keeps its epoch wants to commit or abort (TX-12).
    ///
    /// # Errors
    /// Those of [`Self::producer`]; `PRODUCER_FENCED`; `CONCURRENT_TRANSACTIONS` if the client must repeat the request
    /// (TX-13).
    #[boxed('a)]
    pub async fn resolve_end(
        self,
        client: KeptClient<'_>,
        commits: bool,
    ) -> Result<EndTransaction, RequestError> {
        self.resolve(client, |epochs, request| {
            epochs.resolve_end(request, commits)
        })
        .await?
        .map_err(kept_epoch_error)
    }

    /// Authorizes a client that keeps its epoch, and calls `resolve` with an image that a quorum has confirmed.
    async fn resolve<T>(
        self,
        client: KeptClient<'_>,
        resolve: impl FnOnce(&mut KeptEpochs, KeptRequest<'_>) -> T,
    ) -> Result<T, RequestError> {
        self.producer(Some(client.name), client.named).await?;
        let image = self.confirmed_image().await?;

        let request = KeptRequest {
            node: self.gateway.me(),
            image: &image,
            connection: client.connection,
            named: client.named,
        };
        Ok(resolve(
            &mut self.gateway.access().kept_epochs.lock(),
            request,
        ))
    }

    /// Adds offsets to an open transaction. They must come from
    /// [`Groups::check_for_transaction`](crate::Groups::check_for_transaction).
    ///
    /// # Errors
    /// Those of [`Self::producer`]; `PRODUCER_FENCED`; the error with which the group rejects the member;
    /// `REQUEST_TIMED_OUT`.
    #[boxed('a)]
    pub async fn stage(
        self,
        name: &str,
        key: TransactionKey,
        offsets: TransactionOffsets,
    ) -> Result<(), RequestError> {
        self.producer(Some(name), key).await?;
        self.next_key(TransactionChange::Stage(key, offsets))
            .await
            .map(drop)
    }

    /// Commits or aborts a transaction, and returns the producer ID and epoch for the next one. The call is idempotent.
    ///
    /// # Errors
    /// Those of [`Self::producer`]; `PRODUCER_FENCED` if the cluster has aborted the transaction; `INVALID_TXN_STATE`;
    /// `REQUEST_TIMED_OUT`.
    #[boxed('a)]
    pub async fn end(
        self,
        name: Option<&str>,
        end: EndTransaction,
    ) -> Result<TransactionKey, RequestError> {
        self.producer(name, end.key).await?;
        self.next_key(TransactionChange::End(end)).await
    }

    /// Whether the newest image shows a transaction as committed.
    #[boxed('a)]
    pub async fn was_committed(self, key: TransactionKey) -> bool {
        let image = self.caller.newest_metadata().await;
        image.transactions().status(key) == TransactionStatus::Committed
    }

    /// Aborts a transaction for an operator (TX-9). This requires Write on its transactional ID or Alter on the cluster.
    ///
    /// # Errors
    /// `CLUSTER_AUTHORIZATION_FAILED`; `INVALID_PRODUCER_EPOCH` if the transaction has not begun; `INVALID_TXN_STATE`
    /// if it has been committed.
    #[boxed('a)]
    pub async fn abort(self, key: TransactionKey) -> Result<(), RequestError> {
        let image = self.caller.newest_metadata().await;
        let producer = image.transactions().producer(key.id);
        let name = producer.and_then(|producer| producer.name.as_ref());
        let may_write = name.is_some_and(|id| {
            self.caller
                .may(Operation::Write, Resource::transactional_id(id.as_str()))
        });
        if !may_write {
            self.caller
                .authorize(Operation::Alter, Resource::CLUSTER)
                .await?;
        }

        if producer.is_none_or(|producer| key > producer.open) {
            return Err(RequestError::new(
                ErrorCode::InvalidProducerEpoch,
                format!("there is no transaction of {key}"),
            ));
        }
        if !image
            .transactions()
            .has_room_for_abort(&self.caller.tenant())
        {
            return Err(refusal(ErrorCode::CoordinatorLoadInProgress));
        }

        self.next_key(TransactionChange::Abort(key)).await.map(drop)
    }
}
