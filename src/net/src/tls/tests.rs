#![allow(clippy::unwrap_used, reason = "a test may fail where it stands")]

use std::fs;
use std::io;
use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use futures::StreamExt;
use quorate_auth::{CertificateRole, Mode};
use quorate_types::{Endpoint, Timestamp};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::time::timeout;
use tonic::transport::server::Connected;

use super::*;
use crate::connector::dial::DialHistory;
use crate::{Conn, ConnectionLimits, Handshakes, Transport, accept};

use CertificateRole::{Admin, Client, Node};

const PATIENCE: Duration = Duration::from_secs(20);

struct TestAuthority(Authority, String);

fn days_ago(days: i64) -> Timestamp {
    Timestamp::from_millis(Timestamp::now().millis() - days * 86_400_000)
}

impl TestAuthority {
    fn new() -> Self {
        let (authority, own) = Authority::generate(days_ago(1_000)).unwrap();
        Self(authority, own.certificate)
    }

    /// A folder with a certificate for 127.0.0.1 that was made `age` days ago.
    fn folder(&self, role: CertificateRole, domain: &str, age: i64) -> TempDir {
        let request = CertificateRequest {
            name: "a",
            hosts: &["127.0.0.1".to_owned()],
            role,
            domain,
            now: days_ago(age),
        };
        let (issued, folder) = (self.0.issue(&request).unwrap(), TempDir::new().unwrap());
        fs::write(folder.path().join(CA_FILE), &self.1).unwrap();
        fs::write(folder.path().join(CERTIFICATE_FILE), issued.certificate).unwrap();
        fs::write(folder.path().join(KEY_FILE), issued.key.expose()).unwrap();
        folder
    }
}

fn copy(from: &TempDir, to: &TempDir, names: &[&str]) {
    for name in names {
        fs::copy(from.path().join(name), to.path().join(name)).unwrap();
    }
}

fn set_mode(tls: &NodeTls, mode: Mode) {
    tls.set_policy(TlsPolicy {
        mode: Some(mode),
        ..TlsPolicy::default()
    });
}

fn node(folder: &TempDir, mode: Mode) -> NodeTls {
    let tls = NodeTls::new(folder.path());
    tls.reload().unwrap();
    tls.set_clock(|| Some(Timestamp::now()));
    set_mode(&tls, mode);
    tls
}

/// A port that tells each caller what it takes it for, and then reads all that comes.
async fn serve(handshakes: Handshakes) -> Endpoint {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string().parse().unwrap();
    let limits = ConnectionLimits {
        connections: 100,
        idle: PATIENCE,
        first_byte: PATIENCE,
    };
    tokio::spawn(async move {
        let mut incoming = pin!(accept(listener, "test", limits, handshakes, None));
        while let Some(Ok(mut connection)) = incoming.next().await {
            tokio::spawn(async move {
                let peer = connection.connect_info();
                let seen = match peer.certificate {
                    Some((_, Node)) => b'n',
                    Some((_, Admin)) => b'a',
                    Some((_, Client)) => b'c',
                    None if peer.is_encrypted => b't',
                    None => b'p',
                };
                connection.write_u8(seen).await?;
                connection.flush().await?;
                tokio::io::copy(&mut connection, &mut tokio::io::sink()).await
            });
        }
    });
    address
}

/// What the port takes a caller for, or why there is no connection.
async fn call(transport: &Transport, port: &Endpoint) -> Result<(char, Conn), String> {
    let exchange = async {
        let mut conn = transport
            .open(port, &DialHistory::default(), PATIENCE)
            .await?;
        conn.write_all(b"G").await?;
        Ok((conn.read_u8().await?.into(), conn))
    };
    exchange
        .await
        .map_err(|error: std::io::Error| error.to_string())
}

async fn ends(mut conn: Conn) -> bool {
    timeout(PATIENCE / 2, conn.read_u8())
        .await
        .is_ok_and(|read| read.is_err())
}

