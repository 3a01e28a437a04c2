//! Tracks recent clients and denied requests, for the audit log (SEC-28) and for `quorate security` (SEC-4).
//!
//! It keeps at most [`MAX_ENTRIES`] clients and as many denials, and logs at most one line per minute for each entry.
//! Beyond [`IMMEDIATE_LINES`] per minute, lines are deferred, and wait in their entries. Both the entries and the deferred
//! lines are shared fairly among their sources, so that a flood displaces only its own entries.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use quorate_auth::{
    Denial, Login, LoginMethod, Mode, Operation, Principal, Resource, ResourceType, Security,
    SeenClient, SeenRefusal, fair_share, networks_of,
};
use quorate_types::{RaftIndex, Timestamp};
use tracing::{info, warn};

const MAX_ENTRIES: usize = 500;
/// The lines per minute that each table logs without a delay.
const IMMEDIATE_LINES: u32 = 400;
/// The deferred lines that each table logs every [`DEFERRED_INTERVAL`].
const DEFERRED_LINES: usize = 10;
/// The interval at which [`Audit::log_deferred`] must be called.
pub(crate) const DEFERRED_INTERVAL: Duration = Duration::from_secs(1);
/// Reasons and client IDs, which clients can make long, are cut to these numbers of characters.
const MAX_REASON_CHARS: usize = 1_024;
const MAX_CLIENT_ID_CHARS: usize = 255;
/// The maximum number of client IDs that an entry names. Some programs use a new one for each thread.
const MAX_CLIENT_IDS: usize = 3;
const MINUTE_MS: i64 = 60_000;
const HOUR_MS: i64 = 60 * MINUTE_MS;

fn truncated(text: &str, max_chars: usize) -> String {
    text.chars().take(max_chars).collect()
}

/// One step of the path that names an entry's source, for [`fair_share`].
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum SourceStep {
    Authenticated,
    /// A failed login under the name of an existing user.
    ExistingUser,
    /// A failed login under any other name.
    UnknownUser,
    Anonymous,
    Network(IpAddr),
    Principal(Principal),
}

/// An authenticated caller can choose its address more easily than its name, and any other caller can claim any name.
fn source_of(login: &Login, security: &Security) -> Vec<SourceStep> {
    let principal = SourceStep::Principal(login.principal.clone());
    let networks = networks_of(login.host).map(SourceStep::Network);
    if login.method != LoginMethod::None {
        return [&[SourceStep::Authenticated, principal][..], &networks].concat();
    }

    let class = if login.principal == Principal::anonymous() {
        SourceStep::Anonymous
    } else if security.users.contains_key(&login.principal) {
        SourceStep::ExistingUser
    } else {
        SourceStep::UnknownUser
    };
    [&[class][..], &networks, &[principal]].concat()
}

/// An event that has occurred one or more times.
struct AuditEntry {
    login: Login,
    source: Vec<SourceStep>,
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
    /// The occurrences since the entry was last logged.
    fn unlogged(&self) -> u64 {
        self.count - self.logged.map_or(0, |(_, count)| count)
    }

    /// Whether the entry was never logged, or last logged at least `interval_ms` before `time`.
    fn has_waited(&self, interval_ms: i64, time: Timestamp) -> bool {
        self.logged
            .is_none_or(|(at, _)| time.millis().abs_diff(at.millis()) >= interval_ms.unsigned_abs())
    }

    /// Prefixes a reason with the entry's client IDs. They are quoted and escaped, because clients choose them.
    fn with_client_ids(&self, why: String) -> String {
        if self.client_ids.is_empty() {
            return why;
        }
        let client_ids: Vec<_> = self.client_ids.iter().map(|id| format!("{id:?}")).collect();
        format!("client.id {}: {why}", client_ids.join(", "))
    }
}

/// What a table counts for each principal and address.
trait Event: Ord + Clone {
    /// Whether the entry has a line to log.
    fn is_due(entry: &AuditEntry, now: Timestamp) -> bool;

    /// The line must not be in a span, because it names its client itself.
    fn log(&self, entry: &AuditEntry);
}

