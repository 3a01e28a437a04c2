//! Assigns requests to transactions for clients that keep one producer epoch for all their transactions (TX-12).
//!
//! Such a request does not identify its transaction, so a request that was delayed in the network must be kept out of
//! the client's next transaction (TX-13). Two facts make that possible: a client abandons a request by closing its
//! connection, and it has at most one request to a coordinator in flight. So if a connection was still in use after the
//! last retry that the client sent elsewhere, a request on that connection cannot be an abandoned one. If in doubt, the
//! node asks the client to retry, because a retry can only arrive on a connection that is still in use.
//!
//! A client *announces* a transaction when it tells its coordinator that the transaction has begun.

use std::collections::BTreeMap;

use quorate_metadata::{EndTransaction, MetadataImage, TransactionalProducer, group_shard};
use quorate_types::{Bug, GroupId, NodeId, ProducerId, RaftIndex, TransactionKey, is_injected};

/// When this many producers are tracked, the expired ones are dropped. The image holds at most half as many.
const MAX_PRODUCERS: usize = 200_000;

/// A client's connection to this node.
#[derive(Debug, Clone)]
pub struct ClientConnection {
    /// Higher for a connection that was opened later.
    number: u64,
    /// The client was still using the connection when this node had applied this metadata entry.
    last_live_index: RaftIndex,
    /// The entry that this node had applied when the connection last delivered records of a transaction.
    last_produce_index: RaftIndex,
    /// The last transaction that was announced on this connection.
    announced: Option<TransactionKey>,
}

impl ClientConnection {
    /// A number that is higher for a connection that was opened later.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// A metadata entry that was committed before the client could have abandoned its current request.
    pub fn last_live_index(&self) -> RaftIndex {
        self.last_live_index
    }

    /// Records that the node is about to respond to InitProducerId. The client sends its next request only after that
    /// (TX-3).
    pub fn on_init_response(&mut self, image: &MetadataImage) {
        self.last_live_index = image.applied().index;
    }

    /// Records that the client has announced a transaction on this connection. `image` need not show that yet.
    pub fn on_announced(&mut self, key: TransactionKey, image: &MetadataImage) {
        self.announced = Some(key);
        self.last_live_index = image.applied().index;
    }

    /// Whether `image` shows the producer's open transaction as the one that was announced on this connection.
    pub fn has_announced(&self, instance: TransactionKey, image: &MetadataImage) -> bool {
        current_instance(image, instance)
            .is_ok_and(|producer| self.announced == Some(producer.open))
    }
}

/// A request of a client that keeps its epoch.
#[derive(Debug)]
pub struct KeptRequest<'a> {
    /// The node that received the request.
    pub node: NodeId,
    /// That node's image. A quorum must have confirmed it after the request arrived.
    pub image: &'a MetadataImage,
    /// The connection on which it arrived.
    pub connection: &'a mut ClientConnection,
    /// The producer ID and epoch in the request.
    pub named: TransactionKey,
}

/// Why a request belongs to no transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeptEpochError {
    /// The producer has expired, or now has a different ID or epoch.
    Fenced,
    /// The client has not announced a transaction since its last one ended.
    NotBegun,
    /// The request may be a delayed one. Ask the client to retry, and the retry is served on the same connection.
    Repeat,
    /// The client has sent records on a newer connection, so this one must be closed. Produce requests are pipelined,
    /// so a retry would not prove that it is still in use.
    Superseded,
}

/// The numbers of the newest connections on which an instance of a producer has sent records and offsets.
#[derive(Debug, Clone, Copy)]
struct NewestConnections {
    instance: TransactionKey,
    records: u64,
    offsets: u64,
}

/// Orders the connections of the clients that keep their epochs.
#[derive(Debug, Default)]
pub struct KeptEpochs {
    /// The number of connections that have been opened.
    connection_count: u64,
    newest: BTreeMap<ProducerId, NewestConnections>,
}

impl KeptEpochs {
    /// Registers a new connection. `image` is the node's newest image.
    pub fn open(&mut self, image: &MetadataImage) -> ClientConnection {
        self.connection_count += 1;
        ClientConnection {
            number: self.connection_count,
            last_live_index: image.applied().index,
            last_produce_index: RaftIndex::ZERO,
            announced: None,
        }
    }

    /// The transaction that the records of a Produce request belong to.
    ///
    /// # Errors
    /// `Fenced`, `NotBegun` or `Superseded`.
    pub fn resolve_records(
        &mut self,
        request: KeptRequest<'_>,
    ) -> Result<TransactionKey, KeptEpochError> {
        let producer = current_instance(request.image, request.named)?;
        let newest = self.newest_connections(&request);
        if request.connection.number < newest.records && !is_injected(Bug::AnyConnection) {
            return Err(KeptEpochError::Superseded);
        }
        newest.records = request.connection.number;
        request.connection.last_produce_index = request.image.applied().index;

        begun_transaction(producer)
    }

