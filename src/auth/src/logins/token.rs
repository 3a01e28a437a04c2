//! Authentication with JSON Web Tokens from an OpenID issuer (SEC-17).

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use quorate_types::{RequestError, Timestamp};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::logins::token_keys::SigningKey;
use crate::principal::{Principal, invalid};
use crate::secret::Secret;

/// How far the issuer's clock may be ahead, in seconds.
const CLOCK_AHEAD: f64 = 60.0;
/// How far the issuer's clock may be behind, in seconds: the default of Kafka's `sasl.oauthbearer.clock.skew.seconds`.
const CLOCK_BEHIND: f64 = 30.0;
/// The maximum number of keys that are used from an issuer's key set.
const MAX_KEYS: usize = 64;
const MAX_AUDIENCES: usize = 64;
/// The maximum length of each setting of an issuer, in bytes.
const MAX_TEXT: usize = 1_024;
const HTTPS: &str = "https://";

/// The service whose tokens the cluster accepts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TokenIssuer {
    /// The value of the claim `iss`. Without `keys_url`, it must be an https address that serves OpenID discovery.
    pub url: String,
    /// The claim `aud` must contain one of these. If a token has no `aud`, its claim `client_id` is checked instead. If
    /// the list is empty, only tokens without `aud` are accepted, as in Kafka.
    pub audiences: Vec<String>,
    /// The claim with the caller's name.
    pub claim: String,
    /// The https address of the key set, like Kafka's `sasl.oauthbearer.jwks.endpoint.url`.
    pub keys_url: Option<String>,
}

impl TokenIssuer {
    pub(crate) fn check(&self) -> Result<(), RequestError> {
        let keys_url = self.keys_url.as_ref().unwrap_or(&self.url);
        if !keys_url.starts_with(HTTPS) {
            return Err(invalid(
                "the URLs of an issuer and its keys must begin with https://, because an attacker on the \
                 network could otherwise replace the keys",
            ));
        }

        let settings = [&self.url, &self.claim].into_iter();
        let mut texts = settings.chain(&self.audiences).chain(&self.keys_url);
        let is_valid = |text: &String| {
            (1..=MAX_TEXT).contains(&text.len()) && !text.contains(char::is_control)
        };
        if !texts.all(is_valid) || self.audiences.len() > MAX_AUDIENCES {
            return Err(invalid(format!(
                "an issuer can have at most {MAX_AUDIENCES} audiences, and each of its settings must have 1 to \
                 {MAX_TEXT} bytes"
            )));
        }
        Ok(())
    }

    /// The URL of the issuer's OpenID discovery document, which points to its keys.
    pub fn discovery_url(&self) -> String {
        format!(
            "{}/.well-known/openid-configuration",
            self.url.trim_end_matches('/')
        )
    }

    fn check_audience(&self, claims: &Value) -> Result<(), TokenError> {
        let audiences = match &claims["aud"] {
            Value::Null => &[],
            Value::Array(list) => list.as_slice(),
            single => std::slice::from_ref(single),
        };
        let is_ours = |value: &Value| self.audiences.iter().any(|audience| value == audience);

        match audiences {
            [] if self.audiences.is_empty() || is_ours(&claims["client_id"]) => Ok(()),
            [] => Err(TokenError::Invalid(
                "the token has no audience, and its client_id is not among the cluster's audiences",
            )),
            _ if audiences.iter().any(is_ours) => Ok(()),
            _ => Err(TokenError::Invalid("the token is for another audience")),
        }
    }
}

/// Why a token is rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// No known key verifies the signature. A newer key set from the issuer might.
    #[error("the token is not signed with a key of the issuer")]
    UnknownKey,
    /// The token is invalid for the given reason.
    #[error("{0}")]
    Invalid(&'static str),
}

/// The public keys of an issuer.
#[derive(Debug, Default)]
pub struct TokenKeys {
    keys: Vec<SigningKey>,
    discovered_issuer: Option<String>,
}

