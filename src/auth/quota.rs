//! Limits on what a client may take of one node, with Kafka's names and order (SEC-30).

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use imbl::OrdMap;
use quorate_types::RequestError;
use serde::{Deserialize, Serialize};

use crate::login::Login;
use crate::principal::invalid;

/// What a client that was quiet may take at once, in the time that its rate needs for it.
const BURST: Duration = Duration::from_secs(1);
/// The longest delay of one request.
const MAX_DELAY: Duration = Duration::from_secs(10);
/// Debt beyond this is forgiven.
const MAX_DEBT: Duration = Duration::from_secs(60);

/// What a quota limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum QuotaKind {
    /// Bytes a second that are produced.
    ProducerByteRate,
    /// Bytes a second that are fetched.
    ConsumerByteRate,
    /// The share of one thread's time that requests take, in percent.
    RequestPercentage,
}

impl QuotaKind {
    /// Every kind.
    pub const ALL: [Self; 3] = [
        Self::ProducerByteRate,
        Self::ConsumerByteRate,
        Self::RequestPercentage,
    ];

    /// Kafka's name.
    pub fn name(self) -> &'static str {
        match self {
            Self::ProducerByteRate => "producer_byte_rate",
            Self::ConsumerByteRate => "consumer_byte_rate",
            Self::RequestPercentage => "request_percentage",
        }
    }
}

impl FromStr for QuotaKind {
    type Err = RequestError;

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        let found = Self::ALL.into_iter().find(|kind| kind.name() == name);
        found.ok_or_else(|| {
            let known = Self::ALL.map(Self::name).join(", ");
            invalid(format!("there is no quota {name:?}, only {known}"))
        })
    }
}

/// The value of a quota, in thousandths. It is never 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Rate(std::num::NonZeroU64);

impl Rate {
    /// # Errors
    /// `INVALID_REQUEST` below 0.001.
    pub fn new(value: f64) -> Result<Self, RequestError> {
        let thousandths = std::num::NonZeroU64::new((value * 1_000.0).round() as u64);
        thousandths.map(Self).ok_or_else(|| {
            invalid("a quota must be above 0: remove it to lift the limit, or deny the right with an ACL")
        })
    }

    /// Bytes a second, or percent.
    pub fn get(self) -> f64 {
        self.0.get() as f64 / 1_000.0
    }
}

/// A user or a client id in a quota.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum QuotaName {
    /// The quota does not tell them apart: all share it.
    Absent,
    /// Each has such a quota, unless one names it.
    Default,
    /// The user or client id of this name.
    Named(Arc<str>),
}

/// The callers that a quota limits.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct QuotaEntity {
    /// Their principal.
    pub user: QuotaName,
    /// The name that their programs give themselves.
    pub client_id: QuotaName,
}

impl fmt::Display for QuotaEntity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = [("user", &self.user), ("client id", &self.client_id)];
        let named = parts.into_iter().filter_map(|(kind, name)| match name {
            QuotaName::Absent => None,
            QuotaName::Default => Some(format!("each {kind}")),
            QuotaName::Named(text) => Some(format!("{kind} {}", text.escape_debug())),
        });
        f.write_str(&named.collect::<Vec<_>>().join(" with "))
    }
}

/// All quotas of a cluster. Cheap to clone.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredQuotas", into = "StoredQuotas")]
pub struct Quotas(OrdMap<QuotaEntity, BTreeMap<QuotaKind, Rate>>);

type StoredQuotas = Vec<(QuotaEntity, BTreeMap<QuotaKind, Rate>)>;

impl From<StoredQuotas> for Quotas {
    fn from(stored: StoredQuotas) -> Self {
        Self(stored.into_iter().collect())
    }
}

impl From<Quotas> for StoredQuotas {
    fn from(quotas: Quotas) -> Self {
        quotas.0.into_iter().collect()
    }
}

impl Quotas {
    /// The quotas by those whom they limit.
    pub fn all(&self) -> &OrdMap<QuotaEntity, BTreeMap<QuotaKind, Rate>> {
        &self.0
    }

    pub(crate) fn set(&mut self, entity: &QuotaEntity, kind: QuotaKind, rate: Option<Rate>) {
        let mut rates = self.0.remove(entity).unwrap_or_default();
        rates.remove(&kind);
        rates.extend(rate.map(|value| (kind, value)));
        if !rates.is_empty() {
            self.0.insert(entity.clone(), rates);
        }
    }

