//! Verifies client certificates that Kafka accepts but the Web PKI rules reject (SEC-9): X.509 version 1 certificates,
//! certificates that are marked as a CA, and those with critical policies or `anyExtendedKeyUsage`.
//!
//! It implements a subset of RFC 5280, section 6, and rejects what it does not evaluate: name constraints and unknown
//! critical extensions. Only a CA can sign. A CA is a certificate in `ca.crt` that has `CA:TRUE` or is of version 1, or
//! a version 3 certificate with `CA:TRUE` that another CA has signed.

use quorate_auth::{DerElement, Subject};
use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::verify_tls13_signature_with_raw_key;
use rustls::pki_types::{CertificateDer, SignatureVerificationAlgorithm, UnixTime};
use rustls::{CertificateError, DigitallySignedStruct, Error};
use x509_parser::certificate::X509Certificate;
use x509_parser::error::X509Error;
use x509_parser::oid_registry as oids;
use x509_parser::x509::{X509Name, X509Version};

use crate::tls::folder::PROVIDER;

/// The maximum number of intermediate CAs that are considered. Each is used at most once, which bounds the number of
/// signature checks.
const MAX_INTERMEDIATES: usize = 6;

/// The certificates of `ca.crt`.
pub(crate) struct TrustStore {
    certificates: Vec<CertificateDer<'static>>,
    /// The certificates that may sign others, with their normalized subjects.
    authorities: Vec<(String, CertificateDer<'static>)>,
}

impl TrustStore {
    pub(crate) fn new(certificates: Vec<CertificateDer<'static>>) -> Self {
        let authorities = certificates.iter().filter_map(|der| {
            let certificate = parse(der).ok()?;
            // Version 1 has no way to mark a CA.
            let may_sign = certificate.is_ca() || certificate.version() == X509Version::V1;
            may_sign.then_some((normalized(certificate.subject())?, der.clone()))
        });

        Self {
            authorities: authorities.collect(),
            certificates,
        }
    }

    pub(crate) fn authorities(&self) -> impl Iterator<Item = &CertificateDer<'static>> {
        self.authorities.iter().map(|(_, der)| der)
    }

    /// Whether exactly this certificate is in `ca.crt`. That is the only way in which a self-signed one is trusted.
    pub(crate) fn contains(&self, der: &CertificateDer<'_>) -> bool {
        self.certificates
            .iter()
            .any(|certificate| certificate[..] == der[..])
    }

    /// Checks that a client's certificate is valid at `now`, and that it is in `ca.crt` or has a chain to a CA there.
    pub(crate) fn verify_client(
        &self,
        der: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), CertificateError> {
        let mut certificate = parse(der)?;
        check_validity(&certificate, now)?;
        if self.contains(der) {
            return Ok(());
        }

        check_extensions(&certificate)?;
        if certificate
            .key_usage()
            .map_err(malformed)?
            .is_some_and(|usage| !usage.value.digital_signature())
        {
            return Err(CertificateError::InvalidPurpose);
        }

        let intermediates = intermediates.iter().take(MAX_INTERMEDIATES);
        let mut unused: Vec<_> = intermediates.filter_map(|der| parse(der).ok()).collect();
        let mut depth = 0;
        while !self.is_signed_by_trusted_ca(&certificate) {
            let is_issuer = |issuer: &X509Certificate<'_>| {
                check_intermediate(issuer, depth, now).is_ok()
                    && normalized(issuer.subject()) == normalized(certificate.issuer())
                    && is_signed_by(&certificate, issuer)
            };
            let index = unused
                .iter()
                .position(is_issuer)
                .ok_or(CertificateError::UnknownIssuer)?;
            certificate = unused.remove(index);
            depth += 1;
        }
        Ok(())
    }

    /// Whether a CA in `ca.crt` has signed the certificate.
    fn is_signed_by_trusted_ca(&self, certificate: &X509Certificate<'_>) -> bool {
        let issuer = normalized(certificate.issuer());
        let candidates = self
            .authorities
            .iter()
            .filter(|(subject, _)| Some(subject) == issuer.as_ref());

        candidates
            .filter_map(|(_, der)| parse(der).ok())
            .any(|authority| {
                matches!(authority.name_constraints(), Ok(None))
                    && is_signed_by(certificate, &authority)
            })
    }
}

fn malformed(_: X509Error) -> CertificateError {
    CertificateError::BadEncoding
}

fn parse<'a>(der: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, CertificateError> {
    match x509_parser::parse_x509_certificate(der) {
        Ok(([], certificate)) => Ok(certificate),
        _ => Err(CertificateError::BadEncoding),
    }
}

fn normalized(name: &X509Name<'_>) -> Option<String> {
    Some(Subject::from_der(name.as_raw())?.normalized())
}

fn check_validity(
    certificate: &X509Certificate<'_>,
    now: UnixTime,
) -> Result<(), CertificateError> {
    let now = now.as_secs().cast_signed();
    let validity = certificate.validity();
    if now < validity.not_before.timestamp() {
        Err(CertificateError::NotValidYet)
    } else if now > validity.not_after.timestamp() {
        Err(CertificateError::Expired)
    } else {
        Ok(())
    }
}

