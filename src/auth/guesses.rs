//! Slows down the guessing of passwords (SEC-20).

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use ipnet::IpNet;

use crate::network::network_of;
use crate::principal::Principal;

/// Failures after which attempts must wait.
const FREE_FAILURES: u32 = 5;
/// Failures are forgotten after this long without another one.
const WINDOW: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_secs(1);
/// Pairs of user and network that are remembered.
const MAX_REMEMBERED: usize = 10_000;

/// The recent failed logins, by user and network: their number, and the time of the last one.
#[derive(Debug, Default)]
pub struct Guesses(BTreeMap<(Principal, IpNet), (u32, Instant)>);

impl Guesses {
    /// How long an attempt must wait before it is checked. Zero if it may be checked now.
    pub fn wait(&self, user: &Principal, host: IpAddr, now: Instant) -> Duration {
        match self.0.get(&(user.clone(), network_of(host))) {
            Some((FREE_FAILURES.., last)) => (*last + PAUSE).saturating_duration_since(now),
            _ => Duration::ZERO,
        }
    }

    /// Counts a wrong password.
    pub fn on_failure(&mut self, user: &Principal, host: IpAddr, now: Instant) {
        if self.0.len() >= MAX_REMEMBERED {
            // Failures under many other names must not make room for more guesses under one.
            self.0
                .retain(|_, (count, last)| *count >= FREE_FAILURES && now < *last + WINDOW);
            while self.0.len() > MAX_REMEMBERED / 2 {
                self.0.pop_last();
            }
        }
        let (count, last) = self
            .0
            .entry((user.clone(), network_of(host)))
            .or_insert((0, now));
        *count = if now < *last + WINDOW {
            count.saturating_add(1)
        } else {
            1
        };
        *last = now;
    }

    /// Undoes one [`Self::on_failure`], because the password was right.
    pub fn take_back(&mut self, user: &Principal, host: IpAddr) {
        if let Some((count, _)) = self.0.get_mut(&(user.clone(), network_of(host))) {
            *count = count.saturating_sub(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn after_five_failures_one_attempt_a_second_is_checked() {
        let (alice, bob) = (
            Principal::new("alice").unwrap(),
            Principal::new("bob").unwrap(),
        );
        let (host, now) = (IpAddr::from([10, 0, 0, 1]), Instant::now());
        let mut guesses = Guesses::default();
        for _ in 0..5 {
            assert!(guesses.wait(&alice, host, now).is_zero());
            guesses.on_failure(&alice, host, now);
        }
        for other in 0..2 * MAX_REMEMBERED {
            guesses.on_failure(&Principal::new(&other.to_string()).unwrap(), host, now);
        }
        assert!(guesses.0.len() <= MAX_REMEMBERED);
        assert_eq!(guesses.wait(&alice, [10, 0, 0, 99].into(), now), PAUSE);
        assert!(guesses.wait(&alice, [10, 0, 1, 1].into(), now).is_zero());
        assert!(guesses.wait(&bob, host, now).is_zero());
        assert!(guesses.wait(&alice, host, now + PAUSE).is_zero());
        guesses.on_failure(&alice, host, now + WINDOW);
        assert!(guesses.wait(&alice, host, now + WINDOW).is_zero());
    }
}
