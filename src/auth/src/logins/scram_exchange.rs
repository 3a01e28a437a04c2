//! The server side of a SCRAM exchange (RFC 5802; SEC-15). As in Kafka, there is no channel binding.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use crate::logins::scram::ScramKeys;

const MALFORMED: &str = "the SCRAM message is malformed";

/// The client's first message.
#[derive(Debug)]
pub struct ScramRequest {
    /// The name that the client claims.
    pub user: String,
    /// The GS2 header, which the client's last message must repeat.
    header: String,
    /// The message without that header.
    bare: String,
    nonce: String,
}

/// An exchange that waits for the client's proof.
#[derive(Debug)]
pub struct ScramChallenge {
    keys: ScramKeys,
    /// The expected final message of the client, without the proof.
    expected: String,
    /// The first messages of both sides, which the proof covers.
    transcript: String,
}

fn unescape(name: &str) -> String {
    name.replace("=2C", ",").replace("=3D", "=")
}

impl ScramRequest {
    /// Parses `client-first-message`.
    ///
    /// # Errors
    /// Returns the error message for the client.
    pub fn parse(message: &[u8]) -> Result<Self, &'static str> {
        let text = str::from_utf8(message).map_err(|_| MALFORMED)?;
        let parts: Vec<&str> = text.splitn(3, ',').collect();
        let [binding, authorization_id, bare] = parts[..] else {
            return Err(MALFORMED);
        };
        // The GS2 flags `n` and `y` both mean that channel binding is not used.
        if !matches!(binding, "n" | "y") {
            return Err(MALFORMED);
        }

        let mut fields = bare.split(',');
        let mut next_field = |name| {
            fields
                .next()?
                .strip_prefix(name)
                .filter(|value| !value.is_empty())
        };
        let user = next_field("n=").ok_or(MALFORMED)?;
        let nonce = next_field("r=").ok_or(MALFORMED)?;
        if !authorization_id.is_empty() && authorization_id.strip_prefix("a=") != Some(user) {
            return Err("the authorization id must be empty or the user's name");
        }

        Ok(Self {
            user: unescape(user),
            header: format!("{binding},{authorization_id},"),
            bare: bare.to_owned(),
            nonce: nonce.to_owned(),
        })
    }

    /// Returns `server-first-message`. `server_nonce` must be random, printable, and without commas.
    pub fn challenge(&self, keys: ScramKeys, server_nonce: &str) -> (ScramChallenge, String) {
        let nonce = &self.nonce;
        let salt = STANDARD.encode(keys.salt.expose());
        let message = format!("r={nonce}{server_nonce},s={salt},i={}", keys.iterations);

        let challenge = ScramChallenge {
            keys,
            expected: format!(
                "c={},r={nonce}{server_nonce}",
                STANDARD.encode(&self.header)
            ),
            transcript: format!("{},{message}", self.bare),
        };
        (challenge, message)
    }
}

impl ScramChallenge {
    /// Checks `client-final-message`. Returns `server-final-message` if the proof is valid.
    pub fn verify(&self, message: &[u8]) -> Option<String> {
        let (without_proof, proof) = str::from_utf8(message).ok()?.rsplit_once(",p=")?;
        let (binding, nonce) = without_proof.split_once(",r=")?;
        let (expected_binding, expected_nonce) = self.expected.split_once(",r=")?;
        // librdkafka before 2.6.1 writes its own nonce twice. Kafka accepts that, too.
        if binding != expected_binding || !nonce.split(',').next()?.ends_with(expected_nonce) {
            return None;
        }

        let keys = &self.keys;
        let proof = STANDARD.decode(proof).ok()?;
        let auth_message = format!("{},{without_proof}", self.transcript);
        let signature = keys
            .mechanism
            .mac(&keys.stored_key, auth_message.as_bytes());
        // The XOR below would ignore extra bytes. A proof that is too short fails the comparison of the hash.
        if proof.len() > signature.expose().len() {
            return None;
        }

        let pairs = proof.iter().zip(signature.expose());
        let client_key: Vec<u8> = pairs.map(|(a, b)| a ^ b).collect();
        if keys.mechanism.hash(&client_key) != keys.stored_key {
            return None;
        }

        let server_signature = keys
            .mechanism
            .mac(&keys.server_key, auth_message.as_bytes());
        Some(format!("v={}", STANDARD.encode(server_signature.expose())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ScramMechanism, Secret};

    const SERVER_NONCE: &str = "%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0";
    const LAST: &str = "c=biws,r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,\
                        p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=";

    /// The example of RFC 7677, section 3.
    fn example(password: &str, server_nonce: &str) -> (ScramChallenge, String) {
        let mechanism = ScramMechanism::Sha256;
        let salt = STANDARD.decode("W22ZaJ0SNY7soEsUEjb6gQ==").unwrap();
        let salted = mechanism.salted(password.as_bytes(), &salt, 4_096);
        let keys = ScramKeys::from_salted(mechanism, &salted, Secret::new(salt), 4_096);
        assert!(keys.accepts(&Secret::new(password)) && !keys.accepts(&Secret::new("other")));
        let request = ScramRequest::parse(b"n,,n=user,r=rOprNGfwEbeRWgbNEkqO").unwrap();
        request.challenge(keys, server_nonce)
    }

    #[test]
    fn the_example_of_the_rfc_logs_in() {
        let (challenge, first) = example("pencil", SERVER_NONCE);
        let nonce = format!("rOprNGfwEbeRWgbNEkqO{SERVER_NONCE}");
        assert_eq!(
            first,
            format!("r={nonce},s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096")
        );
        let last = challenge.verify(LAST.as_bytes());
        assert_eq!(
            last.as_deref(),
            Some("v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=")
        );
    }

    #[test]
    fn a_replayed_or_wrong_proof_is_refused() {
        assert_eq!(example("pencil", "another").0.verify(LAST.as_bytes()), None);
        assert_eq!(example("pen", SERVER_NONCE).0.verify(LAST.as_bytes()), None);
        let challenge = example("pencil", SERVER_NONCE).0;
        for length in 0..LAST.len() {
            assert_eq!(challenge.verify(&LAST.as_bytes()[..length]), None);
        }
    }

    #[test]
    fn nobody_acts_for_somebody_else() {
        let user = |text: &str| {
            ScramRequest::parse(text.as_bytes())
                .map(|request| request.user)
                .ok()
        };
        assert_eq!(user("n,a=a=2Cb,n=a=2Cb,r=x,more=1").as_deref(), Some("a,b"));
        for wrong in [
            "n,a=root,n=alice,r=x",
            "p=tls-unique,,n=a,r=x",
            "n,,n=a",
            "n,,n=,r=x",
            "",
        ] {
            assert_eq!(user(wrong), None, "{wrong}");
        }
    }
}