impl TokenKeys {
    /// Parses a JWK set, and skips keys that are for encryption, are symmetric, or are of an unknown kind. Returns `None` if
    /// no key is left.
    ///
    /// `discovered_issuer` is the issuer's name in its own discovery document, which tokens may use as `iss`. It differs
    /// from the configured URL if the nodes reach the issuer by an internal name.
    pub fn parse(json: &[u8], discovered_issuer: Option<&str>) -> Option<Self> {
        let set = quorate_types::parse_json(json).ok()?;
        let usable = set["keys"].as_array()?.iter().filter_map(SigningKey::parse);
        let keys: Vec<_> = usable.take(MAX_KEYS).collect();

        (!keys.is_empty()).then(|| Self {
            keys,
            discovered_issuer: discovered_issuer.map(str::to_owned),
        })
    }

    /// Verifies a token, and returns its principal and expiration time. The key determines the algorithm, and no URL in
    /// the token is used.
    ///
    /// The expiration time may be up to 30 s before `now`. Such a login succeeds, but has already ended (SEC-17).
    ///
    /// # Errors
    /// [`TokenError`].
    pub fn verify(
        &self,
        issuer: &TokenIssuer,
        token: &Secret,
        now: Timestamp,
    ) -> Result<(Principal, Timestamp), TokenError> {
        let claims = self.signed_claims(token.expose())?;

        let claimed_issuer = claims["iss"].as_str().map(normalize_issuer);
        let mut issuers = self.discovered_issuer.iter().chain([&issuer.url]);
        if !issuers.any(|url| Some(normalize_issuer(url)) == claimed_issuer) {
            return Err(TokenError::Invalid("the token is from another issuer"));
        }
        issuer.check_audience(&claims)?;

        let now = now.millis() as f64 / 1_000.0;
        let Some(expires_at) = claims["exp"].as_f64() else {
            return Err(TokenError::Invalid("the token has no exp claim"));
        };
        if expires_at + CLOCK_BEHIND <= now {
            return Err(TokenError::Invalid("the token has expired"));
        }
        if claims["nbf"]
            .as_f64()
            .is_some_and(|start| start > now + CLOCK_AHEAD)
        {
            return Err(TokenError::Invalid("the token is not valid yet"));
        }

        let name = claims[&issuer.claim].as_str().unwrap_or_default();
        let principal = Principal::new(name).map_err(|_| {
            TokenError::Invalid("the token's user name claim is missing or invalid")
        })?;
        Ok((
            principal,
            Timestamp::from_millis((expires_at * 1_000.0) as i64),
        ))
    }

    /// Returns the claims of a token in the compact form of RFC 7515, if one of the keys has signed it.
    fn signed_claims(&self, token: &[u8]) -> Result<Value, TokenError> {
        const MALFORMED: TokenError =
            TokenError::Invalid("the token is not a signed JSON Web Token");
        let decode = |part: &str| {
            URL_SAFE_NO_PAD
                .decode(part.trim_end_matches('='))
                .map_err(|_| MALFORMED)
        };
        let json = |part: &str| quorate_types::parse_json(&decode(part)?).map_err(|_| MALFORMED);

        let token = str::from_utf8(token).map_err(|_| MALFORMED)?;
        let (message, signature) = token.rsplit_once('.').ok_or(MALFORMED)?;
        let (header, claims) = message.split_once('.').ok_or(MALFORMED)?;
        let header = json(header)?;
        let signature = decode(signature)?;

        // No key of the issuer can verify an unsigned or HMAC token. Do not return `UnknownKey` for such a token,
        // because that error makes the node fetch the keys again.
        let algorithm = header["alg"].as_str().unwrap_or("none");
        if algorithm == "none" || algorithm.starts_with("HS") || signature.is_empty() {
            return Err(TokenError::Invalid(
                "the token is not signed with a public-key algorithm",
            ));
        }
        if !header["crit"].is_null() {
            return Err(TokenError::Invalid(
                "the token needs an unsupported extension",
            ));
        }

        let mut keys = self.keys.iter();
        if !keys.any(|key| key.verifies(&header, message.as_bytes(), &signature)) {
            return Err(TokenError::UnknownKey);
        }
        json(claims)
    }
}

/// Normalizes an issuer for comparison. Auth0 and Entra ID end `iss` with a slash that operators tend to omit, and
/// Google may omit the scheme.
fn normalize_issuer(issuer: &str) -> &str {
    issuer
        .strip_prefix(HTTPS)
        .unwrap_or(issuer)
        .trim_end_matches('/')
}
