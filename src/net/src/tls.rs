//! TLS for servers and clients: loading, issuing and verifying certificates (SEC-1, SEC-6 to SEC-11).

mod authority;
mod certificate;
mod client;
#[cfg(test)]
mod company_tests;
mod folder;
mod node;
#[cfg(test)]
mod tests;
mod trust_store;
mod verifiers;

pub use self::authority::{Authority, CertificateRequest, IssuedCertificate};
pub(crate) use self::certificate::chain_fingerprints;
pub use self::certificate::{Certificate, NODE_GRACE};
pub use self::client::{ClientFolder, ClientLogin};
pub use self::folder::{CA_FILE, CERTIFICATE_FILE, FolderError, KEY_FILE, LOGIN_FILE, TOKEN_FILE};
pub use self::node::{FailedHandshake, NodeTls, TlsPolicy};
pub(crate) use self::verifiers::{CertificateRejected, explain, web_client};
