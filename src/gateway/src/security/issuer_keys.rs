//! Fetches and caches the public keys of the cluster's token issuer. A node saves the last valid key set in a file, so
//! that logins work after a restart even while the issuer is down (SEC-17).
//!
//! Clients treat a rejection as final. A token with an unknown key is therefore rejected only if the node began to fetch
//! the key set after the token arrived. If the node is rate-limited or cannot fetch the keys, the error is retriable.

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

/// The age at which keys are fetched again, so that keys that the issuer has withdrawn stop working.
const MAX_AGE: Duration = Duration::from_secs(3_600);
/// The time between retries of a failed fetch, and the average time between fetches for unknown keys.
const FETCH_INTERVAL: Duration = Duration::from_secs(10);
/// The burst size of the rate limit on fetches that are triggered by a token with an unknown key.
const FETCH_BURST: u32 = 3;

#[derive(Default)]
struct KeyCache {
    /// The issuer URLs that the other fields apply to.
    url: String,
    keys_url: Option<String>,
    keys: Option<Arc<TokenKeys>>,
    /// When the last completed fetch began, whether it succeeded or failed.
    last_attempt_started_at: Option<Instant>,
    /// Why the last fetch failed, if it did.
    problem: Option<String>,
    /// The time at which the budget of fetches for unknown keys will be full again.
    budget_full_at: Option<Instant>,
}

impl KeyCache {
    fn take_from_budget(&mut self, now: Instant) -> bool {
        let full_at = self.budget_full_at.unwrap_or(now).max(now) + FETCH_INTERVAL;
        if full_at > now + FETCH_BURST * FETCH_INTERVAL {
            return false;
        }
        self.budget_full_at = Some(full_at);
        true
    }
}

#[derive(Debug, thiserror::Error)]
enum DownloadError {
    #[error("{}: {}", .0.escape_debug(), .1)]
    Request(String, std::io::Error),
    #[error("{0} has no `jwks_uri`; specify the URL of the keys with --keys-url")]
    NoKeysUrl(String),
    #[error("{} has no usable key", .0.escape_debug())]
    NoKey(String),
}

pub(crate) struct IssuerKeys {
    tls: NodeTls,
    file: Option<PathBuf>,
    cache: Mutex<KeyCache>,
    /// Held during a fetch.
    fetching: tokio::sync::Mutex<()>,
}

impl IssuerKeys {
    pub(crate) fn new(tls: NodeTls, file: Option<PathBuf>) -> Self {
        Self {
            tls,
            file,
            cache: Mutex::default(),
            fetching: tokio::sync::Mutex::default(),
        }
    }

    /// Runs `action` on the cache, which is reset first if the issuer's URLs have changed.
    fn with_cache<T>(&self, issuer: &TokenIssuer, action: impl FnOnce(&mut KeyCache) -> T) -> T {
        let mut cache = self.cache.lock();
        if cache.url != issuer.url || cache.keys_url != issuer.keys_url {
            *cache = KeyCache {
                url: issuer.url.clone(),
                keys_url: issuer.keys_url.clone(),
                ..KeyCache::default()
            };
        }
        action(&mut cache)
    }

    /// Why the last fetch failed.
    pub(crate) fn problem(&self, issuer: &TokenIssuer) -> Option<String> {
        self.with_cache(issuer, |cache| cache.problem.clone())
    }