/// A client has sent a request.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Visit {
    is_encrypted: bool,
}

impl Event for Visit {
    /// A client that remains active is logged once per hour.
    fn is_due(entry: &AuditEntry, _now: Timestamp) -> bool {
        entry.login.method != LoginMethod::None
            && entry.unlogged() > 0
            && entry.has_waited(HOUR_MS, entry.last)
    }

    fn log(&self, entry: &AuditEntry) {
        let login = &entry.login;
        let principal = login.principal.as_str();
        let client_id = &*login.client_id;
        info!(target: "quorate::audit", parent: None, principal, host = %login.host, method = %login.method, client_id, "logged in");
    }
}

/// A request was denied for this reason, or would have been.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Refusal(String);

impl Event for Refusal {
    fn is_due(entry: &AuditEntry, now: Timestamp) -> bool {
        entry.unlogged() > 0 && entry.has_waited(MINUTE_MS, now)
    }

    fn log(&self, entry: &AuditEntry) {
        let login = &entry.login;
        let principal = login.principal.as_str();
        let client_id = &*login.client_id;
        let why = self.0.as_str();
        let count = entry.unlogged();
        if entry.trial.is_some() {
            info!(target: "quorate::audit", parent: None, principal, host = %login.host, client_id, why, count, "would be refused");
        } else {
            warn!(target: "quorate::audit", parent: None, principal, host = %login.host, client_id, why, count, "refused");
        }
    }
}

fn log_entry(event: &impl Event, entry: &mut AuditEntry, now: Timestamp) {
    event.log(entry);
    entry.logged = Some((now, entry.count));
}

/// Entries by principal, address and event.
struct AuditTable<E> {
    entries: BTreeMap<(Principal, IpAddr, E), AuditEntry>,
    /// The current minute, and the lines that were logged in it without a delay.
    minute: i64,
    immediate_lines: u32,
    /// The occurrences that were evicted in this minute before they were logged.
    omitted: u64,
}

impl<E> Default for AuditTable<E> {
    fn default() -> Self {
        Self {
            entries: BTreeMap::new(),
            minute: 0,
            immediate_lines: 0,
            omitted: 0,
        }
    }
}

impl<E: Event> AuditTable<E> {
    /// Counts an occurrence, lets `update` change its entry, and logs the entry if that is due and within the budget.
    fn record(
        &mut self,
        security: &Security,
        login: &Login,
        event: E,
        update: impl FnOnce(&mut AuditEntry),
    ) {
        let now = Timestamp::now();
        self.advance(now);
        let key = (login.principal.clone(), login.host, event.clone());
        if self.entries.len() >= MAX_ENTRIES && !self.entries.contains_key(&key) {
            self.evict(now);
        }

        let stored_login = || Login {
            client_id: truncated(&login.client_id, MAX_CLIENT_ID_CHARS).into(),
            ..login.clone()
        };
        let entry = self.entries.entry(key).or_insert_with(|| AuditEntry {
            login: stored_login(),
            source: source_of(login, security),
            count: 0,
            last: now,
            logged: None,
            trial: None,
            client_ids: BTreeSet::new(),
        });
        if entry.login.method != login.method || entry.login.client_id != login.client_id {
            entry.login = stored_login();
        }
        if !login.client_id.is_empty() && entry.client_ids.len() < MAX_CLIENT_IDS {
            entry.client_ids.insert(Arc::clone(&entry.login.client_id));
        }

        entry.count += 1;
        entry.last = now;
        update(entry);

        if self.immediate_lines < IMMEDIATE_LINES && E::is_due(entry, now) {
            self.immediate_lines += 1;
            log_entry(&event, entry, now);
        }
    }

    /// Renews the budget of lines if a new minute has begun.
    fn advance(&mut self, now: Timestamp) {
        let minute = now.millis() / MINUTE_MS;
        if minute == self.minute {
            return;
        }

        self.minute = minute;
        self.immediate_lines = 0;
        let count = std::mem::take(&mut self.omitted);
        if count > 0 {
            warn!(target: "quorate::audit", count, "omitted events from the busiest sources, to stay within the rate limit");
        }
    }

