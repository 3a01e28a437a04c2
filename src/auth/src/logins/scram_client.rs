//! The client side of a SCRAM exchange (RFC 5802), with which a link logs in at its source (LK-3). The server is untrusted.

use std::ops::RangeInclusive;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use crate::logins::scram::{ScramKeys, ScramMechanism};
use crate::secret::Secret;

/// The accepted iteration counts. Fewer would make it cheap to guess the password from a proof, and more would let a server
/// occupy a core. Kafka allows at most 16,384.
const ITERATIONS: RangeInclusive<u32> = 4_096..=65_536;
/// The GS2 header of a client without channel binding.
const HEADER: &str = "n,,";

/// Why a client has ended a SCRAM exchange.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ScramError {
    /// A message of the server cannot be parsed, or belongs to another exchange.
    #[error("the server's SCRAM message is malformed")]
    Malformed,
    /// The iteration count is out of range.
    #[error("the server asks for {0} SCRAM iterations, but only {min} to {max} are accepted", min = ITERATIONS.start(), max = ITERATIONS.end())]
    Iterations(u32),
    /// The server's signature is wrong or missing.
    #[error("the server has not proved that it knows the password")]
    WrongSignature,
}

/// An exchange that waits for the server's challenge.
#[derive(Debug)]
pub struct ScramClient {
    mechanism: ScramMechanism,
    password: Secret,
    nonce: String,
    /// The first message without its header.
    bare: String,
}

/// The signature that the server must send to prove that it knows the password.
#[derive(Debug)]
pub struct ScramSignature(Secret);

impl ScramClient {
    /// Begins an exchange, and returns `client-first-message`. `nonce` must be random, printable, and without commas.
    pub fn start(
        mechanism: ScramMechanism,
        user: &str,
        password: Secret,
        nonce: &str,
    ) -> (Self, String) {
        let user = user.replace('=', "=3D").replace(',', "=2C");
        let bare = format!("n={user},r={nonce}");
        let message = format!("{HEADER}{bare}");

        let client = Self {
            mechanism,
            password,
            nonce: nonce.to_owned(),
            bare,
        };
        (client, message)
    }

    /// Answers `server-first-message` with `client-final-message`. This can take tens of milliseconds.
    ///
    /// # Errors
    /// If the challenge is malformed, or its iteration count is not from 4,096 to 65,536.
    pub fn prove(self, challenge: &[u8]) -> Result<(ScramSignature, String), ScramError> {
        let challenge = str::from_utf8(challenge).map_err(|_| ScramError::Malformed)?;
        let (nonce, salt, iterations) = parse_challenge(challenge).ok_or(ScramError::Malformed)?;
        if !nonce.starts_with(&self.nonce) {
            return Err(ScramError::Malformed);
        }
        if !ITERATIONS.contains(&iterations) {
            return Err(ScramError::Iterations(iterations));
        }

        let mechanism = self.mechanism;
        let salted = mechanism.salted(self.password.expose(), &salt, iterations);
        let keys = ScramKeys::from_salted(mechanism, &salted, Secret::new(salt), iterations);
        let without_proof = format!("c={},r={nonce}", STANDARD.encode(HEADER));
        let transcript = format!("{},{challenge},{without_proof}", self.bare);

        let client_key = mechanism.mac(&salted, b"Client Key");
        let client_signature = mechanism.mac(&keys.stored_key, transcript.as_bytes());
        let pairs = client_key.expose().iter().zip(client_signature.expose());
        let proof: Vec<u8> = pairs.map(|(a, b)| a ^ b).collect();

        let signature = ScramSignature(mechanism.mac(&keys.server_key, transcript.as_bytes()));
        let message = format!("{without_proof},p={}", STANDARD.encode(proof));
        Ok((signature, message))
    }
}

/// Returns the nonce, the salt and the iteration count.
fn parse_challenge(challenge: &str) -> Option<(&str, Vec<u8>, u32)> {
    let mut fields = challenge.split(',');
    let nonce = fields.next()?.strip_prefix("r=")?;
    let salt = STANDARD.decode(fields.next()?.strip_prefix("s=")?).ok()?;
    let iterations = fields.next()?.strip_prefix("i=")?.parse().ok()?;
    Some((nonce, salt, iterations))
}

impl ScramSignature {
    /// Checks `server-final-message`.
    ///
    /// # Errors
    /// [`ScramError::WrongSignature`].
    pub fn verify(&self, message: &[u8]) -> Result<(), ScramError> {
        let field = message.split(|byte| *byte == b',').next();
        let encoded = field.and_then(|field| field.strip_prefix(b"v="));
        match encoded.map(|encoded| STANDARD.decode(encoded)) {
            Some(Ok(signature)) if Secret::new(&signature) == self.0 => Ok(()),
            _ => Err(ScramError::WrongSignature),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ScramRequest;

    const NONCE: &str = "rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0";

    /// Answers a challenge as the client in RFC 7677, section 3, does.
    fn prove(nonce: &str, iterations: &str) -> Result<(ScramSignature, String), ScramError> {
        let password = Secret::new("pencil");
        let (client, _) =
            ScramClient::start(ScramMechanism::Sha256, "user", password, &NONCE[..20]);
        client.prove(format!("r={nonce},s=W22ZaJ0SNY7soEsUEjb6gQ==,i={iterations}").as_bytes())
    }

    #[test]
    fn the_client_follows_the_example_of_the_rfc() {
        let (signature, message) = prove(NONCE, "4096").unwrap();
        let proof = "dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=";
        assert_eq!(message, format!("c=biws,r={NONCE},p={proof}"));

        let last = b"v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=";
        assert_eq!(signature.verify(last), Ok(()));
        for length in 0..last.len() {
            assert_eq!(
                signature.verify(&last[..length]),
                Err(ScramError::WrongSignature)
            );
        }
    }

    #[test]
    fn a_server_can_neither_weaken_nor_prolong_the_exchange() {
        let error = |nonce, iterations| prove(nonce, iterations).err();
        assert_eq!(error(NONCE, "4095"), Some(ScramError::Iterations(4_095)));
        assert_eq!(error(NONCE, "65537"), Some(ScramError::Iterations(65_537)));
        assert_eq!(error(NONCE, "-1"), Some(ScramError::Malformed));
        assert_eq!(error("replayed", "4096"), Some(ScramError::Malformed));
    }

    #[test]
    fn the_server_reads_the_name_that_the_client_has_escaped() {
        let (_, message) =
            ScramClient::start(ScramMechanism::Sha512, "a=2C,b", Secret::new(""), "n");
        assert_eq!(
            ScramRequest::parse(message.as_bytes()).unwrap().user,
            "a=2C,b"
        );
    }
}