#[tokio::test]
async fn each_port_accepts_its_own_certificates() {
    let (ours, theirs) = (TestAuthority::new(), TestAuthority::new());
    let own = ours.folder(Node, "x", 0);
    let tls = node(&own, Mode::On);
    let ports = [
        serve(Handshakes::with_clients(tls.clone())).await,
        serve(Handshakes::with_nodes(tls.clone())).await,
    ];
    let (revoked, foreign, bare) = (
        ours.folder(Node, "x", 0),
        theirs.folder(Node, "x", 0),
        TempDir::new().unwrap(),
    );
    copy(&own, &foreign, &[CA_FILE]);
    copy(&own, &bare, &[CA_FILE]);
    let read = Certificate::read_all(&revoked.path().join(CERTIFICATE_FILE)).unwrap();
    let transport =
        |folder: &TempDir| Transport::Client(ClientFolder::open(folder.path()).unwrap());
    let (_, open) = call(&transport(&revoked), &ports[1]).await.unwrap();
    tls.set_policy(TlsPolicy {
        mode: Some(Mode::On),
        revoked: [read[0].fingerprint.clone()].into(),
    });
    assert!(ends(open).await);
    // What the port for clients and the port for nodes take the caller for.
    for (case, folder, expected) in [
        ("a node", ours.folder(Node, "x", 0), "nn"),
        ("an administrator", ours.folder(Admin, "x", 0), "a-"),
        ("a client", ours.folder(Client, "x", 0), "c-"),
        ("no certificate", bare, "t-"),
        ("a node of another cluster", ours.folder(Node, "y", 0), "c-"),
        (
            "an administrator of another cluster",
            ours.folder(Admin, "y", 0),
            "c-",
        ),
        ("expired 10 days ago", ours.folder(Node, "x", 810), "-n"),
        ("expired 40 days ago", ours.folder(Node, "x", 840), "--"),
        ("not valid yet", ours.folder(Node, "x", -2), "--"),
        ("another CA", foreign, "--"),
        ("revoked", revoked, "--"),
    ] {
        let mut seen = String::new();
        for port in &ports {
            seen.push(
                call(&transport(&folder), port)
                    .await
                    .map_or('-', |(role, _)| role),
            );
        }
        assert_eq!(seen, expected, "{case}");
    }
    assert_eq!(call(&Transport::Plaintext, &ports[0]).await.unwrap().0, 'p');
    assert!(call(&Transport::Plaintext, &ports[1]).await.is_err());
    assert_eq!(tls.failed_handshakes().len(), 1);
    let by_name = Endpoint {
        host: "localhost".to_owned(),
        ..ports[0].clone()
    };
    let why = call(&transport(&own), &by_name)
        .await
        .map(drop)
        .unwrap_err();
    assert!(why.contains("not valid for name"), "{why}");
}

#[tokio::test]
async fn a_node_finds_out_that_its_certificate_is_revoked() {
    let authority = TestAuthority::new();
    let folders = [(); 2].map(|()| authority.folder(Node, "x", 0));
    let caller = node(&folders[0], Mode::On);
    let callee = node(&folders[1], Mode::On);
    let port = serve(Handshakes::with_nodes(callee.clone())).await;
    assert_eq!(caller.rejection_by(&port).await, None);

    let [certificate, _] = caller.certificates().unwrap();
    callee.set_policy(TlsPolicy {
        mode: Some(Mode::On),
        revoked: [certificate.fingerprint].into(),
    });
    assert_eq!(caller.rejection_by(&port).await, Some("is revoked"));
}

#[test]
fn credentials_in_a_subdirectory_are_a_problem_until_they_are_moved() {
    let issued = TestAuthority::new().folder(Node, "x", 0);
    let own = TempDir::new().unwrap();
    let nested = own.path().join("node1");
    fs::create_dir(&nested).unwrap();
    let tls = NodeTls::new(own.path());
    assert_eq!(tls.reload(), Ok(false));

    let names = [CA_FILE, CERTIFICATE_FILE, KEY_FILE];
    for name in names {
        fs::copy(issued.path().join(name), nested.join(name)).unwrap();
    }
    let error = tls.reload().unwrap_err();
    assert!(error.to_string().contains("node1/tls.crt"), "{error}");
    assert!(error.remedy().unwrap().starts_with("move"));
    assert_eq!(tls.problem(), Some(error));

    copy(&issued, &own, &names);
    assert_eq!((tls.reload(), tls.problem()), (Ok(true), None));
}

#[test]
fn a_denied_read_has_its_own_remedy() {
    let remedy =
        |kind: io::ErrorKind| FolderError::unreadable(Path::new(CA_FILE), &kind.into()).remedy();
    assert!(
        remedy(io::ErrorKind::PermissionDenied)
            .unwrap()
            .contains("readable")
    );
    assert_eq!(remedy(io::ErrorKind::IsADirectory), None);
}

