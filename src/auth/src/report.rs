//! A node's report of its local security state: its certificate, its recent clients, and its recent rejections.

use quorate_types::{NodeId, Timestamp};

/// The certificate that a node uses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateReport {
    /// The common name.
    pub name: String,
    /// The expiration time. If the node also has a public certificate for clients, this is the earlier of the two.
    pub expires_at: Timestamp,
    /// The SHA-256 fingerprint.
    pub fingerprint: String,
}

/// A client that was seen within the last hour.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SeenClient {
    /// The client's principal.
    pub principal: String,
    /// The client's address.
    pub host: String,
    /// The authentication method.
    pub method: String,
    /// Whether the client used TLS.
    pub is_encrypted: bool,
    /// The time of its last request.
    pub last_seen_at: Timestamp,
}

/// A request that a node rejected within the last hour, or would have rejected if security were on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SeenRefusal {
    /// The caller's principal. Empty if the caller was rejected before it was identified.
    pub principal: String,
    /// The caller's address.
    pub host: String,
    /// The reason, with the remedy.
    pub reason: String,
    /// Whether the node served the request anyway, because the mode is `trial`.
    pub is_trial: bool,
    /// How often it happened.
    pub count: u64,
    /// When it last happened.
    pub last_seen_at: Timestamp,
}

/// The security state of one node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SecurityReport {
    /// The node's certificate, if it has one.
    pub certificate: Option<CertificateReport>,
    /// Problems with the node's credentials or with the token issuer, each with its remedy.
    pub problems: Vec<String>,
    /// The nodes that this node could not reach over TLS, each with the reason. Empty if it has no certificate.
    pub unreached: Vec<(NodeId, String)>,
    /// The clients that were seen since the mode was last set.
    pub clients: Vec<SeenClient>,
    /// The rejections since the mode was last set.
    pub refusals: Vec<SeenRefusal>,
}
