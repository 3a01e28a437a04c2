//! Tokens and key sets in the forms that real issuers write.

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::rsa::KeySize;
use aws_lc_rs::signature::{self, EcdsaKeyPair, Ed25519KeyPair, KeyPair, RsaEncoding, RsaKeyPair};
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use jsonwebtoken::jwk::Jwk;
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use quorate_types::Timestamp;
use serde_json::{Value, json};

use crate::*;

const NOW: Timestamp = Timestamp::from_millis(1_000_000);
const URL: &str = "https://login.test";

fn issuer(audiences: &[&str]) -> TokenIssuer {
    TokenIssuer {
        url: URL.to_owned(),
        audiences: audiences.iter().map(|it| (*it).to_owned()).collect(),
        claim: "sub".to_owned(),
        keys_url: None,
    }
}

/// Good claims, with some replaced. A null removes the claim.
fn claims(changes: &Value) -> Value {
    let mut claims = json!({"iss": URL, "aud": "quorate", "sub": "alice", "exp": 1_001});
    let fields = claims.as_object_mut().unwrap();
    fields.extend(changes.as_object().unwrap().clone());
    fields.retain(|_, value| !value.is_null());
    claims
}

fn key_set(keys: &[Value]) -> TokenKeys {
    TokenKeys::parse(json!({ "keys": keys }).to_string().as_bytes(), None).unwrap()
}

/// A key that signs with another implementation of JSON Web Tokens.
struct TestKey(EncodingKey);

impl TestKey {
    fn new() -> Self {
        let pair = EcdsaKeyPair::generate(&signature::ECDSA_P256_SHA256_FIXED_SIGNING).unwrap();
        Self(EncodingKey::from_ec_der(
            pair.to_pkcs8v1().unwrap().as_ref(),
        ))
    }

    fn jwk(&self) -> Jwk {
        Jwk::from_encoding_key(&self.0, Algorithm::ES256).unwrap()
    }

    fn token(&self, changes: &Value) -> Secret {
        let header = Header::new(Algorithm::ES256);
        Secret::new(jsonwebtoken::encode(&header, &claims(changes), &self.0).unwrap())
    }
}

fn token_signed_by(header: &Value, sign: impl Fn(&[u8]) -> Vec<u8>) -> Secret {
    let parts = [header, &claims(&json!({}))].map(|it| URL_SAFE_NO_PAD.encode(it.to_string()));
    let message = parts.join(".");
    Secret::new(format!(
        "{message}.{}",
        URL_SAFE_NO_PAD.encode(sign(message.as_bytes()))
    ))
}

#[test]
fn only_current_tokens_of_the_issuer_for_this_cluster_are_accepted() {
    let key = TestKey::new();
    let keys = key_set(&[json!(key.jwk())]);
    let verify =
        |changes: &Value| keys.verify(&issuer(&["other", "quorate"]), &key.token(changes), NOW);

    for (changes, end) in [
        (json!({"aud": ["x", "quorate"]}), 1_001),
        (json!({"aud": null, "client_id": "quorate"}), 1_001),
        (json!({"iss": "https://login.test/"}), 1_001),
        (json!({"iss": "login.test"}), 1_001),
        (json!({"nbf": 1_060, "iat": 1_060}), 1_001),
        (
            json!({"groups": vec!["a-group-with-a-long-name"; 1_000]}),
            1_001,
        ),
        (json!({"exp": 971}), 971),
    ] {
        let expected = (
            Principal::new("alice").unwrap(),
            Timestamp::from_millis(end * 1_000),
        );
        assert_eq!(verify(&changes), Ok(expected), "{changes}");
    }

    for (changes, words) in [
        (json!({"exp": 970}), "expired"),
        (json!({"exp": null}), "has no exp claim"),
        (json!({"nbf": 1_061}), "not valid yet"),
        (
            json!({"aud": "billing", "client_id": "quorate"}),
            "another audience",
        ),
        (json!({"aud": null, "client_id": "billing"}), "no audience"),
        (
            json!({"iss": "https://login.test/tenant"}),
            "another issuer",
        ),
        (json!({"iss": null}), "another issuer"),
        (json!({"sub": "ANONYMOUS"}), "user name claim"),
    ] {
        let why = verify(&changes).unwrap_err().to_string();
        assert!(why.contains(words), "{changes}: {why}");
    }
}

#[test]
fn a_cluster_without_an_audience_accepts_only_tokens_without_one() {
    let key = TestKey::new();
    let keys = key_set(&[json!(key.jwk())]);
    let is_accepted = |changes| keys.verify(&issuer(&[]), &key.token(&changes), NOW).is_ok();

    assert!(is_accepted(json!({"aud": null})));
    assert!(is_accepted(json!({"aud": []})));
    assert!(!is_accepted(json!({"aud": "billing"})));
}

#[test]
fn a_token_may_name_the_issuer_as_its_discovery_document_does() {
    let key = TestKey::new();
    let set = json!({"keys": [key.jwk()]}).to_string();
    let keys = TokenKeys::parse(set.as_bytes(), Some("https://outside.test")).unwrap();
    let is_accepted = |iss| {
        let token = key.token(&json!({ "iss": iss }));
        keys.verify(&issuer(&["quorate"]), &token, NOW).is_ok()
    };

    assert!(is_accepted("https://outside.test"));
    assert!(!is_accepted("https://evil.test"));
}

