//! Tracks recent clients and denied requests, for the audit log (SEC-28) and for `quorate security` (SEC-4).
//!
//! It keeps at most [`MAX_ENTRIES`] clients and as many denials. It logs at most one line per minute for each entry,
//! and [`MAX_LINES`] per minute in total.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use quorate_auth::{
    Denial, Login, LoginMethod, Mode, Operation, Principal, Resource, ResourceType, Security,
    SeenClient, SeenRefusal,
};
use quorate_types::{RaftIndex, Timestamp};
use tracing::{info, warn};

const MAX_ENTRIES: usize = 500;
const MAX_LINES: u32 = 1_000;
/// The maximum number of client IDs that an entry names. Some programs use a new one for each thread.
const MAX_CLIENT_IDS: usize = 3;
const MINUTE_MS: i64 = 60_000;
const HOUR_MS: i64 = 60 * MINUTE_MS;

/// An event that has occurred one or more times.
struct AuditEntry {
    login: Login,
    count: u64,
    last: Timestamp,
    /// When the entry was last written to the log, and its count at that time.
    logged: Option<(Timestamp, u64)>,
    /// In `trial` mode, the permission that the caller lacked although its request was served.
    trial: Option<(Operation, ResourceType, String)>,
    /// The first client IDs that the caller used. They tell the programs on one host apart.
    client_ids: BTreeSet<Arc<str>>,
}

impl AuditEntry {
    /// Prefixes a reason with the entry's client IDs. They are quoted and escaped, because clients choose them.
    fn with_client_ids(&self, why: String) -> String {
        if self.client_ids.is_empty() {
            return why;
        }
        let client_ids: Vec<_> = self.client_ids.iter().map(|id| format!("{id:?}")).collect();
        format!("client.id {}: {why}", client_ids.join(", "))
    }
}

/// Entries by principal, address and an additional key.
struct AuditTable<K>(BTreeMap<(Principal, IpAddr, K), AuditEntry>);

impl<K> Default for AuditTable<K> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<K: Ord> AuditTable<K> {
    /// Counts an occurrence and returns its entry. If the table is full, evicts the older half first.
    fn record(&mut self, login: &Login, key: K, now: Timestamp) -> &mut AuditEntry {
        let full_key = (login.principal.clone(), login.host, key);
        if self.0.len() >= MAX_ENTRIES && !self.0.contains_key(&full_key) {
            let mut times: Vec<Timestamp> = self.0.values().map(|entry| entry.last).collect();
            let median = *times.select_nth_unstable(MAX_ENTRIES / 2).1;
            self.0.retain(|_, entry| entry.last > median);
        }

        let entry = self.0.entry(full_key).or_insert_with(|| AuditEntry {
            login: login.clone(),
            count: 0,
            last: now,
            logged: None,
            trial: None,
            client_ids: BTreeSet::new(),
        });
        if entry.login.method != login.method {
            entry.login = login.clone();
        }
        if !login.client_id.is_empty() && entry.client_ids.len() < MAX_CLIENT_IDS {
            entry.client_ids.insert(Arc::clone(&login.client_id));
        }

        entry.count += 1;
        entry.last = now;
        entry
    }

    fn recent(&self, now: Timestamp) -> impl Iterator<Item = (&K, &AuditEntry)> {
        let entries = self.0.iter().map(|((_, _, key), entry)| (key, entry));
        entries.filter(move |(_, entry)| now.millis() - entry.last.millis() < HOUR_MS)
    }
}

/// Counts the lines that were logged in the current minute.
#[derive(Default)]
struct LineBudget {
    minute: i64,
    used: u32,
}