#[test]
fn a_new_set_of_files_is_used_whole_or_not_at_all() {
    let (ours, theirs) = (TestAuthority::new(), TestAuthority::new());
    let (own, next) = (ours.folder(Node, "x", 0), ours.folder(Node, "x", 0));
    let tls = node(&own, Mode::On);
    let first = tls.certificates();
    let both = &[CERTIFICATE_FILE, KEY_FILE][..];
    for (wrong, names, says) in [
        (
            ours.folder(Node, "x", 0),
            &[CERTIFICATE_FILE][..],
            "tls.key cannot be used: the key does not match the certificate",
        ),
        (
            theirs.folder(Node, "x", 0),
            both,
            "not signed by a CA in ca.crt",
        ),
        (ours.folder(Client, "x", 0), both, "not a node certificate"),
        (ours.folder(Node, "y", 0), both, "another cluster"),
        (ours.folder(Node, "x", 810), both, "has expired"),
        (ours.folder(Node, "x", -2), both, "not valid yet"),
    ] {
        copy(&wrong, &own, names);
        let why = tls.reload().unwrap_err().to_string();
        assert!(why.contains(says), "{why}");
        assert_eq!(tls.certificates(), first);
    }
    copy(&next, &own, both);
    assert_eq!(
        (tls.reload(), tls.reload(), tls.problem()),
        (Ok(true), Ok(false), None)
    );
    assert_ne!(tls.certificates(), first);
    let expired = ours.folder(Node, "x", 810);
    assert_eq!(
        NodeTls::new(expired.path()).reload(),
        Ok(true),
        "a node starts with it"
    );
}

#[tokio::test]
async fn nodes_change_to_tls_when_both_have_a_certificate_and_never_back() {
    let authority = TestAuthority::new();
    let (own, other) = (authority.folder(Node, "x", 0), TempDir::new().unwrap());
    let (caller, callee) = (node(&own, Mode::Trial), node(&other, Mode::Trial));
    let (port, transport) = (
        serve(Handshakes::with_nodes(callee.clone())).await,
        Transport::Node(caller.clone()),
    );
    let (seen, plaintext) = call(&transport, &port).await.unwrap();
    assert_eq!(seen, 'p');
    let newcomer = NodeTls::new(own.path());
    newcomer.reload().unwrap();
    assert!(
        call(&Transport::Node(newcomer), &port).await.is_err(),
        "it does not know the mode"
    );

    copy(&own, &other, &[CA_FILE, CERTIFICATE_FILE, KEY_FILE]);
    callee.reload().unwrap();
    caller.probe(&port).await.unwrap();
    assert!(ends(plaintext).await);
    assert_eq!(call(&transport, &port).await.unwrap().0, 'n');
    assert!(!caller.may_fall_back(&port));

    let (_, intruder) = call(&Transport::Plaintext, &port).await.unwrap();
    set_mode(&callee, Mode::On);
    assert!(ends(intruder).await);
}

#[tokio::test]
async fn a_node_whose_certificate_is_refused_falls_back_while_security_is_off() {
    let (ours, theirs) = (TestAuthority::new(), TestAuthority::new());
    let (own, other) = (ours.folder(Node, "x", 0), theirs.folder(Node, "x", 0));
    fs::write(own.path().join(CA_FILE), ours.1 + &theirs.1).unwrap();
    let port = serve(Handshakes::with_nodes(node(&other, Mode::Off))).await;
    let caller = node(&own, Mode::Off);
    assert_eq!(
        call(&Transport::Node(caller.clone()), &port)
            .await
            .unwrap()
            .0,
        'p'
    );
    assert!(caller.probe(&port).await.is_err());
}

#[tokio::test]
async fn before_its_login_a_connection_is_read_only_so_far() {
    let folder = TestAuthority::new().folder(Node, "x", 0);
    let handshakes = Handshakes::with_clients(node(&folder, Mode::On));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().to_string().parse().unwrap();
    let mut incoming = crate::Incoming::new(listener, crate::ConnectionQuota::new("test", 9));
    let mut client = Conn::open(&port).await.unwrap();
    tokio::spawn(async move { client.write_all(&vec![0; 1 << 20]).await });
    let mut accepted = handshakes
        .complete(incoming.next(|| true).await, PATIENCE)
        .await
        .unwrap();
    accepted
        .stream
        .read_exact(&mut vec![0; 64 << 10])
        .await
        .unwrap();
    assert!(
        timeout(Duration::from_millis(50), accepted.stream.read_u8())
            .await
            .is_err()
    );
    accepted.peer.admit();
    accepted
        .stream
        .read_exact(&mut vec![0; 960 << 10])
        .await
        .unwrap();
}
