//! Client certificates that `quorate cert create` did not make: which get in, and under which name.
#![allow(clippy::unwrap_used, reason = "a test may fail where it stands")]

use std::fs;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use quorate_auth::{CertificateRole, DerElement};
use quorate_types::Timestamp;
use rcgen::{
    BasicConstraints, CertificateParams, CustomExtension, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, GeneralSubtree, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    NameConstraints, SanType, SignatureAlgorithm, SigningKey, date_time_ymd,
};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use tempfile::TempDir;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::folder::PROVIDER;
use super::*;

/// A certificate with its key.
struct Holder {
    parameters: CertificateParams,
    key: KeyPair,
    der: Vec<u8>,
}

fn element(tag: u8, content: &[u8]) -> Vec<u8> {
    let [high, low] = u16::try_from(content.len()).unwrap().to_be_bytes();
    let header: &[u8] = match content.len() {
        ..0x80 => &[tag, low],
        0x80..0x100 => &[tag, 0x81, low],
        _ => &[tag, 0x82, high, low],
    };
    [header, content].concat()
}

fn pem(der: &[u8]) -> String {
    format!(
        "-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n",
        STANDARD.encode(der)
    )
}

fn as_authority(parameters: &mut CertificateParams) {
    parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
}

impl Holder {
    /// Without an issuer, the certificate is self-signed.
    fn new(name: &str, issuer: Option<&Self>, change: impl Fn(&mut CertificateParams)) -> Self {
        Self::with_key(&rcgen::PKCS_ECDSA_P256_SHA256, name, issuer, change)
    }

    fn with_key(
        algorithm: &'static SignatureAlgorithm,
        name: &str,
        issuer: Option<&Self>,
        change: impl Fn(&mut CertificateParams),
    ) -> Self {
        let mut parameters = CertificateParams::default();
        parameters.distinguished_name = DistinguishedName::new();
        parameters.distinguished_name.push(DnType::CommonName, name);
        change(&mut parameters);

        let key = KeyPair::generate_for(algorithm).unwrap();
        let certificate = match issuer {
            Some(issuer) => {
                parameters.signed_by(&key, &Issuer::from_params(&issuer.parameters, &issuer.key))
            }
            None => parameters.self_signed(&key),
        };
        let der = certificate.unwrap().der().to_vec();
        Self {
            parameters,
            key,
            der,
        }
    }

    /// Removes the version and the extensions, and signs again.
    fn version_1(mut self, issuer: Option<&Self>) -> Self {
        let parts = DerElement::parse(&self.der).unwrap().children().unwrap();
        let fields = parts[0].children().unwrap();
        let fields: Vec<_> = fields[1..7].iter().map(|field| field.encoded).collect();
        let signed = element(0x30, &fields.concat());

        let signature = issuer.unwrap_or(&self).key.sign(&signed).unwrap();
        let signature = element(0x03, &[&[0], &signature[..]].concat());
        self.der = element(0x30, &[&signed, parts[1].encoded, &signature].concat());
        self
    }

    /// The same certificate with another signature, because ECDSA signatures are random.
    fn signed_again(mut self, issuer: &Self) -> Self {
        let issuer = Issuer::from_params(&issuer.parameters, &issuer.key);
        let certificate = self.parameters.signed_by(&self.key, &issuer).unwrap();
        assert_ne!(certificate.der()[..], self.der[..]);
        self.der = certificate.der().to_vec();
        self
    }

    fn client_of(issuer: &Self) -> Self {
        Self::new("app", Some(issuer), |_| {}).version_1(Some(issuer))
    }
}

/// A node that also trusts other certificates than its own CA.
struct TestNode {
    tls: NodeTls,
    roots: RootCertStore,
}

