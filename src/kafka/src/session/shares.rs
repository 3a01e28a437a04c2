//! The share sessions of a node's Kafka workers (Q12).
//!
//! A request finds its session on any connection. The session *belongs* to the connection of its last ShareFetch request,
//! and ends with that connection.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quorate_auth::Principal;
use quorate_gateway::Worker;
use quorate_net::Peer;
use quorate_types::{ErrorCode, GroupId, MemberId, RequestError};
use tokio_util::sync::{CancellationToken, DropGuard};

/// The session epochs with which a request opens and closes its session.
pub(crate) const OPEN_EPOCH: i32 = 0;
pub(crate) const CLOSE_EPOCH: i32 = -1;

/// Identifies a session. Member IDs are no secret, so the principal keeps others from using or ending it.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ShareKey {
    pub(crate) group: GroupId,
    pub(crate) member: MemberId,
    pub(crate) principal: Principal,
}

/// A worker's share session. Its locks end when it has left [`ShareSessions`] and no request uses it.
pub(crate) struct ShareSession {
    pub(crate) key: ShareKey,
    pub(crate) worker: Worker,
    /// The error with which the session ends as soon as it has no locks. The mutex is held during a fetch, because a worker
    /// may have only one at a time.
    pub(crate) limit_error: tokio::sync::Mutex<Option<RequestError>>,
}

struct ShareEntry {
    session: Arc<ShareSession>,
    /// The session epoch that the next request must have.
    next_epoch: i32,
    /// The number and the peer of the connection to which the session belongs.
    connection: u64,
    peer: Peer,
    /// Interrupts the last fetch when it is dropped.
    last_fetch: Option<DropGuard>,
}

/// The open share sessions of a node.
#[derive(Default)]
pub(crate) struct ShareSessions {
    entries: BTreeMap<ShareKey, ShareEntry>,
    /// The sessions that belong to each connection. A connection without sessions has no entry.
    by_connection: BTreeMap<u64, BTreeSet<ShareKey>>,
}

impl ShareSessions {
    /// Adds a session whose next request has epoch 0. It replaces one that a concurrent request has just opened.
    pub(crate) fn open(&mut self, key: ShareKey, worker: Worker, connection: u64, peer: &Peer) {
        self.remove(&key);
        let session = ShareSession {
            key,
            worker,
            limit_error: tokio::sync::Mutex::default(),
        };
        self.insert(ShareEntry {
            session: Arc::new(session),
            next_epoch: OPEN_EPOCH,
            connection,
            peer: peer.clone(),
            last_fetch: None,
        });
    }

    /// Checks a request's session epoch, and advances it. As in Kafka, a worker that starts over with [`OPEN_EPOCH`] keeps
    /// its locks. [`CLOSE_EPOCH`] removes the session.
    ///
    /// # Errors
    /// `SHARE_SESSION_NOT_FOUND`, `INVALID_SHARE_SESSION_EPOCH`.
    pub(crate) fn advance(
        &mut self,
        key: &ShareKey,
        epoch: i32,
    ) -> Result<Arc<ShareSession>, RequestError> {
        let Some(entry) = self.entries.get_mut(key) else {
            let message = "this node has no share session for the member; open one with epoch 0";
            return Err(RequestError::new(ErrorCode::ShareSessionNotFound, message));
        };
        let session = Arc::clone(&entry.session);

        if epoch == CLOSE_EPOCH {
            session.worker.announce_close();
            self.remove(key);
        } else if epoch == OPEN_EPOCH || epoch == entry.next_epoch {
            entry.next_epoch = epoch.checked_add(1).unwrap_or(1);
        } else {
            let message = format!(
                "the share session's next epoch is {}, but the request has {epoch}",
                entry.next_epoch
            );
            return Err(RequestError::new(
                ErrorCode::InvalidShareSessionEpoch,
                message,
            ));
        }
        Ok(session)
    }

    /// Moves a session to the connection of a new fetch, and interrupts its last fetch. The returned token is canceled when
    /// the new fetch must end too.
    pub(crate) fn begin_fetch(
        &mut self,
        key: &ShareKey,
        connection: u64,
        peer: &Peer,
    ) -> CancellationToken {
        let entry = self.entries.get(key);
        if entry.is_some_and(|entry| entry.connection != connection)
            && let Some(mut entry) = self.remove_entry(key)
        {
            entry.connection = connection;
            entry.peer = peer.clone();
            let worker = &entry.session.worker;
            if worker.has_locks() {
                entry.peer.protect_for(worker.lock_duration());
            }
            self.insert(entry);
        }

        let interruption = CancellationToken::new();
        match self.entries.get_mut(key) {
            Some(entry) => entry.last_fetch = Some(interruption.clone().drop_guard()),
            None => interruption.cancel(),
        }
        interruption
    }

    /// Keeps the connection to which a session belongs open while its renewed locks last (Q16).
    pub(crate) fn protect(&self, key: &ShareKey, lock_duration: Duration) {
        if let Some(entry) = self.entries.get(key) {
            entry.peer.protect_for(lock_duration);
        }
    }

    pub(crate) fn remove(&mut self, key: &ShareKey) {
        self.remove_entry(key);
    }

    fn insert(&mut self, entry: ShareEntry) {
        let key = entry.session.key.clone();
        let keys = self.by_connection.entry(entry.connection).or_default();
        keys.insert(key.clone());
        self.entries.insert(key, entry);
    }

    fn remove_entry(&mut self, key: &ShareKey) -> Option<ShareEntry> {
        let entry = self.entries.remove(key)?;
        if let Some(keys) = self.by_connection.get_mut(&entry.connection) {
            keys.remove(key);
            if keys.is_empty() {
                self.by_connection.remove(&entry.connection);
            }
        }
        Some(entry)
    }

    pub(super) fn of_connection(&self, connection: u64) -> Vec<Arc<ShareSession>> {
        let keys = self.by_connection.get(&connection).into_iter().flatten();
        keys.map(|key| Arc::clone(&self.entries[key].session))
            .collect()
    }
}
