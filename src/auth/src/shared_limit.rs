//! A semaphore that divides its permits fairly among tenants (SEC-31). A *tenant* is a principal, or the single account
//! that all privileged callers use.
//!
//! Use a [`SharedLimit`] for anything on a node that clients compete for: requests, streams, or bytes of memory. Each tenant
//! gets at most its [share](Tenant::share) and waits in a queue of its own, so no tenant waits behind another.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::sync::Arc;

use futures::channel::oneshot;
use parking_lot::Mutex;

use crate::tenant::Tenant;

/// A number of units that tenants share. Clones refer to the same units.
#[derive(Clone)]
pub struct SharedLimit {
    state: Arc<Mutex<State>>,
}

struct State {
    capacity: usize,
    /// The units that all tenants hold together.
    total: usize,
    /// The units that each tenant holds. A tenant that holds nothing has no entry.
    held: HashMap<Tenant, usize>,
    /// The waiters of each tenant, keyed by a ticket that increases in order of arrival. A tenant without waiters has
    /// no entry.
    queues: HashMap<Tenant, BTreeMap<u64, Waiter>>,
    next_ticket: u64,
}

struct Waiter {
    units: usize,
    granted: oneshot::Sender<()>,
}

impl State {
    fn held_by(&self, tenant: &Tenant) -> usize {
        self.held.get(tenant).copied().unwrap_or(0)
    }

    fn headroom(&self, tenant: &Tenant) -> usize {
        let units = self.held_by(tenant);
        tenant.headroom(self.capacity as u64, self.total as u64, units as u64) as usize
    }

    /// The units that a tenant can take without overtaking its own waiters.
    fn available(&self, tenant: &Tenant) -> usize {
        if self.queues.contains_key(tenant) {
            return 0;
        }
        self.headroom(tenant)
    }

    /// Reduces `units` to the most that the tenant could hold if no other tenant held any.
    fn clamp(&self, tenant: &Tenant, units: usize) -> usize {
        let used_by_others = 0;
        units.min(tenant.share(self.capacity as u64, used_by_others) as usize)
    }

    fn take(&mut self, tenant: &Tenant, units: usize) {
        if units > 0 {
            self.total += units;
            *self.held.entry(tenant.clone()).or_default() += units;
        }
    }

    fn release(&mut self, tenant: &Tenant, units: usize) {
        if let Some(balance) = self.held.get_mut(tenant) {
            *balance -= units;
            self.total -= units;
            if *balance == 0 {
                self.held.remove(tenant);
            }
        }
        self.grant_waiters();
    }

    fn remove_waiter(&mut self, tenant: &Tenant, ticket: u64) -> Option<Waiter> {
        let queue = self.queues.get_mut(tenant)?;
        let waiter = queue.remove(&ticket);
        if queue.is_empty() {
            self.queues.remove(tenant);
        }
        waiter
    }

    /// The tenant and ticket of the waiter to serve next. Among the tenants whose share has room for their first
    /// waiter, this picks the tenant that holds the fewest units.
    fn next_waiter(&self) -> Option<(Tenant, u64)> {
        let candidates = self.queues.iter().filter_map(|(tenant, queue)| {
            let (ticket, waiter) = queue.first_key_value()?;
            let fits = waiter.units <= self.headroom(tenant);
            fits.then(|| (self.held_by(tenant), *ticket, tenant))
        });

        let (_, ticket, tenant) = candidates.min()?;
        Some((tenant.clone(), ticket))
    }

    fn grant_waiters(&mut self) {
        while let Some((tenant, ticket)) = self.next_waiter()
            && let Some(waiter) = self.remove_waiter(&tenant, ticket)
        {
            self.take(&tenant, waiter.units);
            // If the wait was canceled, its `QueuedPermit` releases the units.
            let _result = waiter.granted.send(());
        }
    }
}

impl SharedLimit {
    /// Creates a limit of `capacity` units.
    pub fn new(capacity: usize) -> Self {
        let state = State {
            capacity,
            total: 0,
            held: HashMap::new(),
            queues: HashMap::new(),
            next_ticket: 0,
        };
        Self {
            state: Arc::new(Mutex::new(state)),
        }
    }

