//! What a certificate says.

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

/// The parts of an X.509 certificate that matter here. Parsing one verifies nothing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Certificate {
    /// Its short name: the last common name, or else the first alternative name.
    pub name: String,
    /// Its full name.
    pub subject: Subject,
    /// The host names and addresses for which it is valid.
    pub hosts: Vec<String>,
    /// What its SPIFFE id makes it in the cluster of the domain.
    pub role: CertificateRole,
    /// The trust domain of that id; empty for a client.
    pub domain: String,
    /// Whether it signs others.
    pub is_authority: bool,
    /// The short name of its CA.
    pub issuer: String,
    /// The beginning of its validity.
    pub begins: Timestamp,
    /// The end of its validity.
    pub ends: Timestamp,
    /// Identifies its public key.
    pub fingerprint: Fingerprint,
}

/// The SPIFFE id of a role; `None` for a client.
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
    let role = roles.find(|it| role_uri(domain, *it).as_deref() == Some(uri))?;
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

/// Hashes the part of a public key that stays the same however its holder encodes it: the x coordinate of a point, which may
/// be compressed or not, or the modulus of an RSA key. Returns `None` if the key is malformed.
fn key_fingerprint(key: &SubjectPublicKeyInfo<'_>) -> Option<Fingerprint> {
    let algorithm = &key.algorithm.algorithm;
    let bytes: &[u8] = &key.subject_public_key.data;

    if *algorithm == oids::OID_KEY_TYPE_EC_PUBLIC_KEY {
        let x = match bytes.split_first()? {
            (2 | 3, x) => x,
            (_, both) => &both[..both.len() / 2],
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

/// The fingerprints of all keys in a chain. Returns `None` if one cannot be read: it might be a revoked one.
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
        let (_, parsed) = x509_parser::parse_x509_certificate(der).ok()?;
        let extension = parsed.subject_alternative_name().ok()?;
        let names = extension.map_or(&[][..], |it| &it.value.general_names);
        let mut texts = names.iter().filter_map(|name| match name {
            GeneralName::URI(text) | GeneralName::RFC822Name(text) => Some((*text).to_owned()),
            other => host(other),
        });
        let found = names.iter().find_map(|name| match name {
            GeneralName::URI(uri) => parse_role(uri),
            _ => None,
        });
        let (role, domain) = found.unwrap_or((CertificateRole::Client, ""));
        let subject = Subject::from_der(parsed.subject().as_raw())?;
        let issuer = Subject::from_der(parsed.issuer().as_raw())?;
        let time = |at: x509_parser::time::ASN1Time| {
            Timestamp::from_millis(at.timestamp().saturating_mul(1_000))
        };
        Some(Self {
            name: subject
                .common_name()
                .map(str::to_owned)
                .or_else(|| texts.next())
                .unwrap_or_default(),
            subject,
            hosts: names.iter().filter_map(host).collect(),
            role,
            domain: domain.to_owned(),
            is_authority: parsed.is_ca(),
            issuer: issuer
                .common_name()
                .map_or_else(|| issuer.to_string(), str::to_owned),
            begins: time(parsed.validity().not_before),
            ends: time(parsed.validity().not_after),
            fingerprint: key_fingerprint(parsed.public_key())?,
        })
    }

    /// Reads all certificates of a PEM file: at least one.
    ///
    /// # Errors
    /// The file cannot be read, or has no certificate.
    pub fn read_all(file: &Path) -> Result<Vec<Self>, FolderError> {
        let all = certificates(file, &read_required(file)?)?;
        let parsed: Option<Vec<_>> = all.iter().map(Self::parse).collect();
        parsed.ok_or_else(|| FolderError::new(file, "it has a malformed certificate"))
    }

    /// Its role in the cluster of a domain. A node or an administrator of another cluster is only a client.
    pub(crate) fn role_in(&self, domain: &str) -> CertificateRole {
        if self.domain == domain {
            self.role
        } else {
            CertificateRole::Client
        }
    }

    /// Whether clients accept it for a host name or an address.
    pub fn is_for(&self, host: &str) -> bool {
        let wanted = host.trim_matches(['[', ']']);
        let wildcard = wanted.split_once('.').map(|(_, rest)| format!("*.{rest}"));
        let mut hosts = self.hosts.iter();
        hosts.any(|own| own.eq_ignore_ascii_case(wanted) || wildcard.as_ref() == Some(own))
    }

    /// Whether nodes accept it from each other at the cluster's time. While that is unknown, any date will do (SEC-11).
    pub(crate) fn serves_nodes_at(&self, time: Option<Timestamp>) -> bool {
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