    /// Frees a quarter of the table. Entries that are no longer reported go first.
    fn evict(&mut self, now: Timestamp) {
        let unlogged = |entry: &AuditEntry| {
            let will_be_due = E::is_due(entry, Timestamp::from_millis(i64::MAX));
            if will_be_due { entry.unlogged() } else { 0 }
        };
        let before: u64 = self.entries.values().map(unlogged).sum();

        let mut entries: Vec<_> = std::mem::take(&mut self.entries)
            .into_iter()
            .filter(|(_, entry)| is_recent(entry, now))
            .map(|(key, entry)| (entry.source.clone(), (key, entry)))
            .collect();
        entries.sort_by_key(|(_, (_, entry))| Reverse(entry.last));
        self.entries
            .extend(fair_share(entries, MAX_ENTRIES * 3 / 4));

        self.omitted += before - self.entries.values().map(unlogged).sum::<u64>();
    }

    /// Logs up to `limit` of the entries that are due.
    fn log_deferred(&mut self, limit: usize, now: Timestamp) {
        self.advance(now);
        let mut due: Vec<_> = self
            .entries
            .iter_mut()
            .filter(|(_, entry)| E::is_due(entry, now))
            .map(|((_, _, event), entry)| (entry.source.clone(), (event, entry)))
            .collect();
        due.sort_by_key(|(_, (_, entry))| (entry.logged, entry.last));

        for (event, entry) in fair_share(due, limit) {
            log_entry(event, entry, now);
        }
    }

    fn clear(&mut self) {
        self.log_deferred(MAX_ENTRIES, Timestamp::now());
        self.entries.clear();
    }

    fn recent(&self, now: Timestamp) -> impl Iterator<Item = (&E, &AuditEntry)> {
        let entries = self
            .entries
            .iter()
            .map(|((_, _, event), entry)| (event, entry));
        entries.filter(move |(_, entry)| is_recent(entry, now))
    }
}

fn is_recent(entry: &AuditEntry, now: Timestamp) -> bool {
    now.millis() - entry.last.millis() < HOUR_MS
}

#[derive(Default)]
struct AuditState {
    /// The metadata log index of the policy that the tables apply to. A newer policy clears them.
    policy_version: RaftIndex,
    clients: AuditTable<Visit>,
    refusals: AuditTable<Refusal>,
}

#[derive(Default)]
pub(crate) struct Audit(Mutex<AuditState>);

