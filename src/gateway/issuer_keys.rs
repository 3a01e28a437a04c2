//! The public keys of the cluster's issuer of tokens. A node keeps the last good set in a file, so that logins work after a
//! restart while the issuer is down (SEC-17).
//!
//! Clients take a refusal as final. So a token is refused for an unknown key only by a key set that was requested after the
//! token arrived. If the node may not or cannot fetch one, the error is retriable.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_auth::{Principal, Secret, TokenError, TokenIssuer, TokenKeys};
use quorate_net::tls::NodeTls;
use quorate_types::{ErrorCode, RequestError, Timestamp};
use serde_json::{Value, json};
use tokio::time::Instant;
use tracing::warn;

/// Keys are fetched again after this long, so that those which the issuer has withdrawn stop working.
const MAX_AGE: Duration = Duration::from_secs(3_600);
/// The time between retries of a failed fetch, and the average time between fetches for unknown keys.
const FETCH_INTERVAL: Duration = Duration::from_secs(10);
/// Fetches for unknown keys that may follow each other at once, after a quiet time.
const FETCH_BURST: u32 = 3;

#[derive(Default)]
struct KnownKeys {
    /// The addresses that the rest is about.
    url: String,
    keys_url: Option<String>,
    keys: Option<Arc<TokenKeys>>,
    /// When the last completed fetch began.
    fetched_at: Option<Instant>,
    /// Why it failed.
    problem: Option<String>,
    /// The budget of fetches for unknown keys, as the time at which it is full again.
    budget_full_at: Option<Instant>,
}

impl KnownKeys {
    fn take_from_budget(&mut self, now: Instant) -> bool {
        let full_at = self.budget_full_at.unwrap_or(now).max(now) + FETCH_INTERVAL;
        if full_at > now + FETCH_BURST * FETCH_INTERVAL {
            return false;
        }
        self.budget_full_at = Some(full_at);
        true
    }
}

pub(crate) struct IssuerKeys {
    tls: NodeTls,
    file: Option<PathBuf>,
    known: Mutex<KnownKeys>,
    /// Held during a fetch.
    fetching: tokio::sync::Mutex<()>,
}

impl IssuerKeys {
    pub(crate) fn new(tls: NodeTls, file: Option<PathBuf>) -> Self {
        Self {
            tls,
            file,
            known: Mutex::default(),
            fetching: tokio::sync::Mutex::default(),
        }
    }

    fn look<T>(&self, issuer: &TokenIssuer, at: impl FnOnce(&mut KnownKeys) -> T) -> T {
        let mut known = self.known.lock();
        if known.url != issuer.url || known.keys_url != issuer.keys_url {
            *known = KnownKeys {
                url: issuer.url.clone(),
                keys_url: issuer.keys_url.clone(),
                ..KnownKeys::default()
            };
        }
        at(&mut known)
    }

    /// Why the last fetch failed.
    pub(crate) fn problem(&self, issuer: &TokenIssuer) -> Option<String> {
        self.look(issuer, |known| known.problem.clone())
    }

    /// The name in a token and its end, or why it is refused.
    ///
    /// # Errors
    /// `BROKER_NOT_AVAILABLE` if no known key fits, and the issuer cannot be asked for newer ones at present.
    pub(crate) async fn verify(
        &self,
        issuer: &TokenIssuer,
        token: &Secret,
        now: Timestamp,
    ) -> Result<Result<(Principal, Timestamp), TokenError>, RequestError> {
        let arrived = Instant::now();
        let check = || match self.look(issuer, |known| known.keys.clone()) {
            Some(keys) => keys.verify(issuer, token, now),
            None => Err(TokenError::UnknownKey),
        };
        let is_current = || self.look(issuer, |known| known.fetched_at > Some(arrived));

        let mut outcome = check();
        if outcome != Err(TokenError::UnknownKey) {
            return Ok(outcome);
        }

        // The fetch that this call waits for may bring the key.
        let _alone = self.fetching.lock().await;
        self.load_file(issuer).await;
        outcome = check();
        if outcome == Err(TokenError::UnknownKey)
            && !is_current()
            && self.look(issuer, |known| known.take_from_budget(Instant::now()))
        {
            self.fetch(issuer).await;
            outcome = check();
        }

        let problem = self.problem(issuer);
        if outcome != Err(TokenError::UnknownKey) || is_current() && problem.is_none() {
            return Ok(outcome);
        }
        let why = problem.unwrap_or_else(|| {
            "the token is not signed with a known key, and this node has only just refreshed the issuer's \
             keys; try again".to_owned()
        });
        Err(RequestError::new(ErrorCode::BrokerNotAvailable, why))
    }

