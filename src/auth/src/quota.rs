//! Per-node client quotas, with Kafka's names and order of precedence (SEC-30).

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use imbl::OrdMap;
use quorate_types::RequestError;
use serde::{Deserialize, Serialize};

use crate::login::Login;
use crate::principal::{MAX_BYTES, invalid};

/// The capacity of a bucket: an idle client may use this much time's worth of its rate at once.
const BURST: Duration = Duration::from_secs(1);
/// A bucket's debt is the time that it needs to earn back what was used beyond its capacity. Debt beyond this is
/// forgiven.
const MAX_DEBT: Duration = Duration::from_secs(24 * 60 * 60);

/// What a quota limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum QuotaKind {
    /// Produced bytes per second.
    ProducerByteRate,
    /// Fetched bytes per second.
    ConsumerByteRate,
    /// The share of one thread's time that requests take, in percent.
    RequestPercentage,
    /// Created or deleted partitions per second (KIP-599).
    ControllerMutationRate,
    /// New connections per second from one address to the Kafka port (KIP-612).
    ConnectionCreationRate,
}

impl QuotaKind {
    /// Every kind.
    pub const ALL: [Self; 5] = [
        Self::ProducerByteRate,
        Self::ConsumerByteRate,
        Self::RequestPercentage,
        Self::ControllerMutationRate,
        Self::ConnectionCreationRate,
    ];

    /// The name of the quota in Kafka.
    pub fn name(self) -> &'static str {
        match self {
            Self::ProducerByteRate => "producer_byte_rate",
            Self::ConsumerByteRate => "consumer_byte_rate",
            Self::RequestPercentage => "request_percentage",
            Self::ControllerMutationRate => "controller_mutation_rate",
            Self::ConnectionCreationRate => "connection_creation_rate",
        }
    }
}

impl FromStr for QuotaKind {
    type Err = RequestError;

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        let kind = Self::ALL.into_iter().find(|kind| kind.name() == name);
        kind.ok_or_else(|| {
            let names = Self::ALL.map(Self::name).join(", ");
            invalid(format!(
                "unknown quota {name:?}; the supported quotas are {names}"
            ))
        })
    }
}

/// The value of a quota: a finite number above 0. It is stored as a string, because a JSON number may be parsed back
/// with a different last digit.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Rate(f64);

// A rate is never NaN.
impl Eq for Rate {}

impl Rate {
    /// # Errors
    /// `INVALID_REQUEST` unless the value is finite and above 0.
    pub fn new(value: f64) -> Result<Self, RequestError> {
        if value.is_finite() && value > 0.0 {
            return Ok(Self(value));
        }
        Err(invalid(
            "a quota must be greater than 0; delete the quota to lift the limit, or use an ACL to deny access",
        ))
    }

    /// The value in the unit of its [`QuotaKind`].
    pub fn get(self) -> f64 {
        self.0
    }
}

impl TryFrom<String> for Rate {
    type Error = RequestError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        Self::new(text.parse().unwrap_or(f64::NAN))
    }
}

impl From<Rate> for String {
    fn from(rate: Rate) -> Self {
        format!("{:?}", rate.0)
    }
}

/// One component of a [`QuotaEntity`]: a user, a client id or an address.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum QuotaName {
    /// The quota does not distinguish callers by this component, so they all share it.
    Absent,
    /// Each user, client id or address gets its own quota of this size, unless it has a named one.
    Default,
    /// The user, client id or address with this name.
    Named(Arc<str>),
}

/// The callers to which a quota applies.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct QuotaEntity {
    /// The principal.
    pub user: QuotaName,
    /// The client id, which clients choose themselves.
    pub client_id: QuotaName,
    /// The IP address. It cannot be combined with a user or a client id.
    pub ip: QuotaName,
}

impl QuotaEntity {
    /// An entity that consists of a user, a client id, or both.
    pub fn client(user: QuotaName, client_id: QuotaName) -> Self {
        Self {
            user,
            client_id,
            ip: QuotaName::Absent,
        }
    }

    /// An entity that consists of an address.
    pub fn address(ip: QuotaName) -> Self {
        Self {
            ip,
            ..Self::client(QuotaName::Absent, QuotaName::Absent)
        }
    }