impl Audit {
    fn state(&self, security: &Security) -> MutexGuard<'_, AuditState> {
        let mut state = self.0.lock();
        if state.policy_version < security.policy_version {
            state.policy_version = security.policy_version;
            state.clients.clear();
            state.refusals.clear();
        }
        state
    }

    pub(crate) fn record_client(&self, security: &Security, login: &Login) {
        let visit = Visit {
            is_encrypted: login.is_encrypted,
        };
        let mut state = self.state(security);
        state.clients.record(security, login, visit, |_| {});
    }

    pub(crate) fn note_refusal(&self, security: &Security, login: &Login, why: &str) {
        metrics::counter!("quorate_access_refused_total").increment(1);
        let refusal = Refusal(truncated(why, MAX_REASON_CHARS));
        let mut state = self.state(security);
        state
            .refusals
            .record(security, login, refusal, |entry| entry.trial = None);
    }

    /// Logs some of the lines that were deferred, and the counts of denials that were repeated since their last line.
    pub(crate) fn log_deferred(&self) {
        let now = Timestamp::now();
        let mut state = self.0.lock();
        state.clients.log_deferred(DEFERRED_LINES, now);
        state.refusals.log_deferred(DEFERRED_LINES, now);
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
        let refusal = Refusal(truncated(&why, MAX_REASON_CHARS));
        let permission = || {
            (
                operation,
                resource.kind,
                truncated(resource.name, MAX_REASON_CHARS),
            )
        };
        let mut state = self.state(security);
        state.refusals.record(security, login, refusal, |entry| {
            entry.trial.get_or_insert_with(permission);
        });
    }

    /// The clients and denials of the last hour. A denial from `trial` mode is omitted if the current ACLs allow it.
    pub(crate) fn report(&self, security: &Security) -> (Vec<SeenClient>, Vec<SeenRefusal>) {
        let state = self.state(security);
        let now = Timestamp::now();
        let lacks_tls = |login| security.admit(Mode::On, login, || now) == Err(Denial::Unencrypted);
        let refusal = |entry: &AuditEntry, reason: String| SeenRefusal {
            principal: entry.login.principal.to_string(),
            host: entry.login.host.to_string(),
            reason,
            is_trial: false,
            count: entry.count,
            last_seen_at: entry.last,
        };
        let trial_refusal = |entry: &AuditEntry, why: String| SeenRefusal {
            is_trial: true,
            ..refusal(entry, entry.with_client_ids(why))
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
            .map(|(Refusal(why), entry)| match entry.trial {
                Some(_) => trial_refusal(entry, why.clone()),
                None => refusal(entry, why.clone()),
            })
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
            refusals.extend(why.map(|why| trial_refusal(entry, why)));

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
        let login = Login::over_local_tls([10, 0, 0, 7].into());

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
                .map(|refusal| (&*refusal.reason, refusal.count))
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
                ..Login::over_local_tls([10, 0, 0, 7].into())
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
        let reasons: Vec<_> = refusals.iter().map(|refusal| &refusal.reason).collect();
        assert_eq!(
            reasons,
            [r#"client.id "a\nb", "billing", "shipping": no ACL"#]
        );
    }

    fn anonymous(host: &str) -> Login {
        Login::over_local_tls(host.parse().unwrap())
    }

    fn claiming(name: &str, host: &str) -> Login {
        anonymous(host).named(Principal::new(name).unwrap(), LoginMethod::None, None)
    }

    fn user(name: &str, host: &str) -> Login {
        let method = LoginMethod::Password(RaftIndex::new(1));
        anonymous(host).named(Principal::new(name).unwrap(), method, None)
    }

    #[test]
    fn a_flood_hides_no_other_source_and_stays_bounded() {
        type Flood = fn(usize) -> Login;
        let cases: [(Flood, Login); 6] = [
            (|_| anonymous("10.0.0.1"), anonymous("10.0.0.2")),
            (|_| anonymous("10.0.0.1"), claiming("admin", "10.0.0.1")),
            (
                |n| claiming(&format!("u{n}"), "10.0.0.1"),
                claiming("admin", "10.0.0.2"),
            ),
            (
                |n| anonymous(&format!("2001:db8:1:{n:x}::1")),
                anonymous("2001:db8:2::1"),
            ),
            (|_| user("eve", "10.0.0.1"), user("bob", "10.0.0.1")),
            (
                |n| user("eve", &format!("10.{}.{}.1", n % 256, n / 256)),
                user("bob", "10.0.0.1"),
            ),
        ];

        for (flood, victim) in cases {
            let audit = Audit::default();
            let security = Security::default();
            let send_flood = |numbers: std::ops::Range<usize>| {
                for number in numbers {
                    audit.note_refusal(&security, &flood(number), &number.to_string());
                }
            };
            send_flood(0..1_000);
            audit.note_refusal(&security, &victim, "the victim");
            send_flood(1_000..2_500);

            let (_, refusals) = audit.report(&security);
            assert!(refusals.len() <= MAX_ENTRIES);
            let is_listed = refusals
                .iter()
                .any(|refusal| refusal.reason == "the victim");
            assert!(is_listed, "{victim:?} is not listed");

            audit.log_deferred();
            let state = audit.0.lock();
            assert!(state.refusals.immediate_lines <= IMMEDIATE_LINES);
            let key = (
                victim.principal.clone(),
                victim.host,
                Refusal("the victim".to_owned()),
            );
            assert!(
                state.refusals.entries[&key].logged.is_some(),
                "{victim:?} is not logged"
            );
        }
    }
}
