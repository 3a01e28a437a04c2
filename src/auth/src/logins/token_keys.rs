//! The public keys of a token issuer: JSON Web Keys (RFC 7517) and their signatures (RFC 7518, RFC 8037).

use aws_lc_rs::signature::{
    self, RsaParameters, RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm,
};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::Value;

/// One key of a key set.
#[derive(Debug)]
pub(crate) struct SigningKey {
    id: Option<String>,
    /// The only algorithm with which the key may be used, if it specifies one.
    algorithm: Option<String>,
    material: KeyMaterial,
}

#[derive(Debug)]
enum KeyMaterial {
    Rsa {
        modulus: Vec<u8>,
        exponent: Vec<u8>,
    },
    /// A curve has exactly one algorithm.
    Curve {
        algorithm: &'static str,
        verifier: &'static dyn VerificationAlgorithm,
        point: Vec<u8>,
    },
}

impl SigningKey {
    /// Returns `None` for a key that is malformed, symmetric, meant for encryption, or of an unknown type.
    pub(crate) fn parse(jwk: &Value) -> Option<Self> {
        if jwk["use"] == "enc" {
            return None;
        }

        let material = match (jwk["kty"].as_str()?, jwk["crv"].as_str()) {
            ("RSA", _) => KeyMaterial::Rsa {
                modulus: integer(&jwk["n"])?,
                exponent: integer(&jwk["e"])?,
            },
            ("EC", Some("P-256")) => ecdsa(jwk, "ES256", &signature::ECDSA_P256_SHA256_FIXED, 32)?,
            ("EC", Some("P-384")) => ecdsa(jwk, "ES384", &signature::ECDSA_P384_SHA384_FIXED, 48)?,
            ("EC", Some("P-521")) => ecdsa(jwk, "ES512", &signature::ECDSA_P521_SHA512_FIXED, 66)?,
            ("OKP", Some("Ed25519")) => KeyMaterial::Curve {
                algorithm: "EdDSA",
                verifier: &signature::ED25519,
                point: bytes(&jwk["x"])?,
            },
            _ => return None,
        };

        Some(Self {
            id: jwk["kid"].as_str().map(str::to_owned),
            algorithm: jwk["alg"].as_str().map(str::to_owned),
            material,
        })
    }

    /// Whether this key produced the signature. Key ids are compared only if both the token's header and the key have one.
    pub(crate) fn verifies(&self, header: &Value, message: &[u8], signature: &[u8]) -> bool {
        let token_algorithm = header["alg"].as_str().unwrap_or_default();
        let has_other_id = match (header["kid"].as_str(), self.id.as_deref()) {
            (Some(token_key_id), Some(own_id)) => token_key_id != own_id,
            _ => false,
        };
        if has_other_id
            || self
                .algorithm
                .as_ref()
                .is_some_and(|only| only != token_algorithm)
        {
            return false;
        }

        match &self.material {
            KeyMaterial::Rsa { modulus, exponent } => {
                let key = RsaPublicKeyComponents {
                    n: modulus,
                    e: exponent,
                };
                rsa_parameters(token_algorithm)
                    .is_some_and(|parameters| key.verify(parameters, message, signature).is_ok())
            }
            KeyMaterial::Curve {
                algorithm,
                verifier,
                point,
            } => {
                let key = UnparsedPublicKey::new(*verifier, point);
                token_algorithm == *algorithm && key.verify(message, signature).is_ok()
            }
        }
    }
}

fn rsa_parameters(algorithm: &str) -> Option<&'static RsaParameters> {
    Some(match algorithm {
        "RS256" => &signature::RSA_PKCS1_2048_8192_SHA256,
        "RS384" => &signature::RSA_PKCS1_2048_8192_SHA384,
        "RS512" => &signature::RSA_PKCS1_2048_8192_SHA512,
        "PS256" => &signature::RSA_PSS_2048_8192_SHA256,
        "PS384" => &signature::RSA_PSS_2048_8192_SHA384,
        "PS512" => &signature::RSA_PSS_2048_8192_SHA512,
        _ => return None,
    })
}

/// Parses an ECDSA key. `size` is the length of a coordinate in bytes.
fn ecdsa(
    jwk: &Value,
    algorithm: &'static str,
    verifier: &'static dyn VerificationAlgorithm,
    size: usize,
) -> Option<KeyMaterial> {
    const UNCOMPRESSED: u8 = 4;

    let mut point = vec![UNCOMPRESSED];
    for name in ["x", "y"] {
        let coordinate = integer(&jwk[name])?;
        let padding = size.checked_sub(coordinate.len())?;
        point.resize(point.len() + padding, 0);
        point.extend(coordinate);
    }

    Some(KeyMaterial::Curve {
        algorithm,
        verifier,
        point,
    })
}

/// Decodes base64url. Some issuers use padding or the standard alphabet, and Kafka accepts both.
fn bytes(value: &Value) -> Option<Vec<u8>> {
    let text = value.as_str()?.trim_end_matches('=');
    URL_SAFE_NO_PAD
        .decode(text.replace('+', "-").replace('/', "_"))
        .ok()
}

/// Decodes a big-endian number and strips leading zeros, which issuers written in Java often add.
fn integer(value: &Value) -> Option<Vec<u8>> {
    Some(
        bytes(value)?
            .into_iter()
            .skip_while(|byte| *byte == 0)
            .collect(),
    )
}
