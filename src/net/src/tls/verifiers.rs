//! Decides which certificates are accepted from nodes and from clients, and builds the rustls configurations.

use std::fmt;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use quorate_auth::{CertificateRole, Fingerprint};
use quorate_types::Timestamp;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, verify_server_cert_signed_by_trust_anchor};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{
    AlertDescription, CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName,
    Error, RootCertStore, ServerConfig, SignatureScheme,
};

use crate::tls::certificate::{Certificate, chain_fingerprints};
use crate::tls::folder::PROVIDER;
use crate::tls::trust_store::{self, TrustStore};

const VERSIONS: &str = "the provider has TLS 1.2 and 1.3";

/// The cluster state that a handshake depends on.
pub(crate) trait ClusterState: Send + Sync {
    /// The cluster's time, if this node knows it.
    fn time(&self) -> Option<Timestamp>;
    fn is_revoked(&self, certificate: &Fingerprint) -> bool;
}

/// Checks the certificates of a node's peers.
#[derive(Clone)]
pub(crate) struct PeerVerifier {
    trusted: Arc<TrustStore>,
    /// The subjects of all trusted certificates. Clients use them to choose which certificate to present.
    hints: Vec<DistinguishedName>,
    /// The trusted certificates that may sign others.
    roots: Arc<RootCertStore>,
    /// Verifies chains to `roots` by the Web PKI rules. `None` if there are no roots.
    chains: Option<Arc<dyn ClientCertVerifier>>,
    /// The trust domain in this cluster's SPIFFE IDs.
    domain: String,
    /// Whether peers must present a node certificate.
    requires_node_certificate: bool,
    cluster: Arc<dyn ClusterState>,
}

impl fmt::Debug for PeerVerifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PeerVerifier({})", self.domain)
    }
}

fn unix_time(at: Timestamp) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_millis(at.millis().try_into().unwrap_or(0)))
}

impl PeerVerifier {
    pub(crate) fn for_nodes(
        trusted: TrustStore,
        hints: Vec<DistinguishedName>,
        domain: &str,
        cluster: Arc<dyn ClusterState>,
    ) -> Self {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(trusted.authorities().cloned());
        let roots = Arc::new(roots);
        let chains =
            WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&PROVIDER));

        Self {
            trusted: Arc::new(trusted),
            hints,
            roots,
            chains: chains.build().ok(),
            domain: domain.to_owned(),
            requires_node_certificate: true,
            cluster,
        }
    }

    pub(crate) fn for_clients(&self) -> Self {
        Self {
            requires_node_certificate: false,
            ..self.clone()
        }
    }

    /// Checks everything except the chain, and returns the time at which the chain must be valid.
    fn check(
        &self,
        der: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> Result<UnixTime, Error> {
        let certificate = Certificate::parse(der).ok_or(CertificateError::BadEncoding)?;
        let time = self.cluster.time();

        // Check the intermediates too. Otherwise a client whose revoked certificate is marked as a CA could use it to
        // sign a new certificate for itself.
        let mut keys = chain_fingerprints(intermediates).ok_or(CertificateError::BadEncoding)?;
        keys.push(certificate.fingerprint.clone());
        if keys.iter().any(|key| self.cluster.is_revoked(key)) {
            return Err(CertificateError::Revoked.into());
        }

        if !self.requires_node_certificate {
            return Ok(unix_time(time.unwrap_or_else(Timestamp::now)));
        }

        if certificate.role_in(&self.domain) != CertificateRole::Node {
            return Err(CertificateError::ApplicationVerificationFailure.into());
        }

        let now = time.unwrap_or_else(Timestamp::now);
        if certificate.is_valid_between_nodes_at(time) {
            // Nodes accept an expired certificate for a grace period. Clamp the time to the validity period, so that
            // the chain check passes during that grace period too.
            Ok(unix_time(now.min(certificate.ends).max(certificate.begins)))
        } else if now < certificate.begins {
            Err(CertificateError::NotValidYet.into())
        } else {
            Err(CertificateError::Expired.into())
        }
    }

    /// Checks that a node's certificate is valid for both server and client authentication.
    pub(crate) fn check_node(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> Result<(), Error> {
        let time = self.check(certificate, intermediates)?;
        if self.trusted.contains(certificate) {
            return Ok(());
        }

        let parsed = ParsedCertificate::try_from(certificate)?;
        verify_server_cert_signed_by_trust_anchor(
            &parsed,
            &self.roots,
            intermediates,
            time,
            PROVIDER.signature_verification_algorithms.all,
        )?;
        self.check_web_chain(certificate, intermediates, time)
    }

    fn check_web_chain(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        time: UnixTime,
    ) -> Result<(), Error> {
        let chains = self
            .chains
            .as_ref()
            .ok_or(CertificateError::UnknownIssuer)?;
        chains
            .verify_client_cert(certificate, intermediates, time)
            .map(drop)
    }

    /// Builds a port's configuration. Session resumption is off, because a resumed session would reuse the client's
    /// earlier certificate without verifying it again (SEC-7).
    pub(crate) fn server(&self, identity: Arc<CertifiedKey>) -> Arc<ServerConfig> {
        let mut config = ServerConfig::builder_with_provider(Arc::clone(&PROVIDER))
            .with_safe_default_protocol_versions()
            .expect(VERSIONS)
            .with_client_cert_verifier(Arc::new(self.clone()))
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(identity)));
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        Arc::new(config)
    }

    /// Builds the configuration with which a node connects to other nodes.
    pub(crate) fn client(&self, identity: Arc<CertifiedKey>) -> Arc<ClientConfig> {
        let config = ClientConfig::builder_with_provider(Arc::clone(&PROVIDER))
            .with_safe_default_protocol_versions()
            .expect(VERSIONS)
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(self.clone()))
            .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity)));
        with_protocol(config, b"h2")
    }
}

