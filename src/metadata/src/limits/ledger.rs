//! Tracks how much of a shared limit each tenant uses (SEC-31). A tenant is one principal, or all privileged clients.

use imbl::{OrdMap, OrdSet};
use quorate_auth::Tenant;

/// Each tenant's usage of one limit, in that limit's units. Cheap to clone. Every operation is logarithmic in the number
/// of tenants.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Ledger {
    total: u64,
    /// A tenant that uses nothing has no entry.
    by_tenant: OrdMap<Tenant, u64>,
    by_amount: OrdSet<(u64, Tenant)>,
}

impl Ledger {
    /// The units that all tenants hold together.
    pub fn total(&self) -> u64 {
        self.total
    }

    /// The units that `tenant` holds.
    pub fn held_by(&self, tenant: &Tenant) -> u64 {
        self.by_tenant.get(tenant).copied().unwrap_or(0)
    }

    /// How many more units `tenant` may use, if the limit is `capacity` units.
    pub fn headroom(&self, tenant: &Tenant, capacity: u64) -> u64 {
        tenant.headroom(capacity, self.total, self.held_by(tenant))
    }

    /// The tenant that holds the most, with its units.
    pub(crate) fn largest(&self) -> Option<(&Tenant, u64)> {
        self.by_amount
            .get_max()
            .map(|(units, tenant)| (tenant, *units))
    }

    /// Records that one item has changed its tenant or its size. `None` means that the item did not exist, or no longer does.
    ///
    /// # Panics
    /// If `old` was not recorded before.
    pub fn replace(&mut self, old: Option<(&Tenant, u64)>, new: Option<(&Tenant, u64)>) {
        if old == new {
            return;
        }

        if let Some((tenant, units)) = old {
            let remainder = self.held_by(tenant).checked_sub(units);
            self.set(tenant, remainder.expect("only recorded units are released"));
        }
        if let Some((tenant, units)) = new {
            self.set(tenant, self.held_by(tenant) + units);
        }
    }

    fn set(&mut self, tenant: &Tenant, units: u64) {
        if let Some(old) = self.by_tenant.remove(tenant) {
            self.by_amount.remove(&(old, tenant.clone()));
            self.total -= old;
        }
        if units > 0 {
            self.by_tenant.insert(tenant.clone(), units);
            self.by_amount.insert((units, tenant.clone()));
            self.total += units;
        }
    }
}

pub(crate) fn is_privileged(tenant: &Tenant) -> bool {
    *tenant == Tenant::Privileged
}

/// The owner of a group or topic after `client` has used it. A super user's group or topic passes to the first ordinary
/// principal that uses it. Otherwise that principal could grow it with the part of each limit that is reserved for
/// super users.
pub(crate) fn owner_after_use(owner: &Tenant, client: &Tenant) -> Tenant {
    if is_privileged(owner) {
        client.clone()
    } else {
        owner.clone()
    }
}
