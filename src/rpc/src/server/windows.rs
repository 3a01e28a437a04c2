//! Bounds the total size of the HTTP/2 flow-control windows on the client port (SEC-31).
//!
//! A client can fill its connection's window before the node reads anything, and no other budget accounts for those
//! bytes. The HTTP/2 server cannot change a window later, so the size is chosen when the connection is accepted. A
//! client's first connections get large windows, and its later ones get smaller windows. A connection is never rejected
//! for lack of a window.

use std::net::IpAddr;

use quorate_auth::{Principal, Tenant};
use quorate_config::MIN_WINDOW_BYTES;
use quorate_net::{CONNECTION_WINDOW, SharedLimit, SharedPermit};

/// The window of each tier in bytes, the largest first. The last tier is available to any number of connections.
pub(crate) const WINDOWS: [u32; 3] = [CONNECTION_WINDOW, 2 << 20, MIN_WINDOW_BYTES];

/// Returns the stream window for a connection with this window. The node does not read a produce request while it is
/// throttled. If each stream could use half of a small connection window, two such requests of ordinary size would fill
/// it, and block the heartbeats and commits on that connection.
pub(crate) fn stream_window(window: u32) -> u32 {
    if window < CONNECTION_WINDOW {
        window / 8
    } else {
        window / 2
    }
}

/// Limits the number of connections that have a window above the minimum.
pub(crate) struct WindowBudget {
    /// One limit for each tier except the last, with one unit per connection.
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

    /// Chooses the largest window that the client's share allows. Returns its index in [`WINDOWS`], and the permit that
    /// the connection must hold.
    ///
    /// `tenant` is known only if the client has a certificate. Passwords and tokens arrive after the window has been
    /// announced, so those clients are distinguished by their addresses.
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
