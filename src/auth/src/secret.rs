//! Bytes that must not appear in any output (SEC-29).

use std::fmt;
use std::sync::Arc;

use aws_lc_rs::{constant_time, hmac};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;

/// The text that is shown in place of a secret.
const HIDDEN: &str = "(set)";

/// A password or a key. `Debug` does not show it, and comparisons take constant time.
#[derive(Clone, Eq)]
pub struct Secret(Arc<[u8]>);

/// The JSON form of a secret. [`Secret::hide_all`] recognizes it by its field name.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredSecret {
    secret: String,
}

impl Secret {
    /// Keeps a copy of the bytes.
    pub fn new(bytes: impl AsRef<[u8]>) -> Self {
        Self(bytes.as_ref().into())
    }

    /// The secret bytes. Use this only to store or send them.
    pub fn expose(&self) -> &[u8] {
        &self.0
    }

    /// Computes the HMAC-SHA-256 of a message. `purpose` is included, so a MAC is never valid for a different purpose.
    pub fn sign(&self, purpose: &str, message: &[u8]) -> Self {
        let mut mac = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, &self.0));
        for part in [purpose.as_bytes(), b"\0", message] {
            mac.update(part);
        }
        Self::new(mac.sign())
    }

    /// The first eight bytes as a number, for choices that must not be predictable. Missing bytes count as zero.
    pub(crate) fn to_number(&self) -> u64 {
        let bytes = self.0.iter().take(8);
        bytes.fold(0, |number, byte| number << 8 | u64::from(*byte))
    }

    /// Replaces the secrets in a serialized value, so that it can be printed.
    pub fn hide_all(value: &mut Value) {
        match value {
            Value::Object(fields) if fields.get("secret").is_some_and(Value::is_string) => {
                *value = HIDDEN.into();
            }
            Value::Object(fields) => fields.values_mut().for_each(Self::hide_all),
            Value::Array(items) => items.iter_mut().for_each(Self::hide_all),
            _ => {}
        }
    }
}

impl PartialEq for Secret {
    fn eq(&self, other: &Self) -> bool {
        constant_time::verify_slices_are_equal(&self.0, &other.0).is_ok()
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(HIDDEN)
    }
}

impl Serialize for Secret {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let secret = STANDARD.encode(&self.0);
        StoredSecret { secret }.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Secret {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let decoded = STANDARD.decode(StoredSecret::deserialize(deserializer)?.secret);
        decoded.map(Self::new).map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_is_stored_but_never_shown() {
        let secrets = vec![("a", Secret::new("hunter2"))];
        assert_eq!(format!("{secrets:?}"), r#"[("a", (set))]"#);
        let mut stored = serde_json::to_value(&secrets).unwrap();
        let read: Vec<(String, Secret)> = serde_json::from_value(stored.clone()).unwrap();
        assert_eq!(read[0].1, secrets[0].1);
        Secret::hide_all(&mut stored);
        assert_eq!(stored.to_string(), r#"[["a","(set)"]]"#);
    }

    /// `.cargo/config.toml` selects the source of entropy, and gives the reason.
    #[test]
    fn the_crypto_library_is_built_without_cpu_jitter_entropy() {
        assert!(aws_lc_rs::try_fips_cpu_jitter_entropy().is_err());
    }
}