    /// The most specific quota of a caller, and the callers that share it.
    pub fn find(&self, login: &Login, kind: QuotaKind) -> Option<(QuotaEntity, Rate)> {
        use QuotaName::{Absent, Default, Named};
        if self.0.is_empty() {
            return None;
        }
        let own_user = Named(login.principal.as_str().into());
        let own_id = Named(Arc::clone(&login.client_id));
        for of_user in [own_user.clone(), Default, Absent] {
            for client_id in [own_id.clone(), Default, Absent] {
                let user = of_user.clone();
                let entity = QuotaEntity { user, client_id };
                if let Some(rate) = self.0.get(&entity).and_then(|rates| rates.get(&kind)) {
                    let shared = |name, own| if name == Absent { Absent } else { own };
                    let sharing = QuotaEntity {
                        user: shared(entity.user, own_user),
                        client_id: shared(entity.client_id, own_id),
                    };
                    return Some((sharing, *rate));
                }
            }
        }
        None
    }
}

/// A token bucket that may become negative, kept as the time at which it is full again.
#[derive(Debug, Clone, Copy)]
pub struct Bucket(Instant);

impl Bucket {
    /// A full bucket.
    pub fn new(now: Instant) -> Self {
        Self(now)
    }

    /// Takes an amount in the unit of the rate: bytes, or percent of a second.
    pub fn charge(&mut self, amount: f64, rate: Rate, now: Instant) {
        let time = Duration::try_from_secs_f64(amount / rate.get()).unwrap_or(MAX_DEBT);
        self.0 = (self.0.max(now) + time.min(MAX_DEBT)).min(now + MAX_DEBT);
    }

    /// How long the next request must wait: at most 10 s.
    pub fn delay(self, now: Instant) -> Duration {
        self.0.saturating_duration_since(now + BURST).min(MAX_DELAY)
    }

    /// Whether it is as good as a new one.
    pub fn is_full(self, now: Instant) -> bool {
        self.0 <= now
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{LoginMethod, Principal};

    #[test]
    fn the_most_specific_quota_counts_and_a_users_quota_covers_all_client_ids() {
        use QuotaName::{Absent, Default, Named};
        let (alice, app) = (|| Named("alice".into()), || Named("app".into()));
        let mut login =
            Login::node().named(Principal::new("alice").unwrap(), LoginMethod::None, None);
        login.client_id = "app".into();
        let (kind, mut quotas) = (QuotaKind::ProducerByteRate, Quotas::default());
        // Kafka's order, from the last to the first, with those who share each quota.
        for (value, ((user, client_id), shared)) in (1..).zip([
            ((Absent, Default), (Absent, app())),
            ((Absent, app()), (Absent, app())),
            ((Default, Absent), (alice(), Absent)),
            ((Default, Default), (alice(), app())),
            ((Default, app()), (alice(), app())),
            ((alice(), Absent), (alice(), Absent)),
            ((alice(), Default), (alice(), app())),
            ((alice(), app()), (alice(), app())),
        ]) {
            let rate = Rate::new(f64::from(value)).unwrap();
            quotas.set(&QuotaEntity { user, client_id }, kind, Some(rate));
            let (sharing, found) = quotas.find(&login, kind).unwrap();
            assert_eq!(((sharing.user, sharing.client_id), found), (shared, rate));
        }
        assert_eq!(quotas.find(&login, QuotaKind::ConsumerByteRate), None);
    }

    #[test]
    fn the_delay_is_the_debt_by_the_rate() {
        let (now, rate) = (Instant::now(), Rate::new(1_000.0).unwrap());
        let mut bucket = Bucket::new(now);
        bucket.charge(1_000.0, rate, now);
        assert_eq!(bucket.delay(now), Duration::ZERO);
        bucket.charge(2_500.0, rate, now);
        assert_eq!(bucket.delay(now), Duration::from_millis(2_500));
        bucket.charge(f64::MAX, rate, now);
        assert_eq!(bucket.delay(now), MAX_DELAY);
        assert!(bucket.is_full(now + MAX_DEBT));
        assert!(
            [0.0, -1.0, f64::NAN]
                .iter()
                .all(|it| Rate::new(*it).is_err())
        );
    }
}