    /// Verifies a token. Returns its principal and expiration time, or the reason for rejecting it.
    ///
    /// # Errors
    /// `BROKER_NOT_AVAILABLE` if the token matches no cached key and newer keys cannot be fetched right now.
    pub(crate) async fn verify(
        &self,
        issuer: &TokenIssuer,
        token: &Secret,
        now: Timestamp,
    ) -> Result<Result<(Principal, Timestamp), TokenError>, RequestError> {
        let arrived_at = Instant::now();
        let check = || match self.with_cache(issuer, |cache| cache.keys.clone()) {
            Some(keys) => keys.verify(issuer, token, now),
            None => Err(TokenError::UnknownKey),
        };
        let has_tried_since_arrival = || {
            self.with_cache(issuer, |cache| {
                cache.last_attempt_started_at > Some(arrived_at)
            })
        };

        let mut outcome = check();
        if outcome != Err(TokenError::UnknownKey) {
            return Ok(outcome);
        }

        // If another fetch is in progress, wait for it, because it may return the key.
        let _guard = self.fetching.lock().await;
        self.load_file(issuer).await;
        outcome = check();
        if outcome == Err(TokenError::UnknownKey)
            && !has_tried_since_arrival()
            && self.with_cache(issuer, |cache| cache.take_from_budget(Instant::now()))
        {
            self.fetch(issuer).await;
            outcome = check();
        }

        let problem = self.problem(issuer);
        let has_current_keys = || has_tried_since_arrival() && problem.is_none();
        if outcome != Err(TokenError::UnknownKey) || has_current_keys() {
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
        let _guard = self.fetching.lock().await;
        let is_due = self.with_cache(issuer, |cache| {
            let max_age = if cache.problem.is_some() {
                FETCH_INTERVAL
            } else {
                MAX_AGE
            };
            cache
                .last_attempt_started_at
                .is_none_or(|at| at.elapsed() >= max_age)
        });

        if is_due {
            self.load_file(issuer).await;
            self.fetch(issuer).await;
        }
    }

    /// Replaces the keys, or records why the fetch failed. The caller must hold the `fetching` lock.
    async fn fetch(&self, issuer: &TokenIssuer) {
        let started_at = Instant::now();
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

        self.with_cache(issuer, |cache| {
            cache.keys = keys.or(cache.keys.take());
            cache.last_attempt_started_at = Some(started_at);
            cache.problem = problem;
        });
    }

    async fn download(&self, issuer: &TokenIssuer) -> Result<TokenKeys, DownloadError> {
        let get = async |url: &str| {
            self.tls
                .get(url)
                .await
                .map_err(|error| DownloadError::Request(url.to_owned(), error))
        };

        let mut discovery = Value::Null;
        let url = match &issuer.keys_url {
            Some(url) => url,
            None => {
                let address = issuer.discovery_url();
                discovery = quorate_types::parse_json(&get(&address).await?).unwrap_or_default();
                let missing_uri = || DownloadError::NoKeysUrl(address);
                discovery["jwks_uri"].as_str().ok_or_else(missing_uri)?
            }
        };
        let discovered_issuer = discovery["issuer"].as_str();

        let set = get(url).await?;
        let keys = TokenKeys::parse(&set, discovered_issuer)
            .ok_or_else(|| DownloadError::NoKey(url.to_owned()))?;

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
        let write = async {
            tokio::fs::write(&temporary, content.to_string()).await?;
            tokio::fs::File::open(&temporary).await?.sync_all().await?;
            tokio::fs::rename(&temporary, file).await
        };
        if let Err(error) = write.await {
            warn!(%error, file = %file.display(), "cannot save the token issuer's keys for the next start");
        }
    }

    /// Loads the keys that an earlier run saved, unless keys have already been loaded or fetched.
    async fn load_file(&self, issuer: &TokenIssuer) {
        if self.with_cache(issuer, |cache| {
            cache.keys.is_none() && cache.last_attempt_started_at.is_none()
        }) {
            let keys = self.read_file(issuer).await;
            self.with_cache(issuer, |cache| cache.keys = keys.map(Arc::new));
        }
    }

    async fn read_file(&self, issuer: &TokenIssuer) -> Option<TokenKeys> {
        let content = tokio::fs::read(self.file.as_ref()?).await.ok()?;
        let document: Value = serde_json::from_slice(&content).ok()?;
        if document["issuer"] != issuer.url
            || document["keys_url"].as_str() != issuer.keys_url.as_deref()
        {
            return None;
        }
        TokenKeys::parse(
            document["set"].as_str()?.as_bytes(),
            document["discovered_issuer"].as_str(),
        )
    }
}
