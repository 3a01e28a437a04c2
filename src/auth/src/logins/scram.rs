//! The SCRAM keys that the cluster stores instead of passwords (RFC 5802, RFC 7677; SEC-14).

use std::fmt;
use std::num::NonZeroU32;
use std::ops::RangeInclusive;

use aws_lc_rs::{digest, hmac, pbkdf2};
use quorate_types::{ErrorCode, RequestError};
use serde::{Deserialize, Serialize};

use crate::secret::Secret;

/// The iteration counts that Kafka accepts.
const ITERATIONS: RangeInclusive<u32> = 4_096..=16_384;
/// The allowed length of a salt, in bytes.
const SALT: RangeInclusive<usize> = 1..=256;

/// A hash function for SCRAM.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ScramMechanism {
    /// SCRAM-SHA-256.
    Sha256 = 1,
    /// SCRAM-SHA-512.
    Sha512 = 2,
}

impl ScramMechanism {
    /// Both mechanisms.
    pub const ALL: [Self; 2] = [Self::Sha256, Self::Sha512];

    /// Finds a mechanism by its code in Kafka's protocol. The gRPC API uses the same codes.
    ///
    /// # Errors
    /// `UNSUPPORTED_SASL_MECHANISM`.
    pub fn from_code(code: impl Into<i32>) -> Result<Self, RequestError> {
        let code = code.into();
        let mut mechanisms = Self::ALL.into_iter();
        let mechanism = mechanisms.find(|mechanism| *mechanism as i32 == code);
        mechanism.ok_or_else(|| {
            let why = "the mechanism must be SCRAM-SHA-256 or SCRAM-SHA-512";
            RequestError::new(ErrorCode::UnsupportedSaslMechanism, why)
        })
    }

    /// The SASL name of the mechanism.
    pub fn name(self) -> &'static str {
        match self {
            Self::Sha256 => "SCRAM-SHA-256",
            Self::Sha512 => "SCRAM-SHA-512",
        }
    }

    fn algorithm(self) -> hmac::Algorithm {
        match self {
            Self::Sha256 => hmac::HMAC_SHA256,
            Self::Sha512 => hmac::HMAC_SHA512,
        }
    }

    fn length(self) -> usize {
        self.algorithm().digest_algorithm().output_len()
    }

    pub(crate) fn mac(self, key: &Secret, message: &[u8]) -> Secret {
        Secret::new(hmac::sign(
            &hmac::Key::new(self.algorithm(), key.expose()),
            message,
        ))
    }

    pub(crate) fn hash(self, bytes: &[u8]) -> Secret {
        Secret::new(digest::digest(self.algorithm().digest_algorithm(), bytes))
    }

    /// Computes the RFC's SaltedPassword, which takes several milliseconds.
    pub(crate) fn salted(self, password: &[u8], salt: &[u8], iterations: u32) -> Secret {
        let algorithm = match self {
            Self::Sha256 => pbkdf2::PBKDF2_HMAC_SHA256,
            Self::Sha512 => pbkdf2::PBKDF2_HMAC_SHA512,
        };
        let rounds = NonZeroU32::new(iterations).unwrap_or(NonZeroU32::MIN);

        let mut salted = vec![0; self.length()];
        pbkdf2::derive(algorithm, rounds, salt, password, &mut salted);
        Secret::new(salted)
    }
}

impl fmt::Display for ScramMechanism {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The keys with which a node verifies a password. The password cannot be recovered from them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ScramKeys {
    /// The hash function.
    pub mechanism: ScramMechanism,
    /// The iteration count, from 4,096 to 16,384.
    pub iterations: u32,
    /// 1 to 256 random bytes.
    pub salt: Secret,
    /// The RFC's StoredKey, which verifies the client's proof.
    pub stored_key: Secret,
    /// The RFC's ServerKey, with which the node authenticates itself to the client.
    pub server_key: Secret,
}

impl ScramKeys {
    /// The iteration count that [`Self::derive`] uses.
    const ITERATIONS: u32 = 8_192;