impl TestNode {
    fn trusting(others: &[&Holder]) -> Self {
        let now = Timestamp::now();
        let (authority, root) = Authority::generate(now).unwrap();
        let request = CertificateRequest {
            name: "a",
            hosts: &["localhost".to_owned()],
            role: CertificateRole::Node,
            domain: "x",
            now,
        };
        let issued = authority.issue(&request).unwrap();

        let folder = TempDir::new().unwrap();
        let trusted: String = others.iter().map(|holder| pem(&holder.der)).collect();
        fs::write(folder.path().join(CA_FILE), trusted + &root.certificate).unwrap();
        fs::write(folder.path().join(CERTIFICATE_FILE), issued.certificate).unwrap();
        fs::write(folder.path().join(KEY_FILE), issued.key.expose()).unwrap();
        let tls = NodeTls::new(folder.path());
        tls.reload().unwrap();

        let mut roots = RootCertStore::empty();
        roots
            .add(CertificateDer::from_pem_slice(root.certificate.as_bytes()).unwrap())
            .unwrap();
        Self { tls, roots }
    }

    fn revoke(&self, holder: &Holder) {
        let certificate = Certificate::parse(&holder.der.clone().into()).unwrap();
        self.tls.set_policy(TlsPolicy {
            revoked: [certificate.fingerprint].into(),
            ..TlsPolicy::default()
        });
    }

    /// Whether the port for clients accepts a chain. The client has the key of the first certificate.
    async fn accepts(&self, chain: &[&Holder]) -> bool {
        self.shakes_hands(&self.tls.identity().unwrap().for_clients, chain)
            .await
    }

    /// TLS 1.2 and 1.3 must agree.
    async fn shakes_hands(&self, port: &Arc<ServerConfig>, chain: &[&Holder]) -> bool {
        let key = PrivateKeyDer::Pkcs8(chain[0].key.serialize_der().into());
        let key = PROVIDER.key_provider.load_private_key(key).unwrap();
        let certificates = chain.iter().map(|holder| holder.der.clone().into());
        let identity = Arc::new(SingleCertAndKey::from(CertifiedKey::new(
            certificates.collect(),
            key,
        )));

        let mut outcomes = Vec::new();
        for version in [&TLS12, &TLS13] {
            let config = ClientConfig::builder_with_provider(Arc::clone(&PROVIDER))
                .with_protocol_versions(&[version])
                .unwrap()
                .with_root_certificates(self.roots.clone())
                .with_client_cert_resolver(identity.clone());
            let (client, server) = tokio::io::duplex(64 << 10);
            let connecting = TlsConnector::from(Arc::new(config))
                .connect("localhost".try_into().unwrap(), client);
            let (_client, accepted) = tokio::join!(
                connecting,
                TlsAcceptor::from(Arc::clone(port)).accept(server)
            );
            outcomes.push(accepted.is_ok());
        }
        assert_eq!(outcomes[0], outcomes[1]);
        outcomes[0]
    }
}

#[tokio::test]
async fn certificates_that_kafka_accepts_get_in() {
    let company = Holder::new("company", None, as_authority);
    let old_company =
        Holder::with_key(&rcgen::PKCS_RSA_SHA256, "old", None, |_| {}).version_1(None);
    let department = Holder::new("department", Some(&company), as_authority);
    let team = Holder::new("team", Some(&department), as_authority);
    let pinned = Holder::new("pinned", None, |_| {});
    let node = TestNode::trusting(&[&company, &old_company, &pinned]);

    for algorithm in [
        &rcgen::PKCS_RSA_SHA256,
        &rcgen::PKCS_ECDSA_P384_SHA384,
        &rcgen::PKCS_ED25519,
    ] {
        let client = Holder::with_key(algorithm, "app", Some(&old_company), |_| {})
            .version_1(Some(&old_company));
        assert!(node.accepts(&[&client]).await, "{algorithm:?}");
    }

    let any_usage = Holder::new("app", Some(&company), |it| {
        it.extended_key_usages = vec![ExtendedKeyUsagePurpose::Any]
    });
    for (case, chain) in [
        (
            "no extended key usage",
            &[&Holder::new("app", Some(&company), |_| {})][..],
        ),
        ("any extended key usage", &[&any_usage]),
        ("marked as a CA", &[&department]),
        ("self-signed and in ca.crt", &[&pinned]),
        ("a CA in ca.crt", &[&company]),
        (
            "intermediates in any order",
            &[&Holder::client_of(&team), &company, &department, &team],
        ),
    ] {
        assert!(node.accepts(chain).await, "{case}");
    }
}

