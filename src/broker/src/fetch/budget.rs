//! The memory budget for fetch responses, which covers them from the read until the client has received them. Under
//! pressure, responses first become smaller, then wait up to [`MAX_WAIT`] without holding memory, and finally fail.
//!
//! Slow readers with large responses must not starve other readers, so the budget has two reserves:
//!
//! - The *small* part, a quarter of the budget, is only for small responses. The rest is the *general* part.
//! - Both parts are divided among tenants (SEC-31). A quarter of a tenant's share of the general part is only for
//!   responses that cannot shrink, because they consist of one large batch or record.
//!
//! When only these reserves remain ([`FetchBudget::is_memory_scarce`]), a stream no longer keeps a large batch in
//! memory while it waits for its client. The exceptions are a single record above 64 KiB, and a batch that the client
//! wants whole.

use std::time::Duration;

use quorate_auth::Tenant;
use quorate_net::{SharedLimit, SharedPermit};
use tokio::time::timeout;

use crate::calls::{FetchError, Holder};

/// The size of the largest response that counts as small.
const SMALL: usize = 64 << 10;
/// How long a response waits for memory.
const MAX_WAIT: Duration = Duration::from_secs(5);

/// The fetch memory of one node, as one tenant uses it.
pub struct FetchBudget {
    tenant: Tenant,
    /// The part for all responses, in bytes.
    general: SharedLimit,
    /// The part for small responses only.
    small: SharedLimit,
}

/// Releases all but `size` bytes.
pub(crate) fn shrink(permit: &mut Option<SharedPermit>, size: usize) {
    if let Some(permit) = permit {
        permit.shrink_to(size);
    }
}

impl FetchBudget {
    pub(crate) fn new(limit: usize) -> Self {
        let small = limit / 4;
        Self {
            tenant: Tenant::Privileged,
            general: SharedLimit::new(limit - small),
            small: SharedLimit::new(small),
        }
    }

    /// The same memory, charged to another tenant.
    pub(crate) fn for_tenant(&self, tenant: Tenant) -> Self {
        Self {
            tenant,
            general: self.general.clone(),
            small: self.small.clone(),
        }
    }

    pub(crate) fn limit(&self) -> usize {
        self.general.capacity() + self.small.capacity()
    }

    /// The bytes that all tenants have reserved.
    pub(crate) fn used(&self) -> usize {
        self.general.used() + self.small.used()
    }

    /// The bytes that the tenant can take without touching its reserve for responses that cannot become smaller.
    fn shrinkable_room(&self) -> usize {
        let reserve = self.general.share(&self.tenant) / 4;
        self.general.available(&self.tenant).saturating_sub(reserve)
    }

    /// Reserves up to `max_bytes` and returns the number of bytes granted. If there is room only for a small response,
    /// [`Holder::Response`] waits for that memory, whereas [`Holder::Stream`] needs no reservation for it.
    /// [`Holder::ReservedStream`] needs no memory and is granted one byte, which makes the read return exactly one batch.
    ///
    /// # Errors
    /// [`FetchError::Throttled`] if no memory is free in time.
    pub(crate) async fn reserve(
        &self,
        max_bytes: usize,
        holder: Holder,
    ) -> Result<(usize, Option<SharedPermit>), FetchError> {
        if holder == Holder::ReservedStream {
            return Ok((1, None));
        }

        let (granted_bytes, permit) = self.try_reserve(max_bytes);
        if permit.is_some() || holder == Holder::Stream {
            return Ok((granted_bytes, permit));
        }
        Ok((
            granted_bytes,
            self.reserve_exact(granted_bytes, holder).await?,
        ))
    }

    /// Reserves up to `max_bytes` without waiting, and returns the number of bytes granted. Up to 64 KiB are always
    /// granted without a reservation, because every stream is allowed to hold that much.
    pub fn try_reserve(&self, mut max_bytes: usize) -> (usize, Option<SharedPermit>) {
        while max_bytes > SMALL {
            if let Some(permit) = self.reserve_shrinkable(max_bytes) {
                return (max_bytes, Some(permit));
            }
            max_bytes /= 2;
        }
        (max_bytes, None)
    }

    /// Reserves memory for a response of `size` bytes without waiting. A response that is larger than the tenant's share
    /// takes the whole share.
    pub fn try_reserve_exact(&self, size: usize) -> Option<SharedPermit> {
        if size <= SMALL {
            let permit = self.small.try_acquire(&self.tenant, size);
            return permit.or_else(|| self.reserve_shrinkable(size));
        }
        self.general.try_acquire(&self.tenant, size)
    }

    /// Reserves `size` bytes, unless that would cut into the reserve for responses that cannot shrink.
    fn reserve_shrinkable(&self, size: usize) -> Option<SharedPermit> {
        // Another task may reserve memory between the check and the acquire. Then this takes a part of
        // the reserve, which does no harm.
        if self.shrinkable_room() < size {
            return None;
        }
        self.general.try_acquire(&self.tenant, size)
    }

    /// Adds up to `max_bytes` to an existing reservation without touching the reserves, and returns the number of bytes
    /// granted. It never waits, because two responses that each hold memory while they wait for more could deadlock.
    pub(crate) fn grow(&self, permit: &mut Option<SharedPermit>, max_bytes: usize) -> usize {
        let Some(permit) = permit else { return 0 };
        let room = if permit.belongs_to(&self.general) {
            self.shrinkable_room()
        } else {
            SMALL.saturating_sub(permit.units())
        };

        let granted_bytes = max_bytes.min(room);
        if permit.try_grow(granted_bytes) {
            granted_bytes
        } else {
            0
        }
    }

