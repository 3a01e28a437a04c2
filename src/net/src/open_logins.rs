//! Tracks the logins of a node's open connections and streams, and closes a connection when its login ends (SEC-33).
//! A login ends when it expires, or when its credentials are changed or revoked.
//!
//! A periodic *sweep* checks only the logins that are new or have expired, so idle connections cost nothing. It checks
//! all logins only after the security settings have changed.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_auth::{Denial, Login, Mode, Operation, Resource, Security};
use quorate_types::{RequestError, Timestamp};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::open_connections::ConnectionEntry;

/// How long a connection stays open after its login has ended. This lets streams send the reason to their clients, and
/// lets a user who has changed their own password receive the response. New requests are already refused.
const CLOSE_DELAY: Duration = Duration::from_millis(500);

/// The logins that are in use on a node. Clones refer to the same logins.
#[derive(Clone, Default)]
pub struct OpenLogins {
    table: Arc<Mutex<LoginTable>>,
}

#[derive(Default)]
struct LoginTable {
    next_id: u64,
    logins: BTreeMap<u64, WatchedLogin>,
    expirations: BTreeSet<(Timestamp, u64)>,
    /// The logins that have ended, each with the time at which its connection is closed.
    closing: VecDeque<(Instant, u64)>,
    /// The settings and the mode at the last sweep, and the first login ID that the sweep did not check.
    last_sweep: Option<(Arc<Security>, Mode, u64)>,
}

struct WatchedLogin {
    login: Arc<Login>,
    connection: Option<ConnectionEntry>,
    /// `None` once the login has ended.
    sender: Option<oneshot::Sender<Denial>>,
}

/// Reports when a login ends. Dropping it stops the watch.
pub struct LoginWatch {
    logins: OpenLogins,
    id: u64,
    login: Arc<Login>,
    receiver: oneshot::Receiver<Denial>,
}

impl OpenLogins {
    pub(crate) fn watch(
        &self,
        login: &Arc<Login>,
        connection: Option<ConnectionEntry>,
    ) -> LoginWatch {
        let (sender, receiver) = oneshot::channel();
        let watched = WatchedLogin {
            login: Arc::clone(login),
            connection,
            sender: Some(sender),
        };

        let mut table = self.table.lock();
        let id = table.next_id;
        table.next_id += 1;
        table.logins.insert(id, watched);
        table
            .expirations
            .extend(login.expires_at.map(|end| (end, id)));

        LoginWatch {
            logins: self.clone(),
            id,
            login: Arc::clone(login),
            receiver,
        }
    }

    /// Ends the logins that are no longer valid, and closes the connections of those that ended `CLOSE_DELAY` ago.
    /// `settings` must return the current settings. `now` is the cluster's time.
    pub fn sweep(&self, settings: impl FnOnce() -> (Arc<Security>, Mode), now: Timestamp) {
        let mut table = self.table.lock();
        // Read the settings under the lock. Otherwise they could be older than a login in the table. If that login's
        // user had just been created, the settings would lack the user, which would then seem to have been deleted.
        let (security, mode) = settings();
        let instant = Instant::now();

        for id in table.take_due(&security, mode, now) {
            if let Some(watched) = table.logins.get_mut(&id)
                && let Err(denial) = security.admit(mode, &watched.login, || now)
                && let Some(sender) = watched.sender.take()
            {
                let _result = sender.send(denial);
                table.closing.push_back((instant + CLOSE_DELAY, id));
            }
        }

        while let Some(&(deadline, id)) = table.closing.front()
            && deadline <= instant
        {
            table.closing.pop_front();
            let Some(watched) = table.logins.get(&id) else {
                continue;
            };
            let Some(connection) = &watched.connection else {
                continue;
            };

            // A busy worker may renew its token only before its next request. Until then, nothing is served (Q16).
            let before_expiry = || Timestamp::from_millis(0);
            let has_only_expired = security.admit(mode, &watched.login, before_expiry).is_ok();
            if has_only_expired && connection.is_protected() {
                table.closing.push_back((instant + CLOSE_DELAY, id));
            } else {
                connection.close();
            }
        }
    }
}