fn with_protocol(mut config: ClientConfig, protocol: &[u8]) -> Arc<ClientConfig> {
    config.resumption = Resumption::disabled();
    config.alpn_protocols = vec![protocol.to_vec()];
    Arc::new(config)
}

/// Builds the configuration of a client that verifies host names. `protocol` is the ALPN protocol name.
pub(crate) fn web_client(
    roots: RootCertStore,
    identity: Option<Arc<CertifiedKey>>,
    protocol: &[u8],
) -> Arc<ClientConfig> {
    let builder = ClientConfig::builder_with_provider(Arc::clone(&PROVIDER))
        .with_safe_default_protocol_versions()
        .expect(VERSIONS)
        .with_root_certificates(roots);
    let config = match identity {
        Some(identity) => {
            builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity)))
        }
        None => builder.with_no_client_auth(),
    };
    with_protocol(config, protocol)
}

/// Loads the operating system's CAs, which takes a few milliseconds.
pub(crate) fn system_roots() -> RootCertStore {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    roots
}

/// Describes what is wrong with a certificate, as a clause that can follow "it".
pub(crate) fn describe(error: &Error) -> String {
    use CertificateError as C;
    let Error::InvalidCertificate(problem) = error else {
        return format!("is not usable ({error})");
    };

    let clause = match problem {
        C::UnknownIssuer | C::BadSignature => {
            "is not signed by a CA in ca.crt, or lacks an intermediate CA"
        }
        C::Expired | C::ExpiredContext { .. } => "has expired",
        C::NotValidYet | C::NotValidYetContext { .. } => "is not valid yet",
        C::Revoked => "is revoked",
        C::InvalidPurpose => {
            "has a key usage or an extended key usage that does not allow this use"
        }
        C::ApplicationVerificationFailure => "does not belong to a node of this cluster",
        other => return format!("is not accepted: {other}"),
    };
    clause.to_owned()
}

/// The peer has rejected our certificate. The reason is a clause that can follow "it".
#[derive(Debug, thiserror::Error)]
#[error("TLS: the peer rejected our certificate because it {0}")]
pub(crate) struct CertificateRejected(pub(crate) &'static str);

/// Replaces a TLS error with a message that helps the user find the cause. Other errors are returned unchanged.
pub(crate) fn explain(error: io::Error) -> io::Error {
    use AlertDescription as A;
    let rejection = |why| io::Error::new(error.kind(), CertificateRejected(why));
    let why = match error
        .get_ref()
        .and_then(|cause| cause.downcast_ref::<Error>())
    {
        Some(invalid @ Error::InvalidCertificate(_)) => {
            format!("the peer's certificate {}", describe(invalid))
        }
        Some(Error::AlertReceived(A::UnknownCA | A::DecryptError)) => {
            return rejection("is not signed by a CA in the peer's ca.crt");
        }
        Some(Error::AlertReceived(A::CertificateExpired)) => {
            return rejection("has expired or is not valid yet");
        }
        Some(Error::AlertReceived(A::CertificateRevoked)) => return rejection("is revoked"),
        Some(Error::AlertReceived(A::AccessDenied)) => {
            return rejection("does not belong to a node of the peer's cluster");
        }
        Some(Error::InvalidMessage(_)) => "the peer is not using TLS".to_owned(),
        _ => return error,
    };
    io::Error::new(error.kind(), format!("TLS: {why}"))
}

/// Implements the handshake signature checks, which are the same for clients and servers.
macro_rules! verifies_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            trust_store::verify_tls12_signature(message, certificate, signature)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            trust_store::verify_tls13_signature(message, certificate, signature)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            PROVIDER
                .signature_verification_algorithms
                .supported_schemes()
        }
    };
}

impl ServerCertVerifier for PeerVerifier {
    /// Nodes identify each other by the SPIFFE ID in their certificates, so the host name is ignored (SEC-10).
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _host: &ServerName<'_>,
        _ocsp: &[u8],
        _local_time: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.check_node(certificate, intermediates)?;
        Ok(ServerCertVerified::assertion())
    }

    verifies_signatures!();
}

impl ClientCertVerifier for PeerVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.requires_node_certificate
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _local_time: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let time = self.check(certificate, intermediates)?;
        match self.check_web_chain(certificate, intermediates, time) {
            Ok(()) => {}
            // The Web PKI rules reject some client certificates that Kafka accepts, so try the more lenient rules.
            Err(_) if !self.requires_node_certificate => {
                self.trusted
                    .verify_client(certificate, intermediates, time)?
            }
            Err(_) if self.trusted.contains(certificate) => {}
            Err(error) => return Err(error),
        }
        Ok(ClientCertVerified::assertion())
    }

    verifies_signatures!();
}
