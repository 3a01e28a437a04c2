//! Logins with JSON Web Tokens of an OpenID issuer (SEC-17).

use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::jwk::{Jwk, PublicKeyUse};
use jsonwebtoken::{AlgorithmFamily, DecodingKey, Validation};
use quorate_types::{RequestError, Timestamp};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::principal::{Principal, invalid};
use crate::secret::Secret;

/// How far the issuer's clock may be ahead, in seconds.
const CLOCK_SKEW: f64 = 60.0;
/// Keys of an issuer that are used.
const MAX_KEYS: usize = 64;
/// Bytes of each setting of an issuer.
const MAX_TEXT: usize = 1_024;

/// The service whose tokens the cluster accepts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TokenIssuer {
    /// Its https address, exactly as the claim `iss` has it.
    pub url: String,
    /// What the claim `aud` must contain.
    pub audience: String,
    /// The claim with the caller's name.
    pub claim: String,
}

impl TokenIssuer {
    pub(crate) fn check(&self) -> Result<(), RequestError> {
        let is_plain = |text: &&String| {
            (1..=MAX_TEXT).contains(&text.len()) && !text.contains(char::is_control)
        };
        if !self.url.starts_with("https://") {
            Err(invalid(
                "an issuer's address must begin with https://, or anybody on the way could replace its keys",
            ))
        } else if ![&self.url, &self.audience, &self.claim]
            .iter()
            .all(is_plain)
        {
            Err(invalid(format!(
                "issuer, audience and claim have 1 to {MAX_TEXT} bytes each"
            )))
        } else {
            Ok(())
        }
    }

    /// The address of the document that says where its keys are.
    pub fn discovery_url(&self) -> String {
        format!(
            "{}/.well-known/openid-configuration",
            self.url.trim_end_matches('/')
        )
    }
}

/// Why a token is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// Newer keys of the issuer may fit.
    #[error("the token is not signed with a key of the issuer")]
    UnknownKey,
    /// Anything else, in words.
    #[error("{0}")]
    Invalid(&'static str),
}

/// The public keys of an issuer.
#[derive(Debug, Default)]
pub struct TokenKeys(Vec<(Jwk, DecodingKey)>);

impl TokenKeys {
    /// Parses a JWK set. It leaves out keys that are for encryption, are symmetric, or are of an unknown kind. `None` if no
    /// key is left.
    pub fn parse(json: &[u8]) -> Option<Self> {
        let set: Value = serde_json::from_slice(json).ok()?;
        let usable = set.get("keys")?.as_array()?.iter().filter_map(|entry| {
            let jwk = Jwk::deserialize(entry).ok()?;
            let key = DecodingKey::from_jwk(&jwk).ok()?;
            let signs = jwk.common.public_key_use != Some(PublicKeyUse::Encryption);
            (signs && key.family() != AlgorithmFamily::Hmac).then_some((jwk, key))
        });
        let keys: Vec<_> = usable.take(MAX_KEYS).collect();
        (!keys.is_empty()).then_some(Self(keys))
    }

    /// Returns the name in a token, and its end. The key decides the algorithm, and no address in the token is used.
    ///
    /// # Errors
    /// [`TokenError`].
    pub fn verify(
        &self,
        issuer: &TokenIssuer,
        token: &Secret,
        now: Timestamp,
    ) -> Result<(Principal, Timestamp), TokenError> {
        let claims = self.signed_claims(issuer, token.expose())?;
        let seconds = |name| claims.get(name).and_then(Value::as_f64);
        let present = now.millis() as f64 / 1_000.0;
        let ends = seconds("exp").filter(|end| *end > present);
        let end = ends.ok_or(TokenError::Invalid("the token has expired"))?;
        if seconds("nbf").is_some_and(|begins| begins > present + CLOCK_SKEW) {
            return Err(TokenError::Invalid("the token is not valid yet"));
        }
        let name = claims.get(&issuer.claim).and_then(Value::as_str);
        let principal = name.and_then(|text| Principal::new(text).ok());
        let unnamed = TokenError::Invalid("the token lacks the claim with a valid name");
        Ok((
            principal.ok_or(unnamed)?,
            Timestamp::from_millis((end * 1_000.0) as i64),
        ))
    }

