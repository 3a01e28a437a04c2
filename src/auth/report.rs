//! What only a node itself knows about security: its certificate, and its callers.

use quorate_types::{NodeId, Timestamp};

/// The certificate that a node uses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateReport {
    /// Its common name.
    pub name: String,
    /// When it expires. If clients get a public certificate, the earlier of both ends.
    pub ends: Timestamp,
    /// Its SHA-256.
    pub fingerprint: String,
}

/// A caller of the last hour.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SeenClient {
    /// Its name.
    pub principal: String,
    /// Its address.
    pub host: String,
    /// How it logged in.
    pub method: String,
    /// Whether it used TLS.
    pub is_encrypted: bool,
    /// When it last called.
    pub last: Timestamp,
}

/// Something that a node refused in the last hour, or that it would refuse if security were on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SeenRefusal {
    /// The caller's name; empty if it did not get that far.
    pub principal: String,
    /// The caller's address.
    pub host: String,
    /// The reason, with the remedy.
    pub why: String,
    /// Whether the node served the caller all the same.
    pub is_trial: bool,
    /// How often it happened.
    pub count: u64,
    /// When it last happened.
    pub last: Timestamp,
}

/// A node about its security.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SecurityReport {
    /// `None` if the node has none.
    pub certificate: Option<CertificateReport>,
    /// Problems with its folder or with the issuer of tokens, each with the remedy.
    pub problems: Vec<String>,
    /// The nodes that it has not reached by TLS, each with the reason. Empty without a certificate.
    pub unreached: Vec<(NodeId, String)>,
    /// Its callers since the mode was last set.
    pub clients: Vec<SeenClient>,
    /// Its refusals since then.
    pub refusals: Vec<SeenRefusal>,
}
