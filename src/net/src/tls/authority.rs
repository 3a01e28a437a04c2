//! A certificate authority for one cluster (SEC-2).

use std::path::Path;

use quorate_auth::{CertificateRole, Secret};
use quorate_types::Timestamp;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PublicKeyData, SanType,
};
use time::{Duration, OffsetDateTime};

use crate::tls::certificate::role_uri;
use crate::tls::folder::{FolderError, certificates, read_required};

/// Apple's systems refuse certificates for more than 825 days.
const LIFETIME: Duration = Duration::days(800);
const AUTHORITY_LIFETIME: Duration = Duration::days(20 * 365);
/// A certificate is valid from this long before it is issued, to allow for clock skew.
const BACKDATED: Duration = Duration::hours(1);

/// A CA with its key.
pub struct Authority(Issuer<'static, KeyPair>);

/// The contents of a certificate to issue.
#[derive(Debug, Clone)]
pub struct CertificateRequest<'a> {
    /// The common name, which becomes the holder's principal.
    pub name: &'a str,
    /// The host names and addresses of a node.
    pub hosts: &'a [String],
    /// The holder's role in the cluster.
    pub role: CertificateRole,
    /// The cluster's trust domain.
    pub domain: &'a str,
    /// The current time. The certificate is valid for 800 days, starting an hour earlier.
    pub now: Timestamp,
}

/// A certificate and its key, both in PEM.
#[derive(Debug, Clone)]
pub struct IssuedCertificate {
    /// The certificate.
    pub certificate: String,
    /// The private key, as PKCS #8.
    pub key: Secret,
}

fn parameters(
    name: &str,
    hosts: &[String],
    now: Timestamp,
    lifetime: Duration,
) -> Result<CertificateParams, rcgen::Error> {
    let mut parameters = CertificateParams::new(hosts)?;
    parameters.distinguished_name = DistinguishedName::new();
    parameters.distinguished_name.push(DnType::CommonName, name);
    parameters.not_before =
        OffsetDateTime::UNIX_EPOCH + Duration::milliseconds(now.millis()) - BACKDATED;
    parameters.not_after = parameters.not_before + lifetime;
    parameters.use_authority_key_identifier_extension = true;
    Ok(parameters)
}

impl Authority {
    /// Generates a CA that is valid for 20 years. Its name is unique, so that one file can hold several such CAs.
    ///
    /// # Errors
    /// The crypto library fails to generate the key or the certificate.
    pub fn generate(now: Timestamp) -> Result<(Self, IssuedCertificate), rcgen::Error> {
        let name = format!("Quorate CA {:08x}", rand::random::<u32>());
        let mut parameters = parameters(&name, &[], now, AUTHORITY_LIFETIME)?;
        parameters.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];

        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let certificate = IssuedCertificate {
            certificate: parameters.self_signed(&key)?.pem(),
            key: Secret::new(key.serialize_pem()),
        };
        Ok((Self(Issuer::new(parameters, key)), certificate))
    }

    /// Reads a CA's key, and finds its certificate in a file that may also contain other certificates.
    ///
    /// # Errors
    /// A file is missing or malformed, or no certificate belongs to the key.
    pub fn read(certificate_file: &Path, key_file: &Path) -> Result<Self, FolderError> {
        let key = KeyPair::from_pem(&String::from_utf8_lossy(&read_required(key_file)?))
            .map_err(|error| FolderError::new(key_file, error))?;

        let certificates = certificates(certificate_file, &read_required(certificate_file)?)?;
        let der = certificates
            .iter()
            .find(|der| {
                x509_parser::parse_x509_certificate(der).is_ok_and(|(_, certificate)| {
                    certificate.public_key().subject_public_key.data == key.der_bytes()
                })
            })
            .ok_or_else(|| FolderError::new(key_file, "the key belongs to a different CA"))?;

        let issuer = Issuer::from_ca_cert_der(der, key);
        issuer
            .map(Self)
            .map_err(|error| FolderError::new(certificate_file, error))
    }

    /// Issues a certificate with a new key.
    ///
    /// # Errors
    /// A host or the domain is not ASCII.
    pub fn issue(
        &self,
        request: &CertificateRequest<'_>,
    ) -> Result<IssuedCertificate, rcgen::Error> {
        let mut parameters = parameters(request.name, request.hosts, request.now, LIFETIME)?;
        if let Some(uri) = role_uri(request.domain, request.role) {
            parameters
                .subject_alt_names
                .push(SanType::URI(uri.try_into()?));
        }

        parameters.is_ca = IsCa::ExplicitNoCa;
        parameters.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        parameters.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if !request.hosts.is_empty() {
            parameters
                .extended_key_usages
                .push(ExtendedKeyUsagePurpose::ServerAuth);
        }

        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        Ok(IssuedCertificate {
            certificate: parameters.signed_by(&key, &self.0)?.pem(),
            key: Secret::new(key.serialize_pem()),
        })
    }
}
