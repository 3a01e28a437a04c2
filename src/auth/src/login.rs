//! The identity of a caller (SEC-13).

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};
use quorate_types::{RaftIndex, Timestamp};
use serde::{Deserialize, Serialize};

use crate::principal::Principal;
use crate::subject::Subject;

/// The SHA-256 hash of a certificate's public key, in hexadecimal (SEC-11). A hash of the whole certificate would not
/// be enough for revocation, because anyone can replace an ECDSA signature with another valid one.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Fingerprint(Arc<str>);

impl Fingerprint {
    /// Computes the fingerprint of a public key. `key` must be bytes that are the same in every encoding of that key.
    pub fn of(key: &[u8]) -> Self {
        let hash = digest(&SHA256, key);
        let digits = hash.as_ref().iter().map(|byte| format!("{byte:02x}"));
        Self(digits.collect::<String>().into())
    }

    /// Parses 64 hexadecimal digits.
    pub fn parse(text: &str) -> Option<Self> {
        let is_valid = text.len() == 64 && text.bytes().all(|digit| digit.is_ascii_hexdigit());
        is_valid.then(|| Self(text.to_ascii_lowercase().into()))
    }
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The role that a certificate gives its holder in the cluster (SEC-10).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CertificateRole {
    /// A node, which is also a super user.
    Node,
    /// A super user.
    Admin,
    /// An ordinary client, which has the permissions that ACLs grant to its name.
    Client,
}

/// How a caller has authenticated.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LoginMethod {
    /// The caller has not authenticated.
    None,
    /// With a user's password. The index is the [`User::version`](crate::User::version) at the time of the login.
    Password(RaftIndex),
    /// With a token. The index is the metadata entry that set the issuer.
    Token(RaftIndex),
    /// With a client certificate.
    Certificate(Fingerprint),
    /// The caller is this node, or has connected to the port between nodes.
    Node,
}

impl fmt::Display for LoginMethod {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::None => "not authenticated",
            Self::Password(_) => "password",
            Self::Token(_) => "token",
            Self::Certificate(_) => "certificate",
            Self::Node => "node",
        })
    }
}

/// A caller's identity. It contains no secret, and nodes forward it to each other as JSON (SEC-25).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Login {
    /// The caller's name.
    pub principal: Principal,
    /// The names by which ACLs and quotas match a caller with a certificate, most specific first. `principal` is one of
    /// them. Empty for other callers.
    pub certificate_names: Arc<[Principal]>,
    /// How the caller has authenticated.
    pub method: LoginMethod,
    /// Whether the caller's certificate makes it a super user. For a password, the user's current `is_super` applies.
    pub has_super_certificate: bool,
    /// When the token, certificate or console session expires.
    pub expires_at: Option<Timestamp>,
    /// For a console session, the [`User::keys_version`](crate::User::keys_version) in its cookie.
    pub cookie_version: Option<RaftIndex>,
    /// The caller's address.
    pub host: IpAddr,
    /// Whether the connection uses TLS.
    pub is_encrypted: bool,
    /// Whether the address is private or in the node's own network. By default, a cluster without security serves only
    /// such addresses (SEC-5).
    pub is_local_network: bool,
    /// The client id. The client chooses it, and it is not authenticated.
    pub client_id: Arc<str>,
}

impl Login {
    /// An unauthenticated caller that counts as connected without TLS, and from a public address.
    pub fn anonymous(host: IpAddr) -> Self {
        Self {
            principal: Principal::anonymous(),
            certificate_names: Arc::default(),
            method: LoginMethod::None,
            has_super_certificate: false,
            expires_at: None,
            cookie_version: None,
            host,
            is_encrypted: false,
            is_local_network: false,
            client_id: Arc::default(),
        }
    }

    /// An unauthenticated caller that is connected with TLS from the local network.
    pub fn over_local_tls(host: IpAddr) -> Self {
        Self {
            is_encrypted: true,
            is_local_network: true,
            ..Self::anonymous(host)
        }
    }

    /// A node that acts on its own behalf.
    pub fn node() -> Self {
        let local = Self::over_local_tls(Ipv4Addr::LOCALHOST.into());
        local.named(Principal::node(), LoginMethod::Node, None)
    }

    /// The same connection after it has authenticated as `principal`. It loses any names and privileges from a certificate.
    #[must_use]
    pub fn named(
        &self,
        principal: Principal,
        method: LoginMethod,
        expires_at: Option<Timestamp>,
    ) -> Self {
        Self {
            principal,
            certificate_names: Arc::default(),
            method,
            has_super_certificate: false,
            expires_at,
            cookie_version: None,
            ..self.clone()
        }
    }

    /// The same connection after it has presented a verified certificate (SEC-13). `short_name` is the last common name, or
    /// else the first alternative name. Returns `None` if the certificate has no valid name.
    pub fn with_certificate(
        &self,
        subject: &Subject,
        short_name: &str,
        fingerprint: Fingerprint,
        ends: Timestamp,
    ) -> Option<Self> {
        // Ignore a common name that itself looks like a subject, such as "CN=bob,O=Example". Otherwise its holder would
        // get the permissions of that subject.
        let short_name = match Subject::parse(short_name) {
            Some(_) => None,
            None => Principal::new(short_name).ok(),
        };

        let spellings = [subject.to_string(), subject.normalized()];
        let subjects = spellings
            .iter()
            .filter_map(|text| Principal::new(text).ok());
        let mut names: Vec<_> = subjects.chain(short_name).collect();
        names.dedup();

        // The principal is the shortest name that distinguishes this certificate's holder from other holders. `names`
        // starts with the full subject and ends with the short name, if those are valid.
        let needs_subject = subject.common_name().is_some() && subject.has_several_attributes();
        let principal = if needs_subject {
            names.first()
        } else {
            names.last()
        };
        let login = self.named(
            principal?.clone(),
            LoginMethod::Certificate(fingerprint),
            Some(ends),
        );

        Some(Self {
            certificate_names: names.into(),
            ..login
        })
    }

    /// All names of the caller, the most specific first.
    pub(crate) fn names(&self) -> &[Principal] {
        if self.certificate_names.is_empty() {
            std::slice::from_ref(&self.principal)
        } else {
            &self.certificate_names
        }
    }
}

impl fmt::Display for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.principal, self.host)
    }
}

/// The part of a [`Login`] that ACLs match. The metadata stores it, so that a node can check a user's ACLs when it acts
/// for that user later (Q10). The names of the fields are part of the metadata format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AclIdentity {
    /// See [`Login::principal`].
    pub principal: Principal,
    /// See [`Login::certificate_names`].
    pub certificate_names: Arc<[Principal]>,
    /// The address from which the user was connected.
    pub host: IpAddr,
}

impl From<&Login> for AclIdentity {
    fn from(login: &Login) -> Self {
        Self {
            principal: login.principal.clone(),
            certificate_names: Arc::clone(&login.certificate_names),
            host: login.host,
        }
    }
}

impl AclIdentity {
    /// A login to which the same ACLs apply. It never ends, and is never that of a super user.
    pub fn to_login(&self) -> Login {
        Login {
            principal: self.principal.clone(),
            certificate_names: Arc::clone(&self.certificate_names),
            ..Login::over_local_tls(self.host)
        }
    }
}