    /// The transaction that offsets of `group` belong to.
    ///
    /// # Errors
    /// `Fenced`, `NotBegun` or `Repeat`.
    pub fn resolve_offsets(
        &mut self,
        request: KeptRequest<'_>,
        group: &GroupId,
    ) -> Result<TransactionKey, KeptEpochError> {
        let producer = current_instance(request.image, request.named)?;
        let key = begun_transaction(producer)?;

        let shard = group_shard(group);
        let has_used_other_node = producer.offset_routes.iter().any(|route| {
            route.shard == shard
                && route.node != request.node
                && route.index > request.connection.last_live_index
        });
        let newest = self.newest_connections(&request);
        let has_used_newer_connection = request.connection.number < newest.offsets;
        if (has_used_other_node || has_used_newer_connection) && !is_injected(Bug::AnyConnection) {
            return Err(self.ask_for_repeat(request));
        }

        newest.offsets = request.connection.number;
        Ok(key)
    }

    /// The change to propose for a commit or an abort.
    ///
    /// # Errors
    /// `Fenced` or `Repeat`.
    pub fn resolve_end(
        &mut self,
        request: KeptRequest<'_>,
        commits: bool,
    ) -> Result<EndTransaction, KeptEpochError> {
        let producer = current_instance(request.image, request.named)?;
        let key = producer.transaction_to_end();
        let mut last_live_index = request.connection.last_live_index;
        if commits {
            // A client commits only when its records are acknowledged, so it sent the commit after the last of them
            // arrived.
            last_live_index = last_live_index.max(request.connection.last_produce_index);
        }
        let was_announced_here = request.connection.announced == Some(key);

        // If no transaction has begun, the request repeats the last commit or abort, which is harmless even if it was
        // delayed.
        if let Some(announcement) = producer.begun
            && !was_announced_here
        {
            // A client whose coordinator has failed continues at another node, possibly on an old connection. That
            // connection can hold an abandoned commit or abort only if the client has retried such a request after the
            // connection was last known to be in use.
            let is_failover =
                announcement.coordinator.is_none() && last_live_index >= producer.end_retried_at;
            if last_live_index < announcement.index
                && !is_failover
                && !is_injected(Bug::AnyConnection)
            {
                return Err(self.ask_for_repeat(request));
            }
        }

        let is_first_attempt = was_announced_here
            && producer
                .begun
                .is_none_or(|announcement| announcement.coordinator == Some(request.node));
        Ok(EndTransaction {
            keeps_epoch: true,
            may_be_retry: !is_first_attempt,
            ..EndTransaction::new(key, commits)
        })
    }

    /// Treats the connection as newly opened, so that the retry is served. If the client has abandoned the connection,
    /// no retry arrives.
    fn ask_for_repeat(&mut self, request: KeptRequest<'_>) -> KeptEpochError {
        *request.connection = ClientConnection {
            announced: request.connection.announced,
            ..self.open(request.image)
        };
        KeptEpochError::Repeat
    }

    fn newest_connections(&mut self, request: &KeptRequest<'_>) -> &mut NewestConnections {
        if self.newest.len() >= MAX_PRODUCERS {
            let transactions = request.image.transactions();
            self.newest.retain(|id, _| {
                let producer = transactions.producer(*id);
                producer.is_some_and(|producer| producer.name.is_some())
            });
        }

        let no_connections = NewestConnections {
            instance: request.named,
            records: 0,
            offsets: 0,
        };
        let newest = self
            .newest
            .entry(request.named.producer())
            .or_insert(no_connections);
        if newest.instance < request.named {
            *newest = no_connections;
        }
        newest
    }
}

/// The producer with this ID and epoch, unless it has expired or a newer instance has fenced it.
fn current_instance(
    image: &MetadataImage,
    instance: TransactionKey,
) -> Result<&TransactionalProducer, KeptEpochError> {
    match image.transactions().producer(instance.id) {
        Some(producer) if producer.client_key == instance && producer.name.is_some() => {
            Ok(producer)
        }
        _ => Err(KeptEpochError::Fenced),
    }
}

fn begun_transaction(producer: &TransactionalProducer) -> Result<TransactionKey, KeptEpochError> {
    match producer.begun {
        Some(_) => Ok(producer.open),
        None => Err(KeptEpochError::NotBegun),
    }
}
