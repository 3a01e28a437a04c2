//! Rate-limits log messages, so that one client cannot flood the node's log.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The minimum time between messages for the same client and reason.
const INTERVAL: Duration = Duration::from_secs(10);
/// The maximum number of tracked pairs of client and reason. Messages for further pairs are suppressed.
const MAX_CLIENTS: usize = 1_000;

/// A rate limit for log messages, per client address and reason.
#[derive(Debug, Default)]
pub struct LogLimit(Mutex<BTreeMap<(IpAddr, &'static str), Instant>>);

impl LogLimit {
    /// Whether a message about this client and reason may be logged now. If so, this call records the message, and
    /// further calls for the same client and reason return `false` for the next 10 s.
    pub fn allows(&self, client: IpAddr, reason: &'static str) -> bool {
        let key = (client, reason);
        let now = Instant::now();
        let mut last_logged = self.0.lock();
        if last_logged.get(&key).is_some_and(|at| now < *at + INTERVAL) {
            return false;
        }

        if last_logged.len() >= MAX_CLIENTS {
            last_logged.retain(|_, at| now < *at + INTERVAL);
        }
        if last_logged.len() >= MAX_CLIENTS {
            return false;
        }

        last_logged.insert(key, now);
        true
    }
}