    /// Whether too little memory remains for another response of `size` bytes that cannot shrink. If so, a stream holds
    /// at most 64 KiB while it waits for a slow client.
    pub fn is_memory_scarce(&self, size: usize) -> bool {
        let share = self.general.share(&self.tenant);
        let reserve = share / 4;
        let needed = size.max(reserve).min(share).max(1);
        self.general.available(&self.tenant) < needed
    }

    /// Reserves memory for a response of `size` bytes, and waits for it if need be. `None` for a small read
    /// of a stream, which needs no reservation.
    ///
    /// # Errors
    /// [`FetchError::Throttled`] if no memory is free in time.
    pub async fn reserve_exact(
        &self,
        size: usize,
        holder: Holder,
    ) -> Result<Option<SharedPermit>, FetchError> {
        let is_small_stream_read = size <= SMALL && holder == Holder::Stream;
        if holder == Holder::ReservedStream || is_small_stream_read {
            return Ok(None);
        }
        if let Some(permit) = self.try_reserve_exact(size) {
            return Ok(Some(permit));
        }

        let part = if size <= SMALL {
            &self.small
        } else {
            &self.general
        };
        match timeout(MAX_WAIT, part.acquire(&self.tenant, size)).await {
            Ok(permit) => Ok(Some(permit)),
            Err(_elapsed) => Err(FetchError::Throttled),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    #[tokio::test(start_paused = true)]
    async fn responses_become_smaller_then_wait_then_are_refused() {
        let budget = FetchBudget::new(4 * MIB);
        let mut held = Vec::new();
        let mut granted = 0;
        while let Ok((size, permit)) = budget.reserve(2 * MIB, Holder::Response).await {
            assert_eq!(permit.as_ref().map(|held| held.units()), Some(size));
            granted += size;
            held.push(permit);
        }
        assert_eq!(granted, 4 * MIB - 3 * MIB / 4);
        assert_eq!(budget.used(), granted);
        // A stream can still read with its own share, but nothing larger.
        let (size, permit) = budget.reserve(2 * MIB, Holder::Stream).await.unwrap();
        assert_eq!((size, permit.is_none()), (SMALL, true));
        let large = budget.reserve_exact(MIB / 2, Holder::Stream).await.unwrap();
        assert!(large.is_some(), "the reserve for large batches");
        held.push(large);
        let large = budget.reserve_exact(MIB, Holder::Stream).await;
        assert_eq!(large.err(), Some(FetchError::Throttled));
        drop(held);
        assert_eq!(budget.used(), 0);
        // A response larger than the budget takes all of it, except the part for small ones.
        let whole = budget
            .reserve_exact(64 * MIB, Holder::Response)
            .await
            .unwrap();
        assert_eq!(budget.used(), 3 * MIB);
        assert!(
            budget.reserve_exact(SMALL, Holder::Response).await.is_ok(),
            "small"
        );
        drop(whole);
    }

    #[tokio::test(start_paused = true)]
    async fn a_tenant_that_reads_nothing_leaves_memory_for_others() {
        let budget = FetchBudget::new(16 * MIB);
        let [eve, bob] = ["eve", "bob"].map(|name| {
            let principal = quorate_auth::Principal::new(name).unwrap();
            budget.for_tenant(Tenant::Principal(principal))
        });
        let mut unread = Vec::new();
        for size in [MIB, SMALL + 1, SMALL, 1_000] {
            while let Ok(permit) = eve.reserve_exact(size, Holder::Response).await {
                unread.push(permit);
            }
        }

        assert!(bob.try_reserve_exact(SMALL).is_some());
        assert!(bob.try_reserve_exact(2 * MIB).is_some());
        assert_eq!(bob.try_reserve(MIB).0, MIB);
    }

    #[tokio::test]
    async fn memory_is_scarce_if_a_quarter_or_another_response_of_that_size_does_not_fit() {
        let budget = FetchBudget::new(4 * MIB);
        assert!(!budget.is_memory_scarce(64 * MIB), "all of it is free");
        let _held = budget.reserve_exact(2 * MIB, Holder::Stream).await.unwrap();
        assert!(!budget.is_memory_scarce(MIB));
        assert!(budget.is_memory_scarce(MIB + 1));
        let _held = budget.reserve_exact(MIB / 2, Holder::Stream).await.unwrap();
        assert!(
            budget.is_memory_scarce(1),
            "a quarter of 3 MiB is more than is left"
        );
    }

    #[tokio::test]
    async fn a_response_that_grows_leaves_the_reserves_alone() {
        let budget = FetchBudget::new(4 * MIB);
        let mut small = budget.try_reserve_exact(1_000);
        assert_eq!(budget.grow(&mut small, MIB), SMALL - 1_000);
        let (_, mut large) = budget.try_reserve(MIB);
        assert_eq!(budget.grow(&mut large, 3 * MIB), 2 * MIB - 3 * MIB / 4);
        assert_eq!(budget.grow(&mut large, 1), 0);
        assert!(budget.try_reserve_exact(MIB / 2).is_some());
    }

    #[tokio::test]
    async fn a_waiting_response_gets_the_memory_that_another_releases() {
        let budget = FetchBudget::new(4 * MIB);
        let first = budget
            .reserve_exact(3 * MIB, Holder::Response)
            .await
            .unwrap();
        let (waiting, ()) = tokio::join!(budget.reserve_exact(MIB, Holder::Response), async {
            drop(first)
        });
        let mut second = waiting.unwrap();
        shrink(&mut second, 10);
        assert_eq!(budget.used(), 10);
    }
}