    /// Checks that the components can be combined, and that their names are valid.
    ///
    /// # Errors
    /// `INVALID_REQUEST`.
    pub fn check(&self) -> Result<(), RequestError> {
        let has_client = self.user != QuotaName::Absent || self.client_id != QuotaName::Absent;
        let has_ip = self.ip != QuotaName::Absent;
        if has_client == has_ip {
            return Err(invalid(
                "a quota must apply to a user, a client id, both, or only an IP address",
            ));
        }

        for name in [&self.user, &self.client_id] {
            if let QuotaName::Named(name) = name
                && !(1..=MAX_BYTES).contains(&name.len())
            {
                return Err(invalid(format!(
                    "a name in a quota must have 1 to {MAX_BYTES} bytes"
                )));
            }
        }

        match &self.ip {
            QuotaName::Named(ip) if ip.parse::<IpAddr>().is_err() => {
                Err(invalid("the entity type ip needs an IP address"))
            }
            _ => Ok(()),
        }
    }

    /// Checks that a connection rate is set only for an address, and any other quota only for a user or client id.
    pub(crate) fn check_kind(&self, kind: QuotaKind) -> Result<(), RequestError> {
        let needs_ip = kind == QuotaKind::ConnectionCreationRate;
        let has_ip = self.ip != QuotaName::Absent;
        if needs_ip == has_ip {
            return Ok(());
        }
        Err(invalid(format!(
            "the quota {} does not apply to {self}",
            kind.name()
        )))
    }
}

impl fmt::Display for QuotaEntity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = [
            ("user", &self.user),
            ("client id", &self.client_id),
            ("address", &self.ip),
        ];
        let descriptions = parts.into_iter().filter_map(|(kind, name)| match name {
            QuotaName::Absent => None,
            QuotaName::Default => Some(format!("each {kind}")),
            QuotaName::Named(text) => Some(format!("{kind} {}", text.escape_debug())),
        });
        f.write_str(&descriptions.collect::<Vec<_>>().join(" with "))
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
    /// All quotas, by entity.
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

    /// Finds the most specific quota for a caller. The returned entity identifies the callers that share its bucket.
    pub fn find(&self, login: &Login, kind: QuotaKind) -> Option<(QuotaEntity, Rate)> {
        use QuotaName::{Absent, Default, Named};
        if self.0.is_empty() {
            return None;
        }
        if kind == QuotaKind::ConnectionCreationRate {
            return self.find_for_address(login.host);
        }

        let own_id = Named(Arc::clone(&login.client_id));
        let names = login.names().iter().map(|name| Named(name.as_str().into()));
        for user in names.chain([Default, Absent]) {
            for client_id in [own_id.clone(), Default, Absent] {
                let mut entity = QuotaEntity::client(user.clone(), client_id);
                let Some(rate) = self.rate(&entity, kind) else {
                    continue;
                };

                // A default quota gives each user or client id its own bucket.
                if entity.user == Default {
                    entity.user = Named(login.principal.as_str().into());
                }
                if entity.client_id == Default {
                    entity.client_id = own_id;
                }
                return Some((entity, rate));
            }
        }
        None
    }

    fn find_for_address(&self, host: IpAddr) -> Option<(QuotaEntity, Rate)> {
        let to_name = |text: String| QuotaName::Named(text.into());

        // Java writes IPv6 addresses without `::`.
        let long_form = match host {
            IpAddr::V4(_) => host.to_string(),
            IpAddr::V6(host) => host
                .segments()
                .map(|segment| format!("{segment:x}"))
                .join(":"),
        };
        let names = [
            to_name(host.to_string()),
            to_name(long_form),
            QuotaName::Default,
        ];
        let rate = names.into_iter().find_map(|name| {
            self.rate(
                &QuotaEntity::address(name),
                QuotaKind::ConnectionCreationRate,
            )
        })?;
        Some((QuotaEntity::address(to_name(host.to_string())), rate))
    }

    fn rate(&self, entity: &QuotaEntity, kind: QuotaKind) -> Option<Rate> {
        self.0.get(entity)?.get(&kind).copied()
    }
}

/// A token bucket that can go into debt. It is represented as the time at which it will be full again.
#[derive(Debug, Clone, Copy)]
pub struct Bucket {
    full_at: Instant,
    rate: Rate,
}

impl Bucket {
    /// A full bucket.
    pub fn new(rate: Rate, now: Instant) -> Self {
        Self { full_at: now, rate }
    }

    /// Changes the rate. Any debt is paid off at the new rate, so raising a quota takes effect immediately.
    pub fn set_rate(&mut self, rate: Rate, now: Instant) {
        if rate != self.rate {
            let time_until_full = self.full_at.saturating_duration_since(now);
            let used = time_until_full.as_secs_f64() * self.rate.get();

            *self = Self::new(rate, now);
            self.charge(used, now);
        }
    }

