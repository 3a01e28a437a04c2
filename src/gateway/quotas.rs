//! Charges callers for what they take, and tells edges how long the next request must wait (SEC-30).

use std::pin::pin;
use std::time::{Duration, Instant};

use quorate_auth::{Bucket, LoginMethod, QuotaKind, QuotaName, Rate};

use crate::caller::Caller;

/// Buckets of one node. Beyond that, new client ids of a user share one, and so do new addresses.
const MAX_BUCKETS: usize = 20_000;

impl Caller {
    /// Looks at the caller's bucket, if a quota applies.
    fn with_bucket<T>(
        &self,
        kind: QuotaKind,
        look: impl FnOnce(&mut Bucket, Rate, Instant) -> T,
    ) -> Option<T> {
        // What a node writes for a client is charged to that client (TX-14).
        if self.login().method == LoginMethod::Node {
            return None;
        }
        let (sharing, rate) = self.metadata().security().quotas.find(self.login(), kind)?;
        let (mut key, now) = ((sharing, kind), Instant::now());
        let (buckets, swept) = &mut *self.gateway.access().buckets.lock();
        if swept.is_none_or(|at| now > at + Duration::from_secs(10)) {
            buckets.retain(|_, bucket| !bucket.is_full(now));
            *swept = Some(now);
        }
        if buckets.len() >= MAX_BUCKETS && !buckets.contains_key(&key) {
            key.0.client_id = QuotaName::Default;
            key.0.ip = QuotaName::Absent;
        }
        Some(look(
            buckets.entry(key).or_insert(Bucket::new(now)),
            rate,
            now,
        ))
    }

    /// Counts an amount in the unit of the quota.
    pub(crate) fn charge(&self, kind: QuotaKind, amount: f64) {
        self.with_bucket(kind, |bucket, rate, now| bucket.charge(amount, rate, now));
    }

    /// How long the caller's next request of this kind must wait: at most 10 s. The time that requests take counts for
    /// every kind.
    pub fn delay(&self, kind: QuotaKind) -> Duration {
        let delay = |of_kind| self.with_bucket(of_kind, |bucket, _, now| bucket.delay(now));
        delay(kind)
            .max(delay(QuotaKind::RequestPercentage))
            .unwrap_or_default()
    }

    /// Waits for [`Self::delay`]. An edge calls it before it reads a request, so that the wait takes no memory.
    pub async fn throttle(&self, kind: QuotaKind) {
        let delay = self.delay(kind);
        if !delay.is_zero() {
            metrics::counter!("quorate_throttled_requests_total", "quota" => kind.name())
                .increment(1);
            tokio::time::sleep(delay).await;
        }
    }

    /// Runs a request, and charges the time for which it keeps a thread busy.
    pub async fn metered<F: Future>(&self, request: F) -> F::Output {
        let kind = QuotaKind::RequestPercentage;
        let is_limited = self
            .metadata()
            .security()
            .quotas
            .find(self.login(), kind)
            .is_some();
        let mut running = pin!(request);
        std::future::poll_fn(|cx| {
            let began = is_limited.then(Instant::now);
            let polled = running.as_mut().poll(cx);
            if let Some(at) = began {
                self.charge(kind, at.elapsed().as_secs_f64() * 100.0);
            }
            polled
        })
        .await
    }
}