    /// The total number of units.
    pub fn capacity(&self) -> usize {
        self.state.lock().capacity
    }

    /// The units that all tenants hold together.
    pub fn used(&self) -> usize {
        self.state.lock().total
    }

    /// The maximum number of units that `tenant` may hold, given what the other tenants hold now.
    pub fn share(&self, tenant: &Tenant) -> usize {
        let state = self.state.lock();
        let held_by_others = state.total - state.held_by(tenant);
        tenant.share(state.capacity as u64, held_by_others as u64) as usize
    }

    /// The units that `tenant` can take now without waiting.
    pub fn available(&self, tenant: &Tenant) -> usize {
        self.state.lock().available(tenant)
    }

    /// Takes `units` without waiting. Returns `None` if they exceed the tenant's share, or if the tenant has waiters.
    ///
    /// A request for more than the tenant could ever hold is reduced to that maximum, so that it can succeed.
    pub fn try_acquire(&self, tenant: &Tenant, units: usize) -> Option<SharedPermit> {
        let mut state = self.state.lock();
        let clamped = state.clamp(tenant, units);
        if clamped > state.available(tenant) || (clamped == 0 && units > 0) {
            return None;
        }

        state.take(tenant, clamped);
        Some(self.permit(tenant, clamped))
    }

    /// Takes `units` as [`Self::try_acquire`] does, but waits for them. The waiters of one tenant are served in order.
    /// Dropping the future leaves the queue. The caller must bound the wait.
    pub async fn acquire(&self, tenant: &Tenant, units: usize) -> SharedPermit {
        let (queued, granted) = {
            let mut state = self.state.lock();
            let units = state.clamp(tenant, units);
            if units <= state.available(tenant) {
                state.take(tenant, units);
                return self.permit(tenant, units);
            }

            let ticket = state.next_ticket;
            state.next_ticket += 1;
            let (granted, receiver) = oneshot::channel();
            let queue = state.queues.entry(tenant.clone()).or_default();
            queue.insert(ticket, Waiter { units, granted });

            let permit = self.permit(tenant, units);
            (QueuedPermit { permit, ticket }, receiver)
        };

        // This cannot fail, because the sender stays in the queue until it has been used or `queued` is dropped.
        let _result = granted.await;
        queued.into_permit()
    }

    fn permit(&self, tenant: &Tenant, units: usize) -> SharedPermit {
        SharedPermit {
            limit: self.clone(),
            tenant: tenant.clone(),
            units,
        }
    }
}

impl fmt::Debug for SharedLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SharedLimit({} of {})", self.used(), self.capacity())
    }
}

/// A permit whose units may not have been granted yet.
struct QueuedPermit {
    permit: SharedPermit,
    ticket: u64,
}

impl QueuedPermit {
    fn into_permit(mut self) -> SharedPermit {
        self.permit.split(self.permit.units)
    }
}

impl Drop for QueuedPermit {
    fn drop(&mut self) {
        let mut state = self.permit.limit.state.lock();
        let waiter = state.remove_waiter(&self.permit.tenant, self.ticket);
        if waiter.is_some() {
            // The units were never granted, so the permit must not release them.
            self.permit.units = 0;
            state.grant_waiters();
        }
    }
}

/// Units of a [`SharedLimit`]. Dropping the permit releases them.
#[derive(Debug)]
#[must_use]
pub struct SharedPermit {
    limit: SharedLimit,
    tenant: Tenant,
    units: usize,
}

impl SharedPermit {
    /// The number of units that this permit holds.
    pub fn units(&self) -> usize {
        self.units
    }

    /// The tenant that is charged for the units.
    pub fn tenant(&self) -> &Tenant {
        &self.tenant
    }

    /// Whether this permit was taken from `limit`.
    pub fn belongs_to(&self, limit: &SharedLimit) -> bool {
        Arc::ptr_eq(&self.limit.state, &limit.state)
    }