    /// Charges an amount in the unit of the rate: bytes, percent of a second, partitions or connections.
    pub fn charge(&mut self, amount: f64, now: Instant) {
        self.full_at = (self.full_at.max(now) + self.time_for(amount)).min(now + MAX_DEBT);
    }

    /// Refunds an amount that was charged.
    pub fn refund(&mut self, amount: f64, now: Instant) {
        let time_until_full = self.full_at.saturating_duration_since(now);
        self.full_at = now + time_until_full.saturating_sub(self.time_for(amount));
    }

    fn time_for(self, amount: f64) -> Duration {
        let time = Duration::try_from_secs_f64(amount / self.rate.get());
        time.unwrap_or(MAX_DEBT).min(MAX_DEBT)
    }

    /// The time until the bucket is out of debt, which is always less than a day.
    pub fn debt(self, now: Instant) -> Duration {
        self.full_at.saturating_duration_since(now + BURST)
    }

    /// Whether the bucket is full, and thus equivalent to a new one.
    pub fn is_full(self, now: Instant) -> bool {
        self.full_at <= now
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{LoginMethod, Principal};

    #[test]
    fn the_most_specific_quota_counts_and_a_users_quota_covers_all_client_ids() {
        use QuotaName::{Absent, Default, Named};
        let alice = || Named("alice".into());
        let app = || Named("app".into());
        let mut login =
            Login::node().named(Principal::new("alice").unwrap(), LoginMethod::None, None);
        login.client_id = "app".into();
        let kind = QuotaKind::ProducerByteRate;
        let mut quotas = Quotas::default();

        // Kafka's order of precedence, lowest first, each with the entity that shares the bucket.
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
            quotas.set(&QuotaEntity::client(user, client_id), kind, Some(rate));
            let (sharing, actual) = quotas.find(&login, kind).unwrap();
            assert_eq!(((sharing.user, sharing.client_id), actual), (shared, rate));
        }
        assert_eq!(quotas.find(&login, QuotaKind::ConsumerByteRate), None);
    }

    #[test]
    fn an_address_has_its_own_quota_or_the_default() {
        let kind = QuotaKind::ConnectionCreationRate;
        let mut quotas = Quotas::default();
        let loopback = QuotaName::Named("0:0:0:0:0:0:0:1".into());
        quotas.set(&QuotaEntity::address(loopback), kind, Rate::new(1.0).ok());
        quotas.set(
            &QuotaEntity::address(QuotaName::Default),
            kind,
            Rate::new(2.0).ok(),
        );

        for (host, expected) in [("::1", 1.0), ("10.0.0.7", 2.0)] {
            let login = Login::over_local_tls(host.parse().unwrap());
            let sharing = QuotaEntity::address(QuotaName::Named(host.into()));
            assert_eq!(quotas.find(&login, kind), Some((sharing, Rate(expected))));
        }
    }

    #[test]
    fn a_rate_is_stored_exactly() {
        for value in [0.000_1, 12.345_678_9, 1.0 / 3.0, i64::MAX as f64, f64::MAX] {
            let json = serde_json::to_string(&Rate::new(value).unwrap()).unwrap();
            assert_eq!(serde_json::from_str::<Rate>(&json).unwrap().get(), value);
        }
    }

    #[test]
    fn a_large_debt_is_owed_until_it_is_paid_refunded_or_the_quota_is_raised() {
        let now = Instant::now();
        let mut bucket = Bucket::new(Rate(1_000.0), now);
        bucket.charge(601_000.0, now);
        assert_eq!(bucket.debt(now), Duration::from_secs(600));

        bucket.refund(1_000.0, now);
        assert_eq!(bucket.debt(now), Duration::from_secs(599));

        bucket.set_rate(Rate(100_000.0), now);
        assert_eq!(bucket.debt(now), Duration::from_secs(5));
    }

    #[test]
    fn the_delay_is_the_debt_by_the_rate() {
        let now = Instant::now();
        let mut bucket = Bucket::new(Rate(1_000.0), now);
        bucket.charge(1_000.0, now);
        assert_eq!(bucket.debt(now), Duration::ZERO);
        bucket.charge(2_500.0, now);
        assert_eq!(bucket.debt(now), Duration::from_millis(2_500));
        bucket.charge(f64::MAX, now);
        assert_eq!(bucket.debt(now), MAX_DEBT - BURST);
        assert!(bucket.is_full(now + MAX_DEBT));
        assert!(
            [0.0, -1.0, f64::NAN]
                .iter()
                .all(|value| Rate::new(*value).is_err())
        );
    }
}