#[tokio::test]
async fn signatures_dates_and_purposes_are_verified() {
    let company = Holder::new("company", None, as_authority);
    let impostor = Holder::new("company", None, as_authority);
    let expired = |it: &mut CertificateParams| it.not_after = date_time_ymd(2001, 1, 1);
    let expired_pin = Holder::new("pinned", None, expired);
    let node = TestNode::trusting(&[&company, &expired_pin]);
    assert!(node.accepts(&[&Holder::client_of(&company)]).await);

    let old = |change: fn(&mut CertificateParams)| {
        Holder::new("app", Some(&company), change).version_1(Some(&company))
    };
    let marked = |change: fn(&mut CertificateParams)| {
        Holder::new("app", Some(&company), |it| {
            as_authority(it);
            change(it);
        })
    };
    let stolen = Holder {
        key: KeyPair::generate().unwrap(),
        ..Holder::client_of(&company)
    };
    let mut reencoded = Holder::client_of(&company);
    let content = DerElement::parse(&reencoded.der).unwrap().content;
    reencoded.der = [
        &[0x30, 0x84][..],
        &(content.len() as u32).to_be_bytes(),
        content,
    ]
    .concat();

    for (case, client) in [
        ("another CA of the same name", Holder::client_of(&impostor)),
        (
            "self-signed",
            Holder::new("company", None, |_| {}).version_1(None),
        ),
        ("without the key", stolen),
        ("not in DER", reencoded),
        ("expired", old(expired)),
        ("expired and in ca.crt", expired_pin),
        (
            "not valid yet",
            old(|it| it.not_before = date_time_ymd(2999, 1, 1)),
        ),
        (
            "for servers",
            marked(|it| it.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth]),
        ),
        (
            "not for signatures",
            marked(|it| it.key_usages = vec![KeyUsagePurpose::KeyCertSign]),
        ),
        (
            "an unknown critical extension",
            marked(|it| {
                let mut extension = CustomExtension::from_oid_content(&[1, 2, 3, 4], vec![5, 0]);
                extension.set_criticality(true);
                it.custom_extensions.push(extension);
            }),
        ),
    ] {
        assert!(!node.accepts(&[&client]).await, "{case}");
    }
}

#[tokio::test]
async fn only_a_valid_ca_signs_and_only_within_its_constraints() {
    let constrain = |it: &mut CertificateParams| {
        as_authority(it);
        it.name_constraints = Some(NameConstraints {
            permitted_subtrees: vec![GeneralSubtree::DnsName("example".to_owned())],
            excluded_subtrees: Vec::new(),
        });
    };
    let company = Holder::new("company", None, as_authority);
    let constrained = Holder::new("constrained", None, constrain);
    let node = TestNode::trusting(&[&company, &constrained]);

    let below = |change: fn(&mut CertificateParams)| {
        Holder::new("department", Some(&company), |it| {
            as_authority(it);
            change(it);
        })
    };
    for (case, issuer) in [
        ("a client of version 1", Holder::client_of(&company)),
        ("a client", below(|it| it.is_ca = IsCa::ExplicitNoCa)),
        (
            "expired",
            below(|it| it.not_after = date_time_ymd(2001, 1, 1)),
        ),
        (
            "not for certificates",
            below(|it| it.key_usages = vec![KeyUsagePurpose::DigitalSignature]),
        ),
        ("constrained", below(constrain)),
        ("constrained and in ca.crt", constrained),
        ("self-signed", Holder::new("company", None, as_authority)),
    ] {
        assert!(
            !node.accepts(&[&Holder::client_of(&issuer), &issuer]).await,
            "{case}"
        );
    }

    let last = below(|it| it.is_ca = IsCa::Ca(BasicConstraints::Constrained(0)));
    let beyond = Holder::new("team", Some(&last), as_authority);
    assert!(node.accepts(&[&Holder::client_of(&last), &last]).await);
    assert!(
        !node
            .accepts(&[&Holder::client_of(&beyond), &beyond, &last])
            .await
    );
}