impl LoginTable {
    /// The logins that may have ended since the last sweep.
    fn take_due(&mut self, security: &Arc<Security>, mode: Mode, now: Timestamp) -> Vec<u64> {
        let current = (Arc::clone(security), mode, self.next_id);
        let first_unchecked = match self.last_sweep.replace(current) {
            Some((old, old_mode, next_id)) if Arc::ptr_eq(&old, security) && old_mode == mode => {
                next_id
            }
            _ => 0,
        };
        let mut ids: Vec<u64> = self
            .logins
            .range(first_unchecked..)
            .map(|(id, _)| *id)
            .collect();

        while let Some(&(end, id)) = self.expirations.first()
            && end <= now
        {
            self.expirations.pop_first();
            ids.push(id);
        }
        ids
    }
}

impl LoginWatch {
    pub(crate) fn login(&self) -> &Arc<Login> {
        &self.login
    }

    /// Returns the error for the client once the login has ended. Must not be called again after that.
    pub fn poll_ended(&mut self, cx: &mut Context<'_>) -> Poll<RequestError> {
        let Ok(denial) = ready!(Pin::new(&mut self.receiver).poll(cx)) else {
            unreachable!("the table keeps the sender until the watch is dropped");
        };
        Poll::Ready(denial.explain(&self.login, Operation::Describe, Resource::CLUSTER))
    }
}

impl Drop for LoginWatch {
    fn drop(&mut self) {
        let mut table = self.logins.table.lock();
        table.logins.remove(&self.id);
        if let Some(end) = self.login.expires_at {
            table.expirations.remove(&(end, self.id));
        }
    }
}

impl fmt::Debug for LoginWatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "LoginWatch({})", self.login)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::net::IpAddr;

    use tokio::sync::oneshot::error::TryRecvError;
    use tokio::time::advance;

    use super::*;
    use crate::open_connections::OpenConnections;

    const HOST: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    fn login_until(millis: i64) -> Arc<Login> {
        Arc::new(Login {
            expires_at: Some(Timestamp::from_millis(millis)),
            ..Login::over_local_tls(HOST)
        })
    }

    fn connect() -> (Option<ConnectionEntry>, oneshot::Receiver<()>) {
        let (end, closed) = oneshot::channel();
        let mut table = OpenConnections::new(9);
        let entry = ConnectionEntry {
            number: table.add(HOST, end),
            table: Arc::new(Mutex::new(table)),
            address: HOST,
        };
        (Some(entry), closed)
    }

    #[tokio::test(start_paused = true)]
    async fn an_expired_login_closes_its_connection_unless_it_is_renewed() {
        let logins = OpenLogins::default();
        let security = Arc::new(Security::default());
        let sweep = |millis| {
            let settings = || (Arc::clone(&security), Mode::On);
            logins.sweep(settings, Timestamp::from_millis(millis));
        };
        let (idle, mut idle_closed) = connect();
        let (renewing, mut renewing_closed) = connect();
        let mut expiring = logins.watch(&login_until(10), idle);
        let replaced = logins.watch(&login_until(10), renewing.clone());
        sweep(9);

        sweep(10);
        let error = poll_fn(|cx| expiring.poll_ended(cx)).await;
        assert!(error.message.contains("expired"), "{error:?}");
        assert_eq!(idle_closed.try_recv(), Err(TryRecvError::Empty));

        let _renewed = logins.watch(&login_until(99), renewing);
        drop(replaced);
        advance(CLOSE_DELAY).await;
        sweep(11);
        assert_eq!(idle_closed.try_recv(), Err(TryRecvError::Closed));
        assert_eq!(renewing_closed.try_recv(), Err(TryRecvError::Empty));
    }

    #[test]
    fn idle_logins_are_checked_only_after_a_change() {
        let logins = OpenLogins::default();
        let security = Arc::new(Security::default());
        let due = |security| {
            let mut table = logins.table.lock();
            table.take_due(security, Mode::On, Timestamp::from_millis(0))
        };

        let _old = logins.watch(&login_until(10), None);
        assert_eq!(due(&security), [0]);
        let _new = logins.watch(&login_until(10), None);
        assert_eq!(due(&security), [1]);
        assert!(due(&security).is_empty());

        let changed = Arc::default();
        assert_eq!(due(&changed), [0, 1]);
    }
}
