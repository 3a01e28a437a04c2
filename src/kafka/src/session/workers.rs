//! What the end of a connection means for the share sessions that belong to it (Q12, Q16).

use std::sync::Arc;
use std::time::Duration;

use quorate_auth::{Operation, Resource};
use quorate_queue::SessionEnd;
use tokio::time::sleep;

use crate::session::Session;
use crate::session::shares::ShareSession;

/// How often the sessions of a closed connection are checked while their workers may return.
const RETURN_CHECK_INTERVAL: Duration = Duration::from_millis(500);

impl Session {
    fn share_sessions(&self) -> Vec<Arc<ShareSession>> {
        let sessions = self.shared.share_sessions.lock();
        sessions.of_connection(self.connection.number())
    }

    /// Whether a session that belongs to this connection has locks.
    pub(crate) fn has_locks(&self) -> bool {
        let sessions = self.share_sessions();
        sessions.iter().any(|share| share.worker.has_locks())
    }

    /// Ends the sessions that belong to this connection.
    pub(crate) fn end_share_sessions(&self, end: SessionEnd) {
        let mut sessions = self.shared.share_sessions.lock();
        let ended = sessions.of_connection(self.connection.number());
        for share in &ended {
            sessions.remove(&share.key);
        }
        drop(sessions);

        for share in ended {
            // No record is to blame if the worker has lost its login (Q16).
            let group = Resource::group(share.key.group.as_str());
            if end == SessionEnd::Closed || !self.caller.may(Operation::Read, group) {
                share.worker.announce_close();
            }
        }
    }

    /// Waits while this closed connection has a session with locks whose worker is still a member of its queue. A fetch on
    /// another connection takes the session over (Q16).
    pub(crate) async fn wait_for_returning_workers(&self) {
        let may_return = |share: &Arc<ShareSession>| {
            let image = self.caller.metadata();
            let members = image.consumer_members(&share.key.group);
            members.is_some_and(|members| members.members.contains_key(&share.key.member))
                && share.worker.has_locks()
        };
        while self.share_sessions().iter().any(may_return) {
            sleep(RETURN_CHECK_INTERVAL).await;
        }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.end_share_sessions(SessionEnd::Lost);
    }
}