#[test]
fn keys_must_come_over_https() {
    let check = |url: &str, keys_url: Option<&str>| {
        let issuer = TokenIssuer {
            url: url.to_owned(),
            keys_url: keys_url.map(str::to_owned),
            ..issuer(&[])
        };
        issuer.check().is_ok()
    };

    assert!(check(
        "kubernetes/serviceaccount",
        Some("https://keys.test")
    ));
    assert!(!check("kubernetes/serviceaccount", None));
    assert!(!check(URL, Some("ftp://keys.test")));
}

#[test]
fn a_token_cannot_choose_its_own_key() {
    let own = TestKey::new();
    let foreign = TestKey::new();
    let shared = EncodingKey::from_secret(&[7; 32]).unwrap();
    let symmetric = Jwk::from_encoding_key(&shared, Algorithm::HS256).unwrap();
    let keys = key_set(&[json!({"kty": "new"}), json!(symmetric), json!(own.jwk())]);
    let verify = |header: &Header, key| {
        let token = jsonwebtoken::encode(header, &claims(&json!({})), key).unwrap();
        keys.verify(&issuer(&["quorate"]), &Secret::new(token), NOW)
    };

    let mut header = Header::new(Algorithm::ES256);
    header.jku = Some("https://evil.test/keys".to_owned());
    header.jwk = Some(foreign.jwk());
    assert!(verify(&header, &own.0).is_ok());
    assert_eq!(verify(&header, &foreign.0), Err(TokenError::UnknownKey));

    let unsigned = Err(TokenError::Invalid(
        "the token is not signed with a public-key algorithm",
    ));
    assert_eq!(verify(&Header::new(Algorithm::HS256), &shared), unsigned);
    let token = token_signed_by(&json!({"alg": "none"}), |_| Vec::new());
    assert_eq!(keys.verify(&issuer(&["quorate"]), &token, NOW), unsigned);
}

#[test]
fn rsa_keys_are_accepted_with_and_without_their_optional_fields() {
    let pair = RsaKeyPair::generate(KeySize::Rsa2048).unwrap();
    let modulus = pair
        .public_key()
        .modulus()
        .big_endian_without_leading_zero()
        .to_vec();
    let is_accepted = |fields: Value, algorithm: &str, encoding: &'static dyn RsaEncoding| {
        let mut jwk = json!({"kty": "RSA", "e": "AQAB", "n": URL_SAFE_NO_PAD.encode(&modulus)});
        jwk.as_object_mut()
            .unwrap()
            .extend(fields.as_object().unwrap().clone());
        let token = token_signed_by(
            &json!({"alg": algorithm, "kid": "a", "ver": 2}),
            |message| {
                let mut signature = vec![0; pair.public_modulus_len()];
                pair.sign(encoding, &SystemRandom::new(), message, &mut signature)
                    .unwrap();
                signature
            },
        );
        let keys = key_set(&[json!(TestKey::new().jwk()), jwk]);
        keys.verify(&issuer(&["quorate"]), &token, NOW).is_ok()
    };

    let signed_modulus = STANDARD.encode([&[0], &modulus[..]].concat());
    for (fields, expected) in [
        (json!({}), true),
        (
            json!({"kid": "a", "use": "sig", "alg": "RS256", "x5c": "?"}),
            true,
        ),
        (json!({ "n": signed_modulus }), true),
        (json!({"kid": "b"}), false),
        (json!({"use": "enc"}), false),
        (json!({"alg": "RSA-OAEP"}), false),
    ] {
        let outcome = is_accepted(fields.clone(), "RS256", &signature::RSA_PKCS1_SHA256);
        assert_eq!(outcome, expected, "{fields}");
    }
    assert!(is_accepted(json!({}), "PS512", &signature::RSA_PSS_SHA512));
    assert!(!is_accepted(
        json!({}),
        "RS512",
        &signature::RSA_PKCS1_SHA256
    ));
}

#[test]
fn keys_on_every_curve_are_accepted() {
    let encode = |bytes: &[u8]| URL_SAFE_NO_PAD.encode(bytes);
    let verify = |jwk, token| key_set(&[jwk]).verify(&issuer(&["quorate"]), &token, NOW);

    for (curve, algorithm, signing) in [
        (
            "P-384",
            "ES384",
            &signature::ECDSA_P384_SHA384_FIXED_SIGNING,
        ),
        (
            "P-521",
            "ES512",
            &signature::ECDSA_P521_SHA512_FIXED_SIGNING,
        ),
    ] {
        let pair = EcdsaKeyPair::generate(signing).unwrap();
        let point = &pair.public_key().as_ref()[1..];
        let (x, y) = point.split_at(point.len() / 2);
        let token = token_signed_by(&json!({ "alg": algorithm }), |message| {
            pair.sign(&SystemRandom::new(), message)
                .unwrap()
                .as_ref()
                .to_vec()
        });
        verify(
            json!({"kty": "EC", "crv": curve, "x": encode(x), "y": encode(y)}),
            token,
        )
        .unwrap();
    }

    let pair = Ed25519KeyPair::generate().unwrap();
    let token = token_signed_by(&json!({"alg": "EdDSA"}), |message| {
        pair.sign(message).as_ref().to_vec()
    });
    let point = encode(pair.public_key().as_ref());
    verify(json!({"kty": "OKP", "crv": "Ed25519", "x": point}), token).unwrap();
}