impl LineBudget {
    /// Takes one line from the budget if the entry may be logged now, and returns its occurrences since it was last logged.
    fn take(&mut self, entry: &mut AuditEntry) -> Option<u64> {
        let now = entry.last;
        if entry
            .logged
            .is_some_and(|(at, _)| now.millis().abs_diff(at.millis()) < MINUTE_MS.unsigned_abs())
        {
            return None;
        }

        let minute = now.millis() / MINUTE_MS;
        self.used = if minute == self.minute {
            self.used.saturating_add(1)
        } else {
            1
        };
        self.minute = minute;
        if self.used == MAX_LINES {
            warn!(target: "quorate::audit", "the audit log has reached its rate limit and is paused until the next minute");
        }
        if self.used >= MAX_LINES {
            return None;
        }

        let logged_count = entry.logged.map_or(0, |(_, count)| count);
        entry.logged = Some((now, entry.count));
        Some(entry.count - logged_count)
    }
}

#[derive(Default)]
struct AuditState {
    /// The metadata log index of the policy that the tables apply to. A newer policy clears them.
    policy_version: RaftIndex,
    /// Keyed by whether the client uses TLS.
    clients: AuditTable<bool>,
    /// Keyed by the reason for the denial.
    refusals: AuditTable<String>,
    lines: LineBudget,
}

#[derive(Default)]
pub(crate) struct Audit(Mutex<AuditState>);

impl Audit {
    fn state(&self, security: &Security) -> MutexGuard<'_, AuditState> {
        let mut state = self.0.lock();
        if state.policy_version < security.policy_version {
            state.policy_version = security.policy_version;
            state.clients = AuditTable::default();
            state.refusals = AuditTable::default();
        }
        state
    }

    pub(crate) fn record_client(&self, security: &Security, login: &Login) {
        let state = &mut *self.state(security);
        let entry = state
            .clients
            .record(login, login.is_encrypted, Timestamp::now());

        // A client that remains active is logged once per hour.
        let is_due = entry
            .logged
            .is_none_or(|(at, _)| entry.last.millis() - at.millis() > HOUR_MS);
        if login.method != LoginMethod::None && is_due && state.lines.take(entry).is_some() {
            let principal = login.principal.as_str();
            let client_id = &*login.client_id;
            info!(target: "quorate::audit", principal, host = %login.host, method = %login.method, client_id, "logged in");
        }
    }

    pub(crate) fn note_refusal(&self, security: &Security, login: &Login, why: &str) {
        metrics::counter!("quorate_access_refused_total").increment(1);
        let state = &mut *self.state(security);
        let entry = state
            .refusals
            .record(login, why.to_owned(), Timestamp::now());
        entry.trial = None;

        if let Some(count) = state.lines.take(entry) {
            let principal = login.principal.as_str();
            let client_id = &*login.client_id;
            warn!(target: "quorate::audit", principal, host = %login.host, client_id, why, count, "refused");
        }
    }

    /// Records a request that was served in `trial` mode but that `on` mode would deny.
    pub(crate) fn record_trial(
        &self,
        security: &Security,
        login: &Login,
        operation: Operation,
        resource: Resource<'_>,
        why: String,
    ) {
        let state = &mut *self.state(security);
        let entry = state.refusals.record(login, why.clone(), Timestamp::now());
        entry.trial.get_or_insert_with(|| {
            (
                operation,
                resource.kind,
                resource.name.chars().take(1_024).collect(),
            )
        });

        if let Some(count) = state.lines.take(entry) {
            let principal = login.principal.as_str();
            let client_id = &*login.client_id;
            info!(target: "quorate::audit", principal, host = %login.host, client_id, why, count, "would be refused");
        }
    }

    /// The clients and denials of the last hour. A denial from `trial` mode is omitted if the current ACLs allow it.
    pub(crate) fn report(&self, security: &Security) -> (Vec<SeenClient>, Vec<SeenRefusal>) {
        let state = self.state(security);
        let now = Timestamp::now();
        let lacks_tls = |login| security.admit(Mode::On, login, || now) == Err(Denial::Unencrypted);
        let refusal = |entry: &AuditEntry, why: String, is_trial| SeenRefusal {
            principal: entry.login.principal.to_string(),
            host: entry.login.host.to_string(),
            why: if is_trial {
                entry.with_client_ids(why)
            } else {
                why
            },
            is_trial,
            count: entry.count,
            last_seen_at: entry.last,
        };

        let entries = state.refusals.recent(now).filter(|(_, entry)| {
            entry.trial.as_ref().is_none_or(|(operation, kind, name)| {
                let resource = Resource { kind: *kind, name };
                lacks_tls(&entry.login)
                    || security
                        .authorize(&entry.login, *operation, resource)
                        .is_err()
            })
        });
        let mut refusals: Vec<_> = entries
            .map(|(why, entry)| refusal(entry, why.clone(), entry.trial.is_some()))
            .collect();

        let mut clients = Vec::new();
        for (_, entry) in state.clients.recent(now) {
            let login = &entry.login;
            // In `off` mode, requests are not checked. Only the login itself can show that `on` mode would deny the client.
            let why = match security.policy.mode {
                Mode::Off if lacks_tls(login) => Some("it does not use TLS".to_owned()),
                Mode::Off if !security.has_rights(login) => {
                    Some(format!("no ACL grants {} any permission", login.principal))
                }
                _ => None,
            };
            let is_trial = true;
            refusals.extend(why.map(|why| refusal(entry, why, is_trial)));

            clients.push(SeenClient {
                principal: login.principal.to_string(),
                host: login.host.to_string(),
                method: login.method.to_string(),
                is_encrypted: login.is_encrypted,
                last_seen_at: entry.last,
            });
        }
        (clients, refusals)
    }
}

