//! Finds the transaction of a request from a client that keeps its producer epoch over all its transactions (TX-12). Such a
//! request does not name its transaction, so a late one must not reach the next (TX-13).
//!
//! A client abandons a request by closing its connection, and has at most one request to a coordinator in flight. So a
//! request is not late if its connection was known to be in use after every retry that could have replaced it. In doubt, the
//! node asks the client to repeat the request: only a connection that is still in use brings the repeat.

use std::collections::BTreeMap;

use quorate_metadata::{EndTransaction, MetadataImage, TransactionalProducer, group_shard};
use quorate_types::{Bug, GroupId, NodeId, ProducerId, RaftIndex, TransactionKey, is_injected};

/// Above this number of producers, those that have expired are dropped. It is twice what the image holds.
const MAX_PRODUCERS: usize = 200_000;

/// A client's connection to this node.
#[derive(Debug, Clone)]
pub struct ClientConnection {
    /// Higher for a connection that was opened later.
    number: u64,
    /// The client had not abandoned the connection when this node had applied this entry.
    live_at: RaftIndex,
    /// The entry that this node had applied when the connection last brought records of a transaction.
    produced_at: RaftIndex,
    /// The last transaction that was announced on it.
    announced: Option<TransactionKey>,
}

impl ClientConnection {
    /// Notes that the client has announced a transaction on this connection. `image` need not show that yet.
    pub fn on_announced(&mut self, key: TransactionKey, image: &MetadataImage) {
        self.announced = Some(key);
        self.live_at = image.applied().index;
    }

    /// Whether `image` shows the producer's open transaction as the one that was announced on this connection.
    pub fn has_announced(&self, named: TransactionKey, image: &MetadataImage) -> bool {
        present_instance(image, named).is_ok_and(|producer| self.announced == Some(producer.open))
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
    /// The producer id and epoch in the request.
    pub named: TransactionKey,
}

/// Why a request belongs to no transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeptEpochError {
    /// The producer has another id and epoch by now, or has expired.
    Fenced,
    /// The client has not announced a transaction since its last one ended.
    NotBegun,
    /// The request may be late. Ask the client to send it again; it is then served on the same connection.
    Repeat,
    /// The client has sent records on a newer connection. Close this one: it may hold several requests, so a further one
    /// would not prove that it is in use.
    Superseded,
}

/// The newest connections on which an instance of a producer has sent requests.
#[derive(Debug, Clone, Copy)]
struct NewestConnections {
    instance: TransactionKey,
    records: u64,
    offsets: u64,
}

/// Orders the connections of the clients that keep their epochs.
#[derive(Debug, Default)]
pub struct KeptEpochs {
    opened: u64,
    newest: BTreeMap<ProducerId, NewestConnections>,
}

impl KeptEpochs {
    /// A client has connected while the node has this image.
    pub fn open(&mut self, image: &MetadataImage) -> ClientConnection {
        self.opened += 1;
        ClientConnection {
            number: self.opened,
            live_at: image.applied().index,
            produced_at: RaftIndex::ZERO,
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
        let producer = present_instance(request.image, request.named)?;
        let newest = self.newest_connections(&request);
        if request.connection.number < newest.records && !is_injected(Bug::AnyConnection) {
            return Err(KeptEpochError::Superseded);
        }
        newest.records = request.connection.number;
        request.connection.produced_at = request.image.applied().index;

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
        let producer = present_instance(request.image, request.named)?;
        let key = begun_transaction(producer)?;

        let shard = group_shard(group);
        let has_used_other_node = producer.offset_routes.iter().any(|route| {
            route.shard == shard
                && route.node != request.node
                && route.at > request.connection.live_at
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
        let producer = present_instance(request.image, request.named)?;
        let key = producer.transaction_to_end();
        let mut live_at = request.connection.live_at;
        if commits {
            // A client commits only when its records are acknowledged, so it sent the commit after the last of them arrived.
            live_at = live_at.max(request.connection.produced_at);
        }
        let was_announced_here = request.connection.announced == Some(key);

        // Without a transaction that has begun, the end repeats the last one, which is harmless even if it is late.
        if let Some(begun) = producer.begun
            && !was_announced_here
        {
            // A client whose coordinator has failed continues at another node, possibly on a connection that it has had
            // for long. No end is on its way there unless the client has retried one since.
            let is_failover = begun.coordinator.is_none() && live_at >= producer.end_retried_at;
            if live_at < begun.at && !is_failover && !is_injected(Bug::AnyConnection) {
                return Err(self.ask_for_repeat(request));
            }
        }

        let is_first_attempt = was_announced_here
            && producer
                .begun
                .is_none_or(|begun| begun.coordinator == Some(request.node));
        Ok(EndTransaction {
            keeps_epoch: true,
            may_be_retry: !is_first_attempt,
            ..EndTransaction::new(key, commits)
        })
    }

    /// From now on the connection counts as newly opened. If the client has abandoned it, nothing more arrives on it.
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

        let unused = NewestConnections {
            instance: request.named,
            records: 0,
            offsets: 0,
        };
        let newest = self
            .newest
            .entry(request.named.producer())
            .or_insert(unused);
        if newest.instance < request.named {
            *newest = unused;
        }
        newest
    }
}

fn present_instance(
    image: &MetadataImage,
    named: TransactionKey,
) -> Result<&TransactionalProducer, KeptEpochError> {
    match image.transactions().producer(named.id) {
        Some(producer) if producer.named == named && producer.name.is_some() => Ok(producer),
        _ => Err(KeptEpochError::Fenced),
    }
}

fn begun_transaction(producer: &TransactionalProducer) -> Result<TransactionKey, KeptEpochError> {
    match producer.begun {
        Some(_) => Ok(producer.open),
        None => Err(KeptEpochError::NotBegun),
    }
}
