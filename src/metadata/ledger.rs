//! How much of a shared limit each tenant holds (SEC-31).

use imbl::{OrdMap, OrdSet};
use quorate_auth::Tenant;

/// The units that each tenant holds of one limit. Cheap to clone. Every operation takes time logarithmic in the number of
/// tenants.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Ledger {
    total: u64,
    /// Has no entry for a tenant that holds nothing.
    held: OrdMap<Tenant, u64>,
    by_amount: OrdSet<(u64, Tenant)>,
}

impl Ledger {
    /// The units that all tenants hold together.
    pub fn total(&self) -> u64 {
        self.total
    }

    /// The units that `tenant` holds.
    pub fn held_by(&self, tenant: &Tenant) -> u64 {
        self.held.get(tenant).copied().unwrap_or(0)
    }

    /// How many more units `tenant` may take of a limit of `capacity` units.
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
            let rest = self.held_by(tenant).checked_sub(units);
            self.set(tenant, rest.expect("only recorded units are released"));
        }
        if let Some((tenant, units)) = new {
            self.set(tenant, self.held_by(tenant) + units);
        }
    }

    fn set(&mut self, tenant: &Tenant, units: u64) {
        if let Some(old) = self.held.remove(tenant) {
            self.by_amount.remove(&(old, tenant.clone()));
            self.total -= old;
        }
        if units > 0 {
            self.held.insert(tenant.clone(), units);
            self.by_amount.insert((units, tenant.clone()));
            self.total += units;
        }
    }
}

pub(crate) fn is_privileged(tenant: &Tenant) -> bool {
    *tenant == Tenant::Privileged
}

/// The owner of a group or topic after `client` has used it. The first principal that uses one of a super user takes it
/// over. Otherwise it could grow at the expense of the super users' reserve.
pub(crate) fn owner_after_use(owner: &Tenant, client: &Tenant) -> Tenant {
    if is_privileged(owner) {
        client.clone()
    } else {
        owner.clone()
    }
}
