//! Bounds the login attempts that wait, so that neither one user name nor one address can keep others out (SEC-20).
//!
//! An attempt has not proven its name yet, so it cannot be charged to a principal like other shared limits (SEC-31).

use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::IpAddr;

use parking_lot::Mutex;
use quorate_auth::{Principal, network_of};

/// Networks are spread over this many shards, so that one network cannot take all places.
const SHARDS: usize = 16;
/// Attempts in one shard, besides those in reserved places.
const MAX_ATTEMPTS: usize = 128;
/// Further places in a shard, for addresses that have none. They are enough for every address of an IPv4 network.
const RESERVED_PLACES: usize = 256;
/// Attempts from one address.
const MAX_PER_ADDRESS: usize = 96;

/// A waiting attempt.
#[derive(Clone, PartialEq, Eq)]
struct Attempt {
    host: IpAddr,
    user: Principal,
}

/// The places of attempts that wait for the same thing.
pub(crate) struct LoginQueue {
    shards: [Mutex<Vec<Attempt>>; SHARDS],
    max_per_user: usize,
}

/// Why an attempt gets no place.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum QueueFull {
    /// Other attempts have all places of its user name.
    ForUser,
    /// Other attempts have all places of its address or its network.
    ForHost,
}

/// A place in a [`LoginQueue`], which is released on drop.
pub(crate) struct Place<'a> {
    shard: &'a Mutex<Vec<Attempt>>,
    attempt: Attempt,
}

impl LoginQueue {
    /// A queue in which one user name has at most `max_per_user` places in each network.
    pub(crate) fn new(max_per_user: usize) -> Self {
        Self {
            shards: Default::default(),
            max_per_user,
        }
    }

    /// Takes a place without waiting.
    pub(crate) fn enter(&self, host: IpAddr, user: &Principal) -> Result<Place<'_>, QueueFull> {
        let mut hasher = DefaultHasher::new();
        network_of(host).hash(&mut hasher);
        let shard = &self.shards[hasher.finish() as usize % SHARDS];

        let mut attempts = shard.lock();
        let of_user = attempts.iter().filter(|other| other.user == *user).count();
        if of_user >= self.max_per_user {
            return Err(QueueFull::ForUser);
        }
        let of_host = attempts.iter().filter(|other| other.host == host).count();
        let capacity = match of_host {
            0 => MAX_ATTEMPTS + RESERVED_PLACES,
            _ => MAX_ATTEMPTS,
        };
        if of_host >= MAX_PER_ADDRESS || attempts.len() >= capacity {
            return Err(QueueFull::ForHost);
        }

        let attempt = Attempt {
            host,
            user: user.clone(),
        };
        attempts.push(attempt.clone());
        Ok(Place { shard, attempt })
    }
}

impl Drop for Place<'_> {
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

        assert!(guesses.len() < MAX_ATTEMPTS + RESERVED_PLACES);
        assert!(enter(0, "alice").is_ok());
    }
}
