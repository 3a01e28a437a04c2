//! Parses X.509 certificates, and identifies their keys.

use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use quorate_auth::{CertificateRole, DerElement, Fingerprint, Subject};
use quorate_types::Timestamp;
use rustls::pki_types::CertificateDer;
use x509_parser::extensions::GeneralName;
use x509_parser::oid_registry as oids;
use x509_parser::x509::SubjectPublicKeyInfo;

use crate::tls::folder::{FolderError, certificates, read_required};

/// How long nodes accept each other's certificates after they have expired (SEC-11).
pub const NODE_GRACE: Duration = Duration::from_secs(30 * 86_400);

/// The parts of an X.509 certificate that Quorate uses. Parsing a certificate does not verify it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Certificate {
    /// The short name: the last common name, or else the first subject alternative name.
    pub name: String,
    /// The full distinguished name.
    pub subject: Subject,
    /// The host names and addresses for which it is valid.
    pub hosts: Vec<String>,
    /// The role that its SPIFFE ID grants in the cluster of `domain`.
    pub role: CertificateRole,
    /// The trust domain of its SPIFFE ID. Empty for a client.
    pub domain: String,
    /// Whether it is a CA.
    pub is_authority: bool,
    /// The short name of its CA.
    pub issuer: String,
    /// The start of its validity period.
    pub begins: Timestamp,
    /// The end of its validity period.
    pub ends: Timestamp,
    /// Identifies its public key.
    pub fingerprint: Fingerprint,
}

/// The SPIFFE ID of a role, or `None` for a client.
pub(crate) fn role_uri(domain: &str, role: CertificateRole) -> Option<String> {
    match role {
        CertificateRole::Node => Some(format!("spiffe://{domain}/quorate/node")),
        CertificateRole::Admin => Some(format!("spiffe://{domain}/quorate/admin")),
        CertificateRole::Client => None,
    }
}

fn parse_role(uri: &str) -> Option<(CertificateRole, &str)> {
    let (domain, _path) = uri.strip_prefix("spiffe://")?.split_once('/')?;
    let mut roles = [CertificateRole::Node, CertificateRole::Admin].into_iter();
    let role = roles.find(|role| role_uri(domain, *role).as_deref() == Some(uri))?;
    Some((role, domain))
}

fn host(name: &GeneralName<'_>) -> Option<String> {
    match name {
        GeneralName::DNSName(text) => Some((*text).to_owned()),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
            let address = v4.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from));
            Some(address.ok()?.to_string())
        }
        _ => None,
    }
}

/// Hashes the part of a public key that does not depend on its encoding: the x coordinate of an elliptic curve point,
/// which may or may not be compressed, or the modulus of an RSA key. Returns `None` if the key is malformed.
fn key_fingerprint(key: &SubjectPublicKeyInfo<'_>) -> Option<Fingerprint> {
    let algorithm = &key.algorithm.algorithm;
    let bytes: &[u8] = &key.subject_public_key.data;

    if *algorithm == oids::OID_KEY_TYPE_EC_PUBLIC_KEY {
        let x = match bytes.split_first()? {
            // A compressed point starts with 2 or 3 and contains only x. An uncompressed one contains x and y.
            (2 | 3, x) => x,
            (_, x_and_y) => &x_and_y[..x_and_y.len() / 2],
        };
        return Some(Fingerprint::of(x));
    }

    if [oids::OID_PKCS1_RSAENCRYPTION, oids::OID_PKCS1_RSASSAPSS].contains(algorithm) {
        let modulus = DerElement::parse(bytes)?.children()?.first()?.content;
        let start = modulus.iter().position(|byte| *byte != 0)?;
        return Some(Fingerprint::of(&modulus[start..]));
    }

    Some(Fingerprint::of(bytes))
}

/// The fingerprints of all keys in a chain. Returns `None` if any key is unreadable, because it might be a revoked one.
pub(crate) fn chain_fingerprints<'a>(
    chain: impl IntoIterator<Item = &'a CertificateDer<'a>>,
) -> Option<Vec<Fingerprint>> {
    let fingerprints = chain.into_iter().map(|der| {
        let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
        key_fingerprint(certificate.public_key())
    });
    fingerprints.collect()
}

