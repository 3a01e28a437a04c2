//! Limits the rate of password guessing (SEC-20).
//!
//! A node cannot tell a correct password from a guess before it has checked it. Delaying rejections does not stop an
//! attacker, who can treat the lack of a quick response as a rejection. The only effective limit is therefore the rate
//! of checks, and correct passwords are subject to it too.
//!
//! Each user has a *budget* of password checks per client network, which refills over time. Two measures keep clients
//! with an outdated password from exhausting that budget. Their rejections are delayed, which slows down their
//! retries, and a password that is already known to be wrong is not checked again.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use ipnet::IpNet;

use crate::network::network_of;
use crate::principal::Principal;
use crate::secret::Secret;

/// Together with [`CHECK_BURST`], allows ten wrong passwords per second after a burst of 30.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
const CHECK_BURST: Duration = Duration::from_secs(3);
/// The number of failures that are rejected without a delay.
const FREE_FAILURES: u32 = 5;
/// The minimum time between rejections after the first [`FREE_FAILURES`].
const REFUSAL_INTERVAL: Duration = Duration::from_secs(1);
/// Failures are forgotten after this long without another one.
const WINDOW: Duration = Duration::from_secs(60);
/// The maximum number of (user, network) pairs that are tracked.
const MAX_PAIRS: usize = 10_000;
/// The maximum number of wrong passwords that are remembered for each pair.
const MAX_WRONG: usize = 4;

/// The recent failed logins, by user and network.
#[derive(Debug, Default)]
pub struct Guesses(BTreeMap<(Principal, IpNet), Failures>);

/// The recent failed logins of one user from one network.
#[derive(Debug)]
pub struct Failures {
    count: u32,
    last_refusal: Instant,
    /// The remaining budget of checks, represented as the time at which it will be full again.
    budget_full_at: Instant,
    /// Keyed hashes of wrong passwords, the newest first.
    wrong: VecDeque<Secret>,
}

impl Guesses {
    /// The failures of a user from the network of `host`.
    pub fn failures(&mut self, user: &Principal, host: IpAddr, now: Instant) -> &mut Failures {
        let key = (user.clone(), network_of(host));
        if self.0.len() >= MAX_PAIRS && !self.0.contains_key(&key) {
            // First evict the entries that limit nobody at the moment. Otherwise an attacker could reset one user's
            // budget by failing under many other names.
            self.0.retain(|_, failures| failures.is_limited(now));
            while self.0.len() > MAX_PAIRS / 2 {
                self.0.pop_last();
            }
        }

        self.0.entry(key).or_insert_with(|| Failures {
            count: 0,
            last_refusal: now,
            budget_full_at: now,
            wrong: VecDeque::new(),
        })
    }
}

impl Failures {
    fn is_limited(&self, now: Instant) -> bool {
        self.delays_refusals(now) || self.budget_full_at > now + CHECK_INTERVAL
    }

    /// Whether rejections are delayed: there have been five failures, and no pause of a minute since.
    pub fn delays_refusals(&self, now: Instant) -> bool {
        self.count >= FREE_FAILURES && now < self.last_refusal + WINDOW
    }

    /// Takes one check from the budget. Returns `false` if none is left.
    pub fn begin_check(&mut self, now: Instant) -> bool {
        let full_at = self.budget_full_at.max(now) + CHECK_INTERVAL;
        if full_at > now + CHECK_BURST {
            return false;
        }
        self.budget_full_at = full_at;
        true
    }

    /// Returns a check to the budget, because the password was correct.
    pub fn refund_check(&mut self) {
        if let Some(full_at) = self.budget_full_at.checked_sub(CHECK_INTERVAL) {
            self.budget_full_at = full_at;
        }
    }

    /// Whether [`Self::remember_wrong`] was recently called with this hash.
    pub fn is_known_wrong(&self, hash: &Secret) -> bool {
        self.wrong.contains(hash)
    }

    /// Remembers a wrong password. The hash must also cover the user's keys, because a password change can make it correct.
    pub fn remember_wrong(&mut self, hash: Secret) {
        if !self.is_known_wrong(&hash) {
            self.wrong.truncate(MAX_WRONG - 1);
            self.wrong.push_front(hash);
        }
    }

    /// Records a failure, and returns the time at which its rejection may be sent. Returns `None`, and records nothing,
    /// if earlier rejections would delay this one beyond `deadline`.
    pub fn schedule_refusal(&mut self, now: Instant, deadline: Instant) -> Option<Instant> {
        if now >= self.last_refusal + WINDOW {
            self.count = 0;
        }

        let mut refuse_at = now;
        if self.delays_refusals(now) {
            refuse_at = now.max(self.last_refusal + REFUSAL_INTERVAL);
            if refuse_at > deadline {
                return None;
            }
        }

        self.count = self.count.saturating_add(1);
        self.last_refusal = refuse_at;
        Some(refuse_at)
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    const HOST: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1));
    const SECOND: Duration = Duration::from_secs(1);

    fn user(name: &str) -> Principal {
        Principal::new(name).unwrap()
    }

    fn use_up_checks(failures: &mut Failures, now: Instant) -> usize {
        (0..1_000).filter(|_| failures.begin_check(now)).count()
    }

    #[test]
    fn ten_wrong_passwords_a_second_are_checked_and_right_ones_are_free() {
        let now = Instant::now();
        let mut guesses = Guesses::default();
        let failures = guesses.failures(&user("alice"), HOST, now);

        for _ in 0..1_000 {
            assert!(failures.begin_check(now));
            failures.refund_check();
        }
        assert_eq!(use_up_checks(failures, now), 30);
        assert_eq!(use_up_checks(failures, now + SECOND), 10);
    }

    #[test]
    fn the_budget_belongs_to_a_user_and_a_network_and_survives_other_names() {
        let now = Instant::now();
        let mut guesses = Guesses::default();
        use_up_checks(guesses.failures(&user("alice"), HOST, now), now);

        for other in 0..2 * MAX_PAIRS {
            let failures = guesses.failures(&user(&other.to_string()), HOST, now);
            failures.begin_check(now);
        }
        assert!(guesses.0.len() <= MAX_PAIRS);

        let mut may_check = |name, host: [u8; 4]| {
            let failures = guesses.failures(&user(name), host.into(), now);
            failures.begin_check(now)
        };
        assert!(!may_check("alice", [10, 0, 0, 99]));
        assert!(may_check("alice", [10, 0, 1, 1]));
        assert!(may_check("bob", [10, 0, 0, 1]));
    }

    #[test]
    fn after_five_failures_one_refusal_a_second_is_sent() {
        let now = Instant::now();
        let mut guesses = Guesses::default();
        let failures = guesses.failures(&user("alice"), HOST, now);

        let turns = (0..20).filter_map(|_| failures.schedule_refusal(now, now + 2 * SECOND));
        let delays: Vec<_> = turns.map(|turn| (turn - now).as_secs()).collect();
        assert_eq!(delays, [0, 0, 0, 0, 0, 1, 2]);

        let later = now + 2 * WINDOW;
        for _ in 0..FREE_FAILURES {
            assert_eq!(failures.schedule_refusal(later, later), Some(later));
        }
    }
}