    /// Fetches the keys if they are an hour old, or if the last fetch failed.
    pub(crate) async fn refresh(&self, issuer: &TokenIssuer) {
        let _alone = self.fetching.lock().await;
        let is_due = self.look(issuer, |known| {
            let age = if known.problem.is_some() {
                FETCH_INTERVAL
            } else {
                MAX_AGE
            };
            known.fetched_at.is_none_or(|at| at.elapsed() >= age)
        });

        if is_due {
            self.load_file(issuer).await;
            self.fetch(issuer).await;
        }
    }

    /// Replaces the keys, or notes why that failed. The caller holds `fetching`.
    async fn fetch(&self, issuer: &TokenIssuer) {
        let began = Instant::now();
        let (keys, problem) = match self.download(issuer).await {
            Ok(keys) => (Some(Arc::new(keys)), None),
            Err(why) => (
                None,
                Some(format!("cannot fetch the token issuer's keys: {why}")),
            ),
        };

        if let Some(why) = &problem
            && problem != self.problem(issuer)
        {
            warn!("{why}");
        }
        self.look(issuer, |known| {
            known.keys = keys.or(known.keys.take());
            known.fetched_at = Some(began);
            known.problem = problem;
        });
    }

    async fn download(&self, issuer: &TokenIssuer) -> Result<TokenKeys, String> {
        let get = async |url: &str| {
            self.tls
                .get(url)
                .await
                .map_err(|error| format!("{}: {error}", url.escape_debug()))
        };

        let mut discovery = Value::Null;
        let url = match &issuer.keys_url {
            Some(url) => url,
            None => {
                let address = issuer.discovery_url();
                discovery = serde_json::from_slice(&get(&address).await?).unwrap_or_default();
                let missing = || {
                    format!(
                        "{address} has no `jwks_uri`; specify the URL of the keys with --keys-url"
                    )
                };
                discovery["jwks_uri"].as_str().ok_or_else(missing)?
            }
        };
        let discovered_issuer = discovery["issuer"].as_str();

        let set = get(url).await?;
        let keys = TokenKeys::parse(&set, discovered_issuer)
            .ok_or_else(|| format!("{} has no usable key", url.escape_debug()))?;

        self.write_file(&json!({
            "issuer": issuer.url,
            "keys_url": issuer.keys_url,
            "discovered_issuer": discovered_issuer,
            "set": String::from_utf8_lossy(&set),
        }))
        .await;
        Ok(keys)
    }

    async fn write_file(&self, content: &Value) {
        let Some(file) = &self.file else {
            return;
        };

        let temporary = file.with_extension("new");
        let written = async {
            tokio::fs::write(&temporary, content.to_string()).await?;
            tokio::fs::File::open(&temporary).await?.sync_all().await?;
            tokio::fs::rename(&temporary, file).await
        };
        if let Err(error) = written.await {
            warn!(%error, file = %file.display(), "cannot save the token issuer's keys for the next start");
        }
    }

    /// Before the first fetch, takes the keys that the node had when it stopped.
    async fn load_file(&self, issuer: &TokenIssuer) {
        if self.look(issuer, |known| {
            known.keys.is_none() && known.fetched_at.is_none()
        }) {
            let keys = self.read_file(issuer).await;
            self.look(issuer, |known| known.keys = keys.map(Arc::new));
        }
    }

    async fn read_file(&self, issuer: &TokenIssuer) -> Option<TokenKeys> {
        let content = tokio::fs::read(self.file.as_ref()?).await.ok()?;
        let stored: Value = serde_json::from_slice(&content).ok()?;
        if stored["issuer"] != issuer.url
            || stored["keys_url"].as_str() != issuer.keys_url.as_deref()
        {
            return None;
        }
        TokenKeys::parse(
            stored["set"].as_str()?.as_bytes(),
            stored["discovered_issuer"].as_str(),
        )
    }
}