    fn signed_claims(&self, issuer: &TokenIssuer, token: &[u8]) -> Result<Value, TokenError> {
        let unsigned = |_| TokenError::Invalid("the token is not a signed JSON Web Token");
        let header = jsonwebtoken::decode_header(token).map_err(unsigned)?;
        let fitting = self.0.iter().filter(|(jwk, key)| {
            let named = jwk.common.key_algorithm;
            (header.kid.is_none() || header.kid == jwk.common.key_id)
                && key.family() == header.alg.family()
                && named.is_none_or(|only| only.to_string() == format!("{:?}", header.alg))
        });
        let mut validation = Validation::new(header.alg);
        // The caller has the cluster's time.
        validation.validate_exp = false;
        validation.set_issuer(&[&issuer.url]);
        validation.set_audience(&[&issuer.audience]);
        validation.set_required_spec_claims(&["exp", "iss", "aud"]);
        for (_, key) in fitting {
            let why =
                match jsonwebtoken::decode(token, key, &validation).map_err(|it| it.into_kind()) {
                    Ok(decoded) => return Ok(decoded.claims),
                    Err(ErrorKind::InvalidAudience) => "the token is for another audience",
                    Err(ErrorKind::InvalidIssuer) => "the token is from another issuer",
                    Err(ErrorKind::MissingRequiredClaim(_)) => "the token lacks exp, iss or aud",
                    Err(_) => continue,
                };
            return Err(TokenError::Invalid(why));
        }
        Err(TokenError::UnknownKey)
    }
}

#[cfg(test)]
mod tests {
    use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair};
    use base64::Engine;
    use base64::engine::general_purpose::URL_SAFE_NO_PAD;
    use jsonwebtoken::{Algorithm, EncodingKey, Header};
    use serde_json::json;

    use super::*;

    fn new_key() -> EncodingKey {
        let pair = EcdsaKeyPair::generate(&ECDSA_P256_SHA256_FIXED_SIGNING).unwrap();
        EncodingKey::from_ec_der(pair.to_pkcs8v1().unwrap().as_ref())
    }

    #[test]
    fn only_current_tokens_of_the_issuer_for_this_cluster_are_accepted() {
        let (own, foreign) = (new_key(), new_key());
        let shared = EncodingKey::from_secret(&[7; 32]).unwrap();
        let public = |key, algorithm| Jwk::from_encoding_key(key, algorithm).unwrap();
        let set = json!({"keys": [{"kty": "new"}, public(&shared, Algorithm::HS256), public(&own, Algorithm::ES256)]});
        let keys = TokenKeys::parse(set.to_string().as_bytes()).unwrap();
        let issuer = TokenIssuer {
            url: "https://login.test".to_owned(),
            audience: "quorate".to_owned(),
            claim: "sub".to_owned(),
        };
        let verify = |token: &str| {
            keys.verify(
                &issuer,
                &Secret::new(token),
                Timestamp::from_millis(1_000_000),
            )
        };
        let good =
            json!({"iss": issuer.url, "aud": ["x", "quorate"], "sub": "alice", "exp": 1_001});
        let sign = |header: &Header, claims: &Value, key| {
            jsonwebtoken::encode(header, claims, key).unwrap()
        };
        let mut header = Header::new(Algorithm::ES256);
        let (name, ends) = verify(&sign(&header, &good, &own)).unwrap();
        assert_eq!((name.as_str(), ends.millis()), ("alice", 1_001_000));
        for (claim, value, says) in [
            ("exp", json!(1_000), "expired"),
            ("nbf", json!(1_061), "not valid yet"),
            ("aud", json!("billing"), "another audience"),
            ("iss", json!("https://evil.test"), "another issuer"),
            ("sub", json!("ANONYMOUS"), "valid name"),
        ] {
            let mut claims = good.clone();
            claims[claim] = value;
            let why = verify(&sign(&header, &claims, &own))
                .unwrap_err()
                .to_string();
            assert!(why.contains(says), "{claim}: {why}");
        }
        header.jku = Some("https://evil.test/keys".to_owned());
        header.jwk = Some(public(&foreign, Algorithm::ES256));
        assert_eq!(
            verify(&sign(&header, &good, &foreign)),
            Err(TokenError::UnknownKey)
        );
        let symmetric = sign(&Header::new(Algorithm::HS256), &good, &shared);
        assert_eq!(verify(&symmetric), Err(TokenError::UnknownKey));
        let parts = [json!({"alg": "none"}), good].map(|it| URL_SAFE_NO_PAD.encode(it.to_string()));
        assert!(verify(&format!("{}.{}.", parts[0], parts[1])).is_err());
    }
}