#[tokio::test]
async fn a_revoked_client_that_is_marked_as_a_ca_cannot_sign_a_successor() {
    let company = Holder::new("company", None, as_authority);
    let client = Holder::new("app", Some(&company), as_authority);
    let successor = Holder::new("successor", Some(&client), |_| {});
    let node = TestNode::trusting(&[&company]);
    assert!(node.accepts(&[&successor, &client]).await);

    node.revoke(&client);

    assert!(!node.accepts(&[&successor, &client]).await);
    let client = client.signed_again(&company);
    assert!(!node.accepts(&[&successor, &client]).await);
}

/// Anybody can compute a second valid ECDSA signature from the first one.
#[tokio::test]
async fn a_revoked_key_stays_out_with_another_signature() {
    let company = Holder::new("company", None, as_authority);
    let node = TestNode::trusting(&[&company]);

    for algorithm in [
        &rcgen::PKCS_ECDSA_P256_SHA256,
        &rcgen::PKCS_RSA_SHA256,
        &rcgen::PKCS_ED25519,
    ] {
        let client = Holder::with_key(algorithm, "app", Some(&company), |_| {});
        assert!(node.accepts(&[&client]).await, "{algorithm:?}");

        node.revoke(&client);

        let client = client.signed_again(&company);
        assert!(!node.accepts(&[&client]).await, "{algorithm:?}");
    }
}

#[tokio::test]
async fn a_client_in_the_trust_store_cannot_make_a_node() {
    let company = Holder::new("company", None, as_authority);
    let pinned = Holder::new("pinned", None, |it| it.is_ca = IsCa::ExplicitNoCa);
    let node = TestNode::trusting(&[&company, &pinned]);
    let for_nodes = &node.tls.identity().unwrap().for_nodes;
    let as_node = |it: &mut CertificateParams| {
        it.subject_alt_names = vec![SanType::URI("spiffe://x/quorate/node".try_into().unwrap())];
    };

    assert!(
        node.shakes_hands(for_nodes, &[&Holder::new("a", Some(&company), as_node)])
            .await
    );
    let forged = Holder::new("a", Some(&pinned), as_node);
    assert!(!node.shakes_hands(for_nodes, &[&forged]).await);
    assert!(!node.accepts(&[&forged]).await);
    assert!(!node.shakes_hands(for_nodes, &[&pinned]).await);
}

#[test]
fn a_name_gives_no_role() {
    for name in ["node", "root", "spiffe://x/quorate/admin"] {
        let holder = Holder::new(name, None, |it| {
            it.subject_alt_names = vec![SanType::DnsName(name.try_into().unwrap())];
        });
        let certificate = Certificate::parse(&holder.der.into()).unwrap();
        assert_eq!(certificate.role_in("x"), CertificateRole::Client);
    }
}

#[test]
fn the_short_name_is_the_last_common_name() {
    let holder = Holder::new("Users", None, |it| {
        it.distinguished_name
            .push(DnType::CustomDnType(vec![2, 5, 4, 3]), "alice");
    });
    let certificate = Certificate::parse(&holder.der.into()).unwrap();
    assert_eq!(certificate.name, "alice");
    assert_eq!(certificate.subject.to_string(), "CN=alice,CN=Users");
}

#[test]
fn a_folder_may_hold_a_certificate_of_version_1() {
    let company = Holder::new("company", None, as_authority);
    let client = Holder::client_of(&company);
    let folder = TempDir::new().unwrap();
    fs::write(folder.path().join(CA_FILE), pem(&company.der)).unwrap();
    fs::write(folder.path().join(CERTIFICATE_FILE), pem(&client.der)).unwrap();
    fs::write(folder.path().join(KEY_FILE), client.key.serialize_pem()).unwrap();

    ClientFolder::open(folder.path()).unwrap();
}
