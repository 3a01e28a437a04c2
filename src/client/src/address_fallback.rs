//! Reaches leaders whose advertised address is unreachable from this client, for example inside a container network or
//! behind a port mapping. The client then prefers a bootstrap address that is known to reach the leader. If it knows of
//! none, it uses any bootstrap address, and the node at that address forwards the requests.
//!
//! An advertised address that has ever responded is never replaced, because a failure then means that its node is down.
//! While a bootstrap address is used instead, the client periodically retries the advertised one, because its node may
//! just have been down at the first attempt.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_types::Endpoint;
use tokio::time::Instant;

/// The interval at which one request retries an advertised address that has never responded.
const DIRECT_RETRY: Duration = Duration::from_secs(30);
/// For this long after an address has failed, requests that any node can serve try other addresses first.
const AVOID_FOR: Duration = Duration::from_secs(5);

/// How a request reaches a leader.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Route {
    /// Through the leader's advertised address.
    Direct(Endpoint),
    /// Through a bootstrap address.
    ViaBootstrap {
        /// The address that the leader advertises.
        leader: Endpoint,
        /// The bootstrap address.
        via: Endpoint,
    },
}

impl Route {
    pub(crate) fn address(&self) -> &Endpoint {
        match self {
            Self::Direct(address) | Self::ViaBootstrap { via: address, .. } => address,
        }
    }

    /// Whether this uses the leader's advertised address.
    pub(crate) fn is_direct(&self) -> bool {
        matches!(self, Self::Direct(_))
    }
}

/// Tracks which advertised addresses are reachable from this client, and which address to use for an unreachable one.
#[derive(Debug, Default)]
pub(crate) struct AddressFallback {
    /// Advertised addresses that have answered.
    reached: BTreeSet<Endpoint>,
    /// Advertised addresses that have never answered, with the time of the last attempt.
    unreachable: BTreeMap<Endpoint, Instant>,
    /// For each advertised address, a bootstrap address at which the same node has responded.
    alternatives: BTreeMap<Endpoint, Endpoint>,
    /// The time of each address's last failure or timeout. The entry is removed when a request succeeds.
    failed: BTreeMap<Endpoint, Instant>,
}

impl AddressFallback {
    /// Whether other addresses should be tried first. That is the case if this one has never responded, has failed
    /// recently, or is an alternative address of a node that also responds at its advertised address.
    pub(crate) fn should_avoid(&self, address: &Endpoint, now: Instant) -> bool {
        let is_recent = |at: &Instant| now.saturating_duration_since(*at) < AVOID_FOR;
        let mut alternatives = self.alternatives.iter();
        self.unreachable.contains_key(address)
            || self.failed.get(address).is_some_and(is_recent)
            || alternatives.any(|(advertised, alternative)| {
                alternative == address && self.reached.contains(advertised)
            })
    }

    /// Records that a request to this address failed or timed out.
    pub(crate) fn on_no_response(&mut self, address: &Endpoint, now: Instant) {
        self.failed.insert(address.clone(), now);
    }

    /// Records that the node that advertises `advertised` has responded at `address`.
    pub(crate) fn on_node_identified(&mut self, advertised: &Endpoint, address: &Endpoint) {
        self.failed.remove(address);
        if advertised == address {
            self.on_success(&Route::Direct(address.clone()));
        } else {
            self.alternatives
                .insert(advertised.clone(), address.clone());
        }
    }

    /// The route to try next. `rotation` chooses among the bootstrap addresses.
    pub(crate) fn route_to(
        &mut self,
        leader: &Endpoint,
        bootstrap: &[Endpoint],
        rotation: impl FnOnce() -> usize,
        now: Instant,
    ) -> Route {
        match self.unreachable.get_mut(leader) {
            Some(last_attempt) if now.saturating_duration_since(*last_attempt) >= DIRECT_RETRY => {
                // Other requests keep using the bootstrap address meanwhile.
                *last_attempt = now;
                return Route::Direct(leader.clone());
            }
            Some(_) => {}
            None => return Route::Direct(leader.clone()),
        }

        let any_bootstrap = || bootstrap.get(rotation() % bootstrap.len().max(1));
        match self.alternatives.get(leader).or_else(any_bootstrap) {
            Some(via) => Route::ViaBootstrap {
                leader: leader.clone(),
                via: via.clone(),
            },
            None => Route::Direct(leader.clone()),
        }
    }