/// Checks the extensions for which the same rules apply to a client and to an intermediate CA.
fn check_extensions(certificate: &X509Certificate<'_>) -> Result<(), CertificateError> {
    // Any policy is acceptable, as in Kafka.
    let understood = [
        oids::OID_X509_EXT_BASIC_CONSTRAINTS,
        oids::OID_X509_EXT_KEY_USAGE,
        oids::OID_X509_EXT_EXTENDED_KEY_USAGE,
        oids::OID_X509_EXT_SUBJECT_ALT_NAME,
        oids::OID_X509_EXT_CERTIFICATE_POLICIES,
    ];
    let mut extensions = certificate.iter_extensions();
    if extensions.any(|extension| extension.critical && !understood.contains(&extension.oid)) {
        return Err(CertificateError::UnhandledCriticalExtension);
    }

    match certificate.extended_key_usage().map_err(malformed)? {
        Some(usage) if !usage.value.client_auth && !usage.value.any => {
            Err(CertificateError::InvalidPurpose)
        }
        _ => Ok(()),
    }
}

/// Checks that an intermediate CA may sign. `depth` is the number of intermediate CAs between it and the client.
fn check_intermediate(
    certificate: &X509Certificate<'_>,
    depth: u32,
    now: UnixTime,
) -> Result<(), CertificateError> {
    check_validity(certificate, now)?;
    check_extensions(certificate)?;

    let constraints = certificate.basic_constraints().map_err(malformed)?;
    let usage = certificate.key_usage().map_err(malformed)?;
    let is_ca = constraints.is_some_and(|constraints| {
        let max_depth = constraints.value.path_len_constraint;
        constraints.value.ca && max_depth.is_none_or(|max_depth| depth <= max_depth)
    });
    let may_sign = is_ca
        && usage.is_none_or(|usage| usage.value.key_cert_sign())
        && certificate.name_constraints().map_err(malformed)?.is_none();
    if may_sign {
        Ok(())
    } else {
        Err(CertificateError::InvalidPurpose)
    }
}

/// A certificate's signature, together with the bytes that it covers.
struct SignedPart<'a> {
    message: &'a [u8],
    algorithm: &'a [u8],
    signature: &'a [u8],
}

impl<'a> SignedPart<'a> {
    /// Splits a certificate. The unsigned bytes must be encoded canonically, so that all parsers read the same certificate.
    fn parse(der: &'a [u8]) -> Option<Self> {
        const SEQUENCE: u8 = 0x30;
        const BIT_STRING: u8 = 0x03;

        let certificate = DerElement::parse(der)?;
        let [signed, algorithm, signature] = certificate.children()?[..] else {
            return None;
        };

        // The algorithm is the first sequence in the signed part. Only the version and the serial number precede it.
        let signed_algorithm = signed
            .children()?
            .into_iter()
            .find(|element| element.tag == SEQUENCE)?;
        if certificate.tag != SEQUENCE
            || signature.tag != BIT_STRING
            || algorithm != signed_algorithm
        {
            return None;
        }

        Some(Self {
            message: signed.encoded,
            algorithm: algorithm.content,
            // The first byte of a bit string is its number of unused bits, which must be 0.
            signature: signature.content.strip_prefix(&[0])?,
        })
    }
}

fn is_signed_by(certificate: &X509Certificate<'_>, issuer: &X509Certificate<'_>) -> bool {
    let Some(signed) = SignedPart::parse(certificate.as_raw()) else {
        return false;
    };

    let algorithms = PROVIDER
        .signature_verification_algorithms
        .all
        .iter()
        .copied();
    let mut candidates = algorithms.filter(|algorithm| {
        without_null(&algorithm.signature_alg_id()) == without_null(signed.algorithm)
    });
    candidates.any(|algorithm| verifies(issuer, algorithm, signed.message, signed.signature))
}

/// Strips NULL parameters from an algorithm identifier. Older versions of `keytool` add them to ECDSA signatures.
fn without_null(algorithm: &[u8]) -> &[u8] {
    algorithm.strip_suffix(&[0x05, 0x00]).unwrap_or(algorithm)
}

/// Whether the key of `signer` has the type that the algorithm requires, and made the signature.
fn verifies(
    signer: &X509Certificate<'_>,
    algorithm: &dyn SignatureVerificationAlgorithm,
    message: &[u8],
    signature: &[u8],
) -> bool {
    let key = signer.public_key();
    let parts = DerElement::parse(key.raw)
        .and_then(DerElement::children)
        .unwrap_or_default();

    parts
        .first()
        .is_some_and(|key_type| key_type.content == &*algorithm.public_key_alg_id())
        && algorithm
            .verify_signature(&key.subject_public_key.data, message, signature)
            .is_ok()
}

/// Checks that a TLS 1.2 peer owns its certificate's key. The function in rustls rejects X.509 version 1.
pub(crate) fn verify_tls12_signature(
    message: &[u8],
    der: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let certificate = parse(der)?;
    let schemes = PROVIDER.signature_verification_algorithms.mapping.iter();
    let mut algorithms = schemes
        .filter(|(scheme, _)| *scheme == signed.scheme)
        .flat_map(|(_, algorithms)| algorithms.iter().copied());

    if algorithms.any(|algorithm| verifies(&certificate, algorithm, message, signed.signature())) {
        Ok(HandshakeSignatureValid::assertion())
    } else {
        Err(CertificateError::BadSignature.into())
    }
}

/// Checks that a TLS 1.3 peer owns its certificate's key.
pub(crate) fn verify_tls13_signature(
    message: &[u8],
    der: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let certificate = parse(der)?;
    let key = certificate.public_key().raw.into();
    verify_tls13_signature_with_raw_key(
        message,
        &key,
        signed,
        &PROVIDER.signature_verification_algorithms,
    )
}
