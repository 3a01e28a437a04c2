//! The public keys of the cluster's issuer of tokens. A node keeps the last good set in a file, so that logins work after a
//! restart while the issuer is down (SEC-17).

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
/// The least time between two fetches.
const MIN_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Default)]
struct KnownKeys {
    /// The issuer that the rest is about.
    url: String,
    keys: Option<Arc<TokenKeys>>,
    /// The end of the last fetch, and why it failed.
    fetched: Option<(Instant, Option<String>)>,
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
        if known.url != issuer.url {
            let url = issuer.url.clone();
            *known = KnownKeys {
                url,
                ..KnownKeys::default()
            };
        }
        at(&mut known)
    }

    /// Why the last fetch failed.
    pub(crate) fn problem(&self, issuer: &TokenIssuer) -> Option<String> {
        self.look(issuer, |known| known.fetched.as_ref()?.1.clone())
    }

    /// The name in a token and its end, or why it is refused.
    ///
    /// # Errors
    /// `BROKER_NOT_AVAILABLE` if no known key fits, and the issuer cannot be asked for newer ones.
    pub(crate) async fn verify(
        &self,
        issuer: &TokenIssuer,
        token: &Secret,
        now: Timestamp,
    ) -> Result<Result<(Principal, Timestamp), TokenError>, RequestError> {
        let check = || {
            let keys = self.look(issuer, |known| known.keys.clone());
            keys.map_or(Err(TokenError::UnknownKey), |it| {
                it.verify(issuer, token, now)
            })
        };
        match check() {
            Err(TokenError::UnknownKey) => self.fetch_if_older(issuer, MIN_INTERVAL).await,
            other => return Ok(other),
        }
        match (check(), self.problem(issuer)) {
            (Err(TokenError::UnknownKey), Some(why)) => {
                Err(RequestError::new(ErrorCode::BrokerNotAvailable, why))
            }
            (outcome, _) => Ok(outcome),
        }
    }

    /// Fetches the keys if they are an hour old, or if the last fetch failed.
    pub(crate) async fn refresh(&self, issuer: &TokenIssuer) {
        let age = self.problem(issuer).map_or(MAX_AGE, |_| MIN_INTERVAL);
        self.fetch_if_older(issuer, age).await;
    }

    async fn fetch_if_older(&self, issuer: &TokenIssuer, age: Duration) {
        let _alone = self.fetching.lock().await;
        let (last, has_keys) = self.look(issuer, |known| {
            (known.fetched.as_ref().map(|it| it.0), known.keys.is_some())
        });
        if last.is_some_and(|at| at.elapsed() < age) {
            return;
        }
        if !has_keys {
            let stored = self.read_file(issuer).await;
            self.look(issuer, |known| known.keys = stored.map(Arc::new));
        }
        let fetched = self.fetch(issuer).await;
        let problem = fetched
            .as_ref()
            .err()
            .map(|why| format!("the keys of the issuer of tokens cannot be fetched: {why}"));
        if let Some(why) = problem.as_ref().filter(|_| problem != self.problem(issuer)) {
            warn!("{why}");
        }
        self.look(issuer, |known| {
            known.keys = fetched.ok().map(Arc::new).or(known.keys.take());
            known.fetched = Some((Instant::now(), problem));
        });
    }

    async fn fetch(&self, issuer: &TokenIssuer) -> Result<TokenKeys, String> {
        let get = async |url: &str| {
            self.tls
                .get(url)
                .await
                .map_err(|error| format!("{}: {error}", url.escape_debug()))
        };
        let address = issuer.discovery_url();
        let document: Value = serde_json::from_slice(&get(&address).await?).unwrap_or_default();
        let named = document["jwks_uri"]
            .as_str()
            .filter(|_| document["issuer"] == issuer.url);
        let url = named
            .ok_or_else(|| format!("{address} lacks `jwks_uri`, or names another `issuer`"))?;
        let set = get(url).await?;
        let keys = TokenKeys::parse(&set)
            .ok_or_else(|| format!("{} has no usable key", url.escape_debug()))?;
        if let Some(file) = &self.file {
            let stored = json!({ "issuer": issuer.url, "set": String::from_utf8_lossy(&set) });
            let temporary = file.with_extension("new");
            let written = async {
                tokio::fs::write(&temporary, stored.to_string()).await?;
                tokio::fs::File::open(&temporary).await?.sync_all().await?;
                tokio::fs::rename(&temporary, file).await
            };
            if let Err(error) = written.await {
                warn!(%error, file = %file.display(), "cannot keep the keys of the issuer of tokens for the next start");
            }
        }
        Ok(keys)
    }

    async fn read_file(&self, issuer: &TokenIssuer) -> Option<TokenKeys> {
        let stored: Value =
            serde_json::from_slice(&tokio::fs::read(self.file.as_ref()?).await.ok()?).ok()?;
        let set = stored["set"]
            .as_str()
            .filter(|_| stored["issuer"] == issuer.url)?;
        TokenKeys::parse(set.as_bytes())
    }
}
