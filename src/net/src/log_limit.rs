//! Rate-limits log messages, so that clients can neither flood the node's log nor suppress each other's messages.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_auth::{NETWORK_LEVELS, networks_of};
use tokio::time::Instant;

/// The minimum time between messages for the same client and reason.
const INTERVAL: Duration = Duration::from_secs(10);
/// The messages per [`INTERVAL`] that are reserved for each of the [`NETWORK_LEVELS`].
const MESSAGES_PER_LEVEL: usize = 250;

#[derive(Debug)]
struct Message {
    at: Instant,
    networks: [IpAddr; NETWORK_LEVELS],
    reason: &'static str,
}

/// A rate limit for log messages, per client address and reason. It allows 1,000 messages in 10 s. As those are used
/// up, a client must be in an ever more distant network from the ones that were already logged (SEC-28).
#[derive(Debug, Default)]
pub struct LogLimit(Mutex<VecDeque<Message>>);

impl LogLimit {
    /// Whether a message about this client and reason may be logged now. If so, this call records the message, and
    /// further calls for the same client and reason return `false` for the next 10 s.
    pub fn allows(&self, client: IpAddr, reason: &'static str) -> bool {
        let networks = networks_of(client);
        let mut messages = self.0.lock();
        let now = Instant::now();
        let expired = messages.partition_point(|message| message.at + INTERVAL <= now);
        messages.drain(..expired);

        let shared_levels = |message: &Message| {
            let pairs = message.networks.iter().zip(&networks);
            pairs.take_while(|(theirs, ours)| theirs == ours).count()
        };
        let same_reason = messages.iter().filter(|message| message.reason == reason);
        let new_levels = NETWORK_LEVELS - same_reason.map(shared_levels).max().unwrap_or(0);
        if messages.len() >= new_levels * MESSAGES_PER_LEVEL {
            return false;
        }

        messages.push_back(Message {
            at: now,
            networks,
            reason,
        });
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn many_addresses_of_one_network_do_not_suppress_another() {
        let address = |network, host| IpAddr::from([0x2001, 0xdb8, 0, network, 0, 0, 0, host]);
        let limit = LogLimit::default();

        let logged = (0..5_000).filter(|host| limit.allows(address(1, *host), "handshake"));
        assert!(logged.count() <= 1_000);
        assert!(limit.allows(address(2, 1), "handshake"));
        assert!(!limit.allows(address(2, 1), "handshake"));

        tokio::time::advance(INTERVAL).await;
        assert!(limit.allows(address(2, 1), "handshake"));
    }
}