    /// Derives the keys from a password, which takes several milliseconds.
    pub fn derive(mechanism: ScramMechanism, password: &Secret, salt: [u8; 32]) -> Self {
        let salted = mechanism.salted(password.expose(), &salt, Self::ITERATIONS);
        Self::from_salted(mechanism, &salted, Secret::new(salt), Self::ITERATIONS)
    }

    /// Derives the keys from a SaltedPassword, which is what Kafka's tools send (KIP-554).
    pub fn from_salted(
        mechanism: ScramMechanism,
        salted: &Secret,
        salt: Secret,
        iterations: u32,
    ) -> Self {
        Self {
            mechanism,
            iterations,
            salt,
            stored_key: mechanism.hash(mechanism.mac(salted, b"Client Key").expose()),
            server_key: mechanism.mac(salted, b"Server Key"),
        }
    }

    /// Creates keys that match no password, for a user that does not exist (SEC-20). They have the iteration count of
    /// `model`, and a salt of the same length and alphabet that is derived from `seed`. Without a model, they look like
    /// the result of [`Self::derive`].
    pub(crate) fn fake(mechanism: ScramMechanism, seed: &Secret, model: Option<&Self>) -> Self {
        // Kafka's tools use a random number in base 36 as the salt.
        const DIGITS: &[u8; 36] = b"0123456789abcdefghijklmnopqrstuvwxyz";

        let iterations = model.map_or(Self::ITERATIONS, |model| model.iterations);
        let length = model.map_or(32, |model| model.salt.expose().len());
        let is_text =
            model.is_some_and(|model| model.salt.expose().iter().all(|byte| DIGITS.contains(byte)));

        // The iteration count, length and alphabet are inputs too. A real salt changes completely whenever one of them
        // changes, so a fake salt must do the same.
        let mut salt = Vec::new();
        while salt.len() < length {
            let input = format!("{iterations} {length} {is_text} {}", salt.len());
            salt.extend_from_slice(seed.sign("salt", input.as_bytes()).expose());
        }
        salt.truncate(length);
        if is_text {
            for byte in &mut salt {
                *byte = DIGITS[usize::from(*byte) % DIGITS.len()];
            }
        }

        Self {
            mechanism,
            iterations,
            salt: Secret::new(salt),
            stored_key: Secret::new(vec![0; mechanism.length()]),
            server_key: Secret::new(vec![0; mechanism.length()]),
        }
    }

    /// Whether these keys belong to `password`. This takes several milliseconds.
    pub fn accepts(&self, password: &Secret) -> bool {
        let mechanism = self.mechanism;
        let salt = &self.salt;
        let salted = mechanism.salted(password.expose(), salt.expose(), self.iterations);
        *self == Self::from_salted(mechanism, &salted, salt.clone(), self.iterations)
    }

    pub(crate) fn check(&self) -> Result<(), RequestError> {
        let lengths = [&self.stored_key, &self.server_key].map(|key| key.expose().len());

        let why = if !ITERATIONS.contains(&self.iterations) {
            format!(
                "iterations must be from {} to {}",
                ITERATIONS.start(),
                ITERATIONS.end()
            )
        } else if !SALT.contains(&self.salt.expose().len()) {
            format!("a salt must have {} to {} bytes", SALT.start(), SALT.end())
        } else if lengths != [self.mechanism.length(); 2] {
            format!(
                "{} keys must have {} bytes",
                self.mechanism,
                self.mechanism.length()
            )
        } else {
            return Ok(());
        };
        Err(RequestError::new(ErrorCode::UnacceptableCredential, why))
    }
}

/// Generates a 140-bit password from random bytes. It needs no quoting in any file or shell.
pub fn draw_password(random: [u8; 28]) -> String {
    const LETTERS: &[u8; 32] = b"abcdefghijkmnpqrstuvwxyz23456789";
    let letter = |byte: u8| char::from(LETTERS[usize::from(byte) % LETTERS.len()]);
    random.into_iter().map(letter).collect()
}