    /// Moves up to `units` units into a new permit.
    pub fn split(&mut self, units: usize) -> Self {
        let units = units.min(self.units);
        self.units -= units;
        self.limit.permit(&self.tenant, units)
    }

    /// Releases all but `units` units.
    pub fn shrink_to(&mut self, units: usize) {
        drop(self.split(self.units.saturating_sub(units)));
    }

    /// Takes exactly `units` more without waiting. Returns whether the tenant's share allowed that.
    pub fn try_grow(&mut self, units: usize) -> bool {
        let mut state = self.limit.state.lock();
        if units > state.available(&self.tenant) {
            return false;
        }

        state.take(&self.tenant, units);
        self.units += units;
        true
    }

    /// Takes over the units of another permit.
    ///
    /// # Panics
    /// If the permits belong to different limits or tenants.
    pub fn merge(&mut self, mut other: Self) {
        assert!(
            other.belongs_to(&self.limit) && other.tenant == self.tenant,
            "permits of different limits or tenants cannot be merged"
        );
        self.units += std::mem::take(&mut other.units);
    }
}

impl Drop for SharedPermit {
    fn drop(&mut self) {
        if self.units > 0 {
            self.limit.state.lock().release(&self.tenant, self.units);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use futures::executor::block_on;

    use super::*;
    use crate::principal::Principal;

    fn tenant(name: &str) -> Tenant {
        Tenant::Principal(Principal::new(name).unwrap())
    }

    #[test]
    fn a_tenant_does_not_wait_behind_another() {
        let limit = SharedLimit::new(160);
        let eve = tenant("eve");
        let held = block_on(limit.acquire(&eve, 1_000));
        assert_eq!(held.units(), 113);

        let mut waiting = limit.acquire(&eve, 1).boxed();
        assert!((&mut waiting).now_or_never().is_none());
        assert!(limit.try_acquire(&tenant("bob"), 28).is_some());
        assert!(limit.try_acquire(&Tenant::Privileged, 47).is_some());

        drop(held);
        assert_eq!(block_on(waiting).units(), 1);
        assert_eq!(limit.used(), 0);
    }

    #[test]
    fn released_units_go_to_the_tenant_that_holds_the_least() {
        let limit = SharedLimit::new(10);
        let eve = tenant("eve");
        let bob = tenant("bob");
        let _eves = block_on(limit.acquire(&eve, 2));
        let mut rest = block_on(limit.acquire(&Tenant::Privileged, 8));
        let mut first = limit.acquire(&eve, 1).boxed();
        let mut second = limit.acquire(&bob, 1).boxed();
        assert!((&mut first).now_or_never().is_none());
        assert!((&mut second).now_or_never().is_none());

        rest.shrink_to(7);

        assert!((&mut first).now_or_never().is_none());
        assert!(second.now_or_never().is_some());
    }

    #[test]
    fn a_cancelled_wait_holds_nothing_and_blocks_nobody() {
        let limit = SharedLimit::new(10);
        let admin = Tenant::Privileged;
        let held = block_on(limit.acquire(&admin, 8));
        let mut large = limit.acquire(&admin, 5).boxed();
        let mut small = limit.acquire(&admin, 1).boxed();
        assert!((&mut large).now_or_never().is_none());
        assert!(
            (&mut small).now_or_never().is_none(),
            "waiters are served in order"
        );

        drop(large);
        assert_eq!(limit.used(), 9);

        // This one was granted its unit, but never took it.
        drop(small);
        drop(held);
        assert_eq!(limit.used(), 0);
        assert!(limit.state.lock().held.is_empty());
    }

    #[test]
    fn permits_split_grow_and_merge() {
        let limit = SharedLimit::new(10);
        let mut permit = limit.try_acquire(&Tenant::Privileged, 4).unwrap();
        let part = permit.split(3);

        assert!(permit.try_grow(6));
        assert!(!permit.try_grow(1));
        permit.merge(part);
        assert_eq!(permit.units(), 10);

        drop(permit);
        assert_eq!(limit.used(), 0);
    }
}
