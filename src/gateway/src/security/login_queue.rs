//! Bounds the number of waiting login attempts, so that no single user name or address can lock others out (SEC-20).
//!
//! Other shared limits are divided among principals (SEC-31). This one cannot be, because a login attempt is not
//! authenticated yet.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::IpAddr;

use parking_lot::Mutex;
use quorate_auth::{Principal, network_of};

/// The number of shards that networks are hashed to, so that one network cannot take every slot.
const SHARDS: usize = 16;
/// The maximum number of attempts in one shard, not counting reserved slots.
const MAX_ATTEMPTS: usize = 128;
/// Additional slots per shard for addresses that have no attempt waiting yet. There are enough for every address of an
/// IPv4 /24 network.
const RESERVED_SLOTS: usize = 256;
/// The maximum number of attempts from one address.
const MAX_PER_ADDRESS: usize = 96;

/// A waiting attempt.
#[derive(Clone, PartialEq, Eq)]
struct Attempt {
    host: IpAddr,
    user: Principal,
}

/// The login attempts that are waiting for the same resource.
pub(crate) struct LoginQueue {
    shards: [Mutex<Vec<Attempt>>; SHARDS],
    max_per_user: usize,
}

/// Why an attempt cannot enter the queue.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum QueueFull {
    /// Its user name has reached its limit.
    ForUser,
    /// Its address or network has reached its limit.
    ForHost,
}

/// A slot in a [`LoginQueue`], which is released on drop.
pub(crate) struct QueueSlot<'a> {
    shard: &'a Mutex<Vec<Attempt>>,
    attempt: Attempt,
}

impl LoginQueue {
    /// Creates a queue in which one user name can hold at most `max_per_user` slots per network.
    pub(crate) fn new(max_per_user: usize) -> Self {
        Self {
            shards: Default::default(),
            max_per_user,
        }
    }

    /// Takes a slot without waiting.
    pub(crate) fn enter(&self, host: IpAddr, user: &Principal) -> Result<QueueSlot<'_>, QueueFull> {
        let mut hasher = DefaultHasher::new();
        network_of(host).hash(&mut hasher);
        let shard = &self.shards[hasher.finish() as usize % SHARDS];

        let mut attempts = shard.lock();
        let user_attempts = attempts.iter().filter(|other| other.user == *user).count();
        if user_attempts >= self.max_per_user {
            return Err(QueueFull::ForUser);
        }

        let host_attempts = attempts.iter().filter(|other| other.host == host).count();
        let capacity = match host_attempts {
            0 => MAX_ATTEMPTS + RESERVED_SLOTS,
            _ => MAX_ATTEMPTS,
        };
        if host_attempts >= MAX_PER_ADDRESS || attempts.len() >= capacity {
            return Err(QueueFull::ForHost);
        }

        let attempt = Attempt {
            host,
            user: user.clone(),
        };
        attempts.push(attempt.clone());
        Ok(QueueSlot { shard, attempt })
    }
}

impl Drop for QueueSlot<'_> {
    fn drop(&mut self) {
        let mut attempts = self.shard.lock();
        if let Some(index) = attempts.iter().position(|other| *other == self.attempt) {
            attempts.swap_remove(index);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neither_one_name_nor_one_address_takes_all_places() {
        let queue = LoginQueue::new(4);
        let enter = |host: u8, user: &str| {
            queue.enter([10, 0, 0, host].into(), &Principal::new(user).unwrap())
        };

        let one_name: Vec<_> = (0..200).flat_map(|host| enter(host, "nobody")).collect();
        assert_eq!(one_name.len(), 4);
        assert_eq!(enter(1, "nobody").err(), Some(QueueFull::ForUser));
        assert!(enter(1, "alice").is_ok());
        drop(one_name);

        let one_address: Vec<_> = (0..200)
            .flat_map(|user| enter(1, &user.to_string()))
            .collect();
        assert_eq!(one_address.len(), MAX_PER_ADDRESS);
        assert_eq!(enter(1, "alice").err(), Some(QueueFull::ForHost));
        assert!(enter(2, "alice").is_ok());
    }

    #[test]
    fn guesses_from_all_other_addresses_of_a_network_leave_a_place() {
        let queue = LoginQueue::new(2);
        let enter = |host: u8, user: &str| {
            queue.enter([10, 0, 0, host].into(), &Principal::new(user).unwrap())
        };

        let mut guesses = Vec::new();
        for host in 1..=255 {
            guesses.extend((0..100).map_while(|user| enter(host, &format!("{host}-{user}")).ok()));
        }

        assert!(guesses.len() < MAX_ATTEMPTS + RESERVED_SLOTS);
        assert!(enter(0, "alice").is_ok());
    }
}