impl Certificate {
    pub(crate) fn parse(der: &CertificateDer<'_>) -> Option<Self> {
        let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
        let extension = certificate.subject_alternative_name().ok()?;
        let names = extension.map_or(&[][..], |extension| &extension.value.general_names);
        let mut alternative_names = names.iter().filter_map(|name| match name {
            GeneralName::URI(text) | GeneralName::RFC822Name(text) => Some((*text).to_owned()),
            other => host(other),
        });

        let spiffe_id = names.iter().find_map(|name| match name {
            GeneralName::URI(uri) => parse_role(uri),
            _ => None,
        });
        let (role, domain) = spiffe_id.unwrap_or((CertificateRole::Client, ""));

        let subject = Subject::from_der(certificate.subject().as_raw())?;
        let issuer = Subject::from_der(certificate.issuer().as_raw())?;
        let time = |at: x509_parser::time::ASN1Time| {
            Timestamp::from_millis(at.timestamp().saturating_mul(1_000))
        };

        Some(Self {
            name: subject
                .common_name()
                .map(str::to_owned)
                .or_else(|| alternative_names.next())
                .unwrap_or_default(),
            subject,
            hosts: names.iter().filter_map(host).collect(),
            role,
            domain: domain.to_owned(),
            is_authority: certificate.is_ca(),
            issuer: issuer
                .common_name()
                .map_or_else(|| issuer.to_string(), str::to_owned),
            begins: time(certificate.validity().not_before),
            ends: time(certificate.validity().not_after),
            fingerprint: key_fingerprint(certificate.public_key())?,
        })
    }

    /// Reads all certificates in a PEM file. The result is never empty.
    ///
    /// # Errors
    /// The file cannot be read, or has no certificate.
    pub fn read_all(file: &Path) -> Result<Vec<Self>, FolderError> {
        let ders = certificates(file, &read_required(file)?)?;
        let certificates: Option<Vec<_>> = ders.iter().map(Self::parse).collect();
        certificates.ok_or_else(|| FolderError::new(file, "it has a malformed certificate"))
    }

    /// Its role in the cluster with this trust domain. A node or an administrator of another cluster is only a client.
    pub(crate) fn role_in(&self, domain: &str) -> CertificateRole {
        if self.domain == domain {
            self.role
        } else {
            CertificateRole::Client
        }
    }

    /// Whether it is valid for a host name or an IP address.
    pub fn is_for(&self, host: &str) -> bool {
        let host = host.trim_matches(['[', ']']);
        let wildcard = host.split_once('.').map(|(_, rest)| format!("*.{rest}"));
        let mut hosts = self.hosts.iter();
        hosts.any(|name| name.eq_ignore_ascii_case(host) || wildcard.as_ref() == Some(name))
    }

    /// Whether nodes accept this certificate from each other at the given cluster time. They do so until [`NODE_GRACE`]
    /// after it has expired. If the time is unknown, the validity period is not checked (SEC-11).
    pub(crate) fn is_valid_between_nodes_at(&self, time: Option<Timestamp>) -> bool {
        let last = self
            .ends
            .millis()
            .saturating_add(NODE_GRACE.as_millis() as i64);
        time.is_none_or(|now| (self.begins.millis()..=last).contains(&now.millis()))
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{KeyPair, PublicKeyData};
    use x509_parser::prelude::FromDer;

    use super::*;

    #[test]
    fn a_compressed_point_has_the_same_fingerprint() {
        let key_pair = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let der = key_pair.subject_public_key_info();
        let (_, mut key) = SubjectPublicKeyInfo::from_der(&der).unwrap();
        let uncompressed = key_fingerprint(&key).unwrap();

        key.subject_public_key.data = [&[2], &key.subject_public_key.data[1..33]].concat().into();

        assert_eq!(key_fingerprint(&key), Some(uncompressed));
    }
}