#[cfg(test)]
mod tests {
    use quorate_auth::{Acl, Policy, SecurityChange};

    use super::*;

    #[test]
    fn a_trial_lists_only_what_would_still_be_refused_and_starts_over_with_the_mode() {
        let (audit, mut security) = (Audit::default(), Security::default());
        let trial = SecurityChange::SetPolicy(Policy::new(Mode::Trial));
        security.apply(&trial, RaftIndex::new(1)).unwrap();
        let login = Login::anonymous([10, 0, 0, 7].into(), true, true);

        for topic in ["a", "b", "b"] {
            audit.record_trial(
                &security,
                &login,
                Operation::Read,
                Resource::topic(topic),
                topic.to_owned(),
            );
        }

        let acl = Acl::allow(
            login.principal.clone(),
            Operation::Read,
            Resource::topic("a"),
        );
        security
            .apply(&SecurityChange::AddAcl(acl), RaftIndex::new(2))
            .unwrap();

        let (_, refusals) = audit.report(&security);
        assert_eq!(
            refusals
                .iter()
                .map(|refusal| (&*refusal.why, refusal.count))
                .collect::<Vec<_>>(),
            [("b", 2)]
        );

        security.apply(&trial, RaftIndex::new(3)).unwrap();
        assert_eq!(audit.report(&security).1, []);
    }

    #[test]
    fn a_trial_names_a_few_client_ids() {
        let audit = Audit::default();
        let security = Security::default();
        for client_id in ["", "billing", "billing", "a\nb", "shipping", "one-too-many"] {
            let login = Login {
                client_id: client_id.into(),
                ..Login::anonymous([10, 0, 0, 7].into(), true, true)
            };
            let topic = Resource::topic("orders");
            audit.record_trial(
                &security,
                &login,
                Operation::Read,
                topic,
                "no ACL".to_owned(),
            );
        }

        let (_, refusals) = audit.report(&security);
        let reasons: Vec<_> = refusals.iter().map(|refusal| &refusal.why).collect();
        assert_eq!(
            reasons,
            [r#"client.id "a\nb", "billing", "shipping": no ACL"#]
        );
    }

    #[test]
    fn many_refusals_take_bounded_memory() {
        let (audit, security) = (Audit::default(), Security::default());
        for number in 0..3 * MAX_ENTRIES {
            audit.note_refusal(&security, &Login::node(), &number.to_string());
        }
        assert!(audit.report(&security).1.len() <= MAX_ENTRIES);
    }
}
