//! Bounds the sum of the HTTP/2 windows on the port for clients (SEC-31).
//!
//! A client may fill its connection's window before the node reads anything, and no other budget counts those bytes. The HTTP/2
//! server cannot change a window later, so it is chosen when the connection is accepted: the first connections of a client get
//! large windows, and further ones get smaller windows. A connection is never refused for lack of a window.

use std::net::IpAddr;

use quorate_auth::{Principal, Tenant};
use quorate_config::MIN_WINDOW_BYTES;
use quorate_net::{CONNECTION_WINDOW, SharedLimit, SharedPermit};

/// The window of each tier in bytes, the largest first. The last tier is available to any number of connections.
pub(crate) const WINDOWS: [u32; 3] = [CONNECTION_WINDOW, 2 << 20, MIN_WINDOW_BYTES];

/// The window of a stream on a connection with this window. A throttled produce is not read, and small windows would be
/// filled by two of ordinary size, which would hold up the heartbeats and commits on their connection.
pub(crate) fn stream_window(window: u32) -> u32 {
    if window < CONNECTION_WINDOW {
        window / 8
    } else {
        window / 2
    }
}

/// The connections that may have a window above the minimum.
pub(crate) struct WindowBudget {
    /// For each tier but the last, one unit for each connection.
    tiers: [SharedLimit; 2],
}

impl WindowBudget {
    /// Gives half of `bytes` to each of the first two tiers.
    pub(crate) fn new(bytes: usize) -> Self {
        let limit = |tier: usize| SharedLimit::new(bytes / 2 / WINDOWS[tier] as usize);
        Self {
            tiers: std::array::from_fn(limit),
        }
    }

    /// Chooses the largest window that the client's share allows. Returns its index in [`WINDOWS`], and the permit that the
    /// connection must hold.
    ///
    /// `tenant` is known only if the client has a certificate. Passwords and tokens arrive after the window has been announced,
    /// so those clients are told apart by their addresses.
    pub(crate) fn choose(
        &self,
        tenant: Option<Tenant>,
        address: IpAddr,
    ) -> (usize, Option<SharedPermit>) {
        let tenant = tenant.unwrap_or_else(|| {
            let name = Principal::new(&address.to_string());
            Tenant::Principal(name.expect("an address is a valid name"))
        });

        for (tier, limit) in self.tiers.iter().enumerate() {
            if let Some(permit) = limit.try_acquire(&tenant, 1) {
                return (tier, Some(permit));
            }
        }
        (self.tiers.len(), None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_connections_stay_within_the_budget_and_leave_large_windows_to_others() {
        let budget = WindowBudget::new(256 << 20);
        let eve = IpAddr::from([10, 0, 0, 1]);
        let bob = IpAddr::from([10, 0, 0, 2]);

        let connections: Vec<_> = (0..1_000).map(|_| budget.choose(None, eve)).collect();
        let count = |tier| connections.iter().filter(|it| it.0 == tier).count();
        assert_eq!([0, 1, 2].map(count), [6, 45, 949]);

        assert_eq!(budget.choose(None, bob).0, 0);
        assert_eq!(budget.choose(Some(Tenant::Privileged), eve).0, 0);

        drop(connections);
        assert_eq!(budget.choose(None, eve).0, 0);
    }
}
