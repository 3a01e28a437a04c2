//! Which certificates are accepted from nodes and from clients.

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

/// What the cluster knows at the moment of a handshake.
pub(crate) trait ClusterState: Send + Sync {
    /// The cluster's time, if this node knows it.
    fn time(&self) -> Option<Timestamp>;
    fn is_revoked(&self, certificate: &Fingerprint) -> bool;
}

/// Checks the certificates of a node's peers.
#[derive(Clone)]
pub(crate) struct PeerVerifier {
    trusted: Arc<TrustStore>,
    /// The subjects of all trusted certificates. Clients choose their certificate by them.
    hints: Vec<DistinguishedName>,
    /// The trusted certificates that may sign others.
    roots: Arc<RootCertStore>,
    /// Verifies chains to `roots` by the rules of the web. `None` if there is no root.
    chains: Option<Arc<dyn ClientCertVerifier>>,
    /// The domain in the URIs of this cluster.
    domain: String,
    /// Whether the peers are nodes.
    wants_nodes: bool,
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
            wants_nodes: true,
            cluster,
        }
    }

    pub(crate) fn for_clients(&self) -> Self {
        Self {
            wants_nodes: false,
            ..self.clone()
        }
    }

    /// Checks all but the chain, and returns the time at which to check that.
    fn check(
        &self,
        der: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> Result<UnixTime, Error> {
        let certificate = Certificate::parse(der).ok_or(CertificateError::BadEncoding)?;
        let time = self.cluster.time();
        // A revoked client that is marked as a CA must not sign its own successor.
        let mut keys = chain_fingerprints(intermediates).ok_or(CertificateError::BadEncoding)?;
        keys.push(certificate.fingerprint.clone());
        if keys.iter().any(|key| self.cluster.is_revoked(key)) {
            return Err(CertificateError::Revoked.into());
        }
        if !self.wants_nodes {
            return Ok(unix_time(time.unwrap_or_else(Timestamp::now)));
        }
        if certificate.role_in(&self.domain) != CertificateRole::Node {
            return Err(CertificateError::ApplicationVerificationFailure.into());
        }
        let now = time.unwrap_or_else(Timestamp::now);
        match certificate.serves_nodes_at(time) {
            true => Ok(unix_time(now.min(certificate.ends).max(certificate.begins))),
            false if now < certificate.begins => Err(CertificateError::NotValidYet.into()),
            false => Err(CertificateError::Expired.into()),
        }
    }

    /// Checks a node's certificate, whichever end of a connection it is at.
    pub(crate) fn check_node(
        &self,
        own: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> Result<(), Error> {
        let (time, algorithms) = (
            self.check(own, intermediates)?,
            PROVIDER.signature_verification_algorithms.all,
        );
        if self.trusted.contains(own) {
            return Ok(());
        }

        let parsed = ParsedCertificate::try_from(own)?;
        verify_server_cert_signed_by_trust_anchor(
            &parsed,
            &self.roots,
            intermediates,
            time,
            algorithms,
        )?;
        self.check_web_chain(own, intermediates, time)
    }

    fn check_web_chain(
        &self,
        own: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        time: UnixTime,
    ) -> Result<(), Error> {
        let chains = self
            .chains
            .as_ref()
            .ok_or(CertificateError::UnknownIssuer)?;
        chains
            .verify_client_cert(own, intermediates, time)
            .map(drop)
    }

    /// The settings of a port. There is no resumption, which would keep an old client certificate (SEC-7).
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

    /// The settings with which a node calls another.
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

/// The settings of a client that checks host names. `protocol` is the name in ALPN.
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
        Some(own) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own))),
        None => builder.with_no_client_auth(),
    };
    with_protocol(config, protocol)
}

/// The CAs of the operating system. Reading them takes some milliseconds.
pub(crate) fn system_roots() -> RootCertStore {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    roots
}

/// The fault of a certificate, as a clause after "it".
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

/// Puts a failed handshake into words that say what to look at.
pub(crate) fn explain(error: io::Error) -> io::Error {
    use AlertDescription as A;
    let refused = |why| format!("the peer rejected our certificate because it {why}");
    let why = match error
        .get_ref()
        .and_then(|cause| cause.downcast_ref::<Error>())
    {
        Some(invalid @ Error::InvalidCertificate(_)) => {
            format!("the peer's certificate {}", describe(invalid))
        }
        Some(Error::AlertReceived(A::UnknownCA | A::DecryptError)) => {
            refused("is not signed by a CA in the peer's ca.crt")
        }
        Some(Error::AlertReceived(A::CertificateExpired)) => {
            refused("has expired or is not valid yet")
        }
        Some(Error::AlertReceived(A::CertificateRevoked)) => refused("is revoked"),
        Some(Error::AlertReceived(A::AccessDenied)) => {
            refused("does not belong to a node of the peer's cluster")
        }
        Some(Error::InvalidMessage(_)) => "the peer is not using TLS".to_owned(),
        _ => return error,
    };
    io::Error::new(error.kind(), format!("TLS: {why}"))
}

/// The same for both ends: signatures in the handshake.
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
    /// Nodes know each other by the URI in their certificates, not by host names (SEC-10).
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _host: &ServerName<'_>,
        _ocsp: &[u8],
        _own_clock: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.check_node(own, intermediates)?;
        Ok(ServerCertVerified::assertion())
    }

    verifies_signatures!();
}

impl ClientCertVerifier for PeerVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.wants_nodes
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
    }

    fn verify_client_cert(
        &self,
        own: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _own_clock: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let time = self.check(own, intermediates)?;
        match self.check_web_chain(own, intermediates, time) {
            Ok(()) => {}
            Err(_) if !self.wants_nodes => self.trusted.verify_client(own, intermediates, time)?,
            Err(_) if self.trusted.contains(own) => {}
            Err(error) => return Err(error),
        }
        Ok(ClientCertVerified::assertion())
    }

    verifies_signatures!();
}
