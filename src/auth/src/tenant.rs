//! How principals share a limit (SEC-31).
//!
//! One rule covers every limit that clients can reach, whether it counts connections, bytes or groups: a principal may
//! use three quarters of what the other principals leave unused. There is thus always capacity for another principal,
//! and when a limit is nearly reached, the principal that uses the most is the first to be rejected.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::principal::Principal;

/// One sixteenth of each limit is reserved for super users.
const RESERVE_DIVISOR: u64 = 16;

/// The account to which the use of a shared limit is charged. In JSON it is the principal's name, or `null`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Tenant {
    /// Super users and nodes, and every client while ACLs are not enforced. They may use all of a limit.
    #[default]
    Privileged,
    /// Any other principal. All unauthenticated clients count as one.
    Principal(Principal),
}

impl Tenant {
    /// The maximum that this tenant may use of a limit of `capacity` units, while other tenants use `used_by_others`
    /// units. A tenant that already uses more keeps what it has, but gets nothing new.
    pub fn share(&self, capacity: u64, used_by_others: u64) -> u64 {
        let available = capacity.saturating_sub(used_by_others);

        match self {
            Self::Privileged => available,
            Self::Principal(_) => {
                let unreserved = available.saturating_sub(capacity / RESERVE_DIVISOR);
                unreserved - unreserved / 4
            }
        }
    }

    /// How many more units this tenant may take, if it uses `used` units and all tenants together use `total`.
    pub fn headroom(&self, capacity: u64, total: u64, used: u64) -> u64 {
        let share = self.share(capacity, total.saturating_sub(used));
        share.saturating_sub(used)
    }
}

impl fmt::Display for Tenant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Privileged => f.write_str("super users"),
            Self::Principal(principal) => principal.fmt(f),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tenant(name: &str) -> Tenant {
        Tenant::Principal(Principal::new(name).unwrap())
    }

    #[test]
    fn greedy_tenants_leave_room_for_the_next_one_and_for_super_users() {
        let mut total = 0;
        for expected in [1_125, 282, 70, 18] {
            let taken = tenant("greedy").headroom(1_600, total, 0);
            assert_eq!(taken, expected);
            total += taken;
        }

        assert_eq!(tenant("late").headroom(1_600, 1_500, 0), 0);
        assert_eq!(Tenant::Privileged.headroom(1_600, 1_500, 0), 100);
    }

    #[test]
    fn the_largest_holder_is_refused_first() {
        let total = 1_000 + 200;

        assert_eq!(tenant("large").headroom(1_600, total, 1_000), 0);
        assert_eq!(tenant("small").headroom(1_600, total, 200), 175);
    }

    #[test]
    fn a_limit_of_one_admits_one() {
        assert_eq!(tenant("alice").headroom(1, 0, 0), 1);
    }

    #[test]
    fn a_tenant_is_stored_as_its_name() {
        for (tenant, json) in [(Tenant::Privileged, "null"), (tenant("alice"), "\"alice\"")] {
            assert_eq!(serde_json::to_string(&tenant).unwrap(), json);
            assert_eq!(serde_json::from_str::<Tenant>(json).unwrap(), tenant);
        }
    }
}