    pub(crate) fn on_success(&mut self, route: &Route) {
        self.failed.remove(route.address());
        if let Route::Direct(leader) = route {
            self.unreachable.remove(leader);
            self.reached.insert(leader.clone());
        }
    }

    /// Records that the route did not reach a node. If it went through a bootstrap address, the next request tries the
    /// leader directly, because it may just have been down.
    pub(crate) fn on_failure(&mut self, route: &Route, now: Instant) {
        self.on_no_response(route.address(), now);
        match route {
            Route::Direct(leader) => {
                if !self.reached.contains(leader) {
                    self.unreachable.insert(leader.clone(), now);
                }
            }
            Route::ViaBootstrap { leader, .. } => {
                self.unreachable.remove(leader);
                self.alternatives.remove(leader);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(host: &str) -> Endpoint {
        Endpoint {
            host: host.to_owned(),
            port: 7070,
        }
    }

    fn route_at(fallback: &mut AddressFallback, now: Instant) -> Route {
        fallback.route_to(&at("leader"), &[at("a"), at("b")], || 0, now)
    }

    fn route(fallback: &mut AddressFallback, turn: usize) -> Route {
        let now = Instant::now();
        fallback.route_to(&at("leader"), &[at("a"), at("b")], || turn, now)
    }

    #[test]
    fn an_address_that_never_answered_is_replaced_until_the_replacement_fails() {
        let mut fallback = AddressFallback::default();
        let direct = route(&mut fallback, 0);
        assert_eq!(direct, Route::Direct(at("leader")));
        fallback.on_failure(&direct, Instant::now());
        let first = route(&mut fallback, 0);
        let second = route(&mut fallback, 1);
        assert_eq!((first.address(), second.address()), (&at("a"), &at("b")));
        assert!(!first.is_direct());
        // The bootstrap address at which the leader itself has answered comes first: nothing is
        // forwarded.
        fallback.on_node_identified(&at("leader"), &at("b"));
        assert_eq!(route(&mut fallback, 0).address(), &at("b"));
        fallback.on_success(&second);
        assert_eq!(route(&mut fallback, 0).address(), &at("b"));
        fallback.on_failure(&second, Instant::now());
        assert_eq!(route(&mut fallback, 0), direct);
    }

    #[test]
    fn an_address_that_has_answered_is_kept_while_its_node_is_down() {
        let mut fallback = AddressFallback::default();
        fallback.on_node_identified(&at("leader"), &at("leader"));
        let direct = route(&mut fallback, 0);
        fallback.on_failure(&direct, Instant::now());
        assert_eq!(route(&mut fallback, 0), direct);
        // Others are asked first for a while.
        let now = Instant::now();
        assert!(fallback.should_avoid(&at("leader"), now));
        assert!(!fallback.should_avoid(&at("leader"), now + AVOID_FOR));
    }

    #[test]
    fn one_request_at_a_time_tries_the_advertised_address_again() {
        let mut fallback = AddressFallback::default();
        let mut now = Instant::now();
        let direct = route_at(&mut fallback, now);
        fallback.on_failure(&direct, now);
        let via_bootstrap = route_at(&mut fallback, now);
        for _ in 0..2 {
            fallback.on_success(&via_bootstrap);
            now += DIRECT_RETRY - Duration::from_millis(1);
            assert_eq!(route_at(&mut fallback, now), via_bootstrap);
            now += Duration::from_millis(1);
            assert_eq!(route_at(&mut fallback, now), direct);
            assert_eq!(route_at(&mut fallback, now), via_bootstrap);
            fallback.on_failure(&direct, now);
        }
        now += DIRECT_RETRY;
        let retry = route_at(&mut fallback, now);
        fallback.on_success(&retry);
        assert_eq!(route_at(&mut fallback, now), direct);
        assert!(!fallback.should_avoid(&at("leader"), now));
    }
}
