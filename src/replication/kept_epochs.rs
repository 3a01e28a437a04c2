//! Finds the transaction of a request from a client that keeps its producer epoch over all its transactions (TX-12). Such a
//! request does not name its transaction, so a late one must not reach the next (TX-13).

use std::collections::BTreeMap;

use imbl::OrdMap;
use quorate_metadata::{MetadataImage, Shard, shard_of};
use quorate_types::{Fault, Faults, GroupId, GroupShard, NodeId, ProducerId, TransactionKey};

/// Above this number of producers, those that have expired are dropped. It is twice what the image holds.
const MAX_PRODUCERS: usize = 200_000;

/// Requests that a client may send over different connections at the same time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeptRequest<'a> {
    /// Records, to a partition's leader.
    Produce,
    /// Offsets, to the coordinator of this group.
    Offsets(&'a GroupId),
    /// A commit or an abort, to the coordinator of the transactional id.
    End,
}

/// A client's connection to this node.
#[derive(Debug, Clone)]
pub struct ClientConnection {
    number: u64,
    /// The coordinators when it was opened.
    shards: OrdMap<GroupShard, Shard>,
}

/// Why a request belongs to no transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeptEpochError {
    /// The producer has another id and epoch by now, or has expired.
    Fenced,
    /// Another node is the coordinator.
    NotCoordinator,
    /// The client may have given up the connection. Close it.
    Superseded,
}

/// The newest connections of the clients that keep their epochs.
#[derive(Debug, Default)]
pub struct KeptEpochs {
    opened: u64,
    /// For each producer its present instance, and a connection for each kind of request.
    newest: BTreeMap<ProducerId, (TransactionKey, [u64; 3])>,
}

impl KeptEpochs {
    /// A client has connected while the node has this image.
    pub fn open(&mut self, image: &MetadataImage) -> ClientConnection {
        self.opened += 1;
        ClientConnection {
            number: self.opened,
            shards: image.shards().clone(),
        }
    }

    /// The open transaction of the client that calls itself `named`. A quorum must have confirmed `image` after the request
    /// arrived at node `me`.
    ///
    /// # Errors
    /// [`KeptEpochError`].
    pub fn resolve<F: Faults>(
        &mut self,
        (me, image): (NodeId, &MetadataImage),
        connection: &ClientConnection,
        named: TransactionKey,
        request: KeptRequest<'_>,
    ) -> Result<TransactionKey, KeptEpochError> {
        let transactions = image.transactions();
        let found = transactions
            .producer(named.id)
            .filter(|it| it.named == named);
        let (producer, name) = found
            .and_then(|it| Some((it, it.name.as_ref()?)))
            .ok_or(KeptEpochError::Fenced)?;
        let (kind, shard) = match request {
            KeptRequest::Produce => (0, None),
            KeptRequest::Offsets(group) => (1, Some(shard_of(group.as_str()))),
            KeptRequest::End => (2, Some(shard_of(name.as_str()))),
        };
        if shard.is_some_and(|it| image.shard(it).coordinator != Some(me)) {
            return Err(KeptEpochError::NotCoordinator);
        }
        if self.newest.len() >= MAX_PRODUCERS {
            self.newest.retain(|id, _| {
                transactions
                    .producer(*id)
                    .is_some_and(|it| it.name.is_some())
            });
        }
        let (instance, newest) = self
            .newest
            .entry(named.producer())
            .or_insert((named, [0; 3]));
        if *instance < named {
            (*instance, *newest) = (named, [0; 3]);
        }
        // The client may have gone on at another coordinator in between.
        let was_replaced =
            shard.is_some_and(|it| connection.shards.get(&it) != image.shards().get(&it));
        if (was_replaced || connection.number < newest[kind]) && !F::has(Fault::AnyConnection) {
            return Err(KeptEpochError::Superseded);
        }
        newest[kind] = connection.number;
        Ok(producer.open)
    }
}
