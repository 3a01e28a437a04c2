//! Credentials, the choice of a mechanism, and the errors of listeners that expect something else.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use kafka_protocol::messages::{
    MetadataRequest, SaslAuthenticateRequest, SaslAuthenticateResponse, SaslHandshakeRequest,
    SaslHandshakeResponse,
};
use quorate_auth::{ScramKeys, ScramMechanism, ScramRequest, Secret};
use quorate_link::{Connection, Connector, SourceClient, SourceErrorKind, SourceResult};
use quorate_net::loopback_host;
use quorate_types::Endpoint;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::join;
use tokio::net::TcpListener;

use super::fake::{Age, FakeBroker, empty_cluster, link};
use crate::link::connector::SourceConnector;

const SHA_256: &str = "SCRAM-SHA-256";
const SHA_512: &str = "SCRAM-SHA-512";
const WITH_PASSWORD: [(&str, &str); 2] = [("login", "alice:pass:word\n"), ("plaintext", "")];

struct Fixture {
    directory: TempDir,
    connector: SourceConnector,
    listener: TcpListener,
    address: Endpoint,
}

impl Fixture {
    /// The link has no directory if there are no files.
    async fn new(files: &[(&str, &str)]) -> Self {
        let directory = TempDir::new().unwrap();
        let host = loopback_host(1);
        let listener = TcpListener::bind((host.as_str(), 0)).await.unwrap();
        let port = listener.local_addr().unwrap().port();

        let fixture = Self {
            connector: SourceConnector::new(Some(directory.path().to_owned())),
            directory,
            listener,
            address: Endpoint { host, port },
        };
        for (name, content) in files {
            fixture.write(name, content);
        }
        fixture
    }

    fn write(&self, name: &str, content: &str) {
        let directory = self.directory.path().join(link().as_str());
        fs::create_dir_all(&directory).unwrap();
        fs::write(directory.join(name), content).unwrap();
    }

    async fn connect(&self) -> SourceResult<Box<dyn Connection>> {
        self.connector.connect(&link(), &self.address).await
    }

    async fn accept(&self) -> FakeBroker {
        let stream = Box::new(self.listener.accept().await.unwrap().0);
        let mut broker = FakeBroker { stream };
        broker.greet(Age::Current).await;
        broker
    }

    /// Accepts a connection, responds to its first bytes with `reply`, and closes it.
    async fn reject(&self, reply: &[u8]) {
        let mut stream = self.listener.accept().await.unwrap().0;
        stream.read_u8().await.unwrap();
        stream.write_all(reply).await.unwrap();
        stream.shutdown().await.unwrap();
        let _reset = stream.read_to_end(&mut Vec::new()).await;
    }
}

/// Expects a handshake for `expected`, which succeeds if that is one of `offered`.
async fn handshake(broker: &mut FakeBroker, expected: &str, offered: &[&'static str]) {
    let response = SaslHandshakeResponse::default()
        .with_error_code(if offered.contains(&expected) { 0 } else { 33 })
        .with_mechanisms(offered.iter().map(|name| (*name).into()).collect());
    let request = broker.serve::<SaslHandshakeRequest>(response).await;
    assert_eq!(request.mechanism.as_str(), expected);
}

/// Plays the server's part of SCRAM, with a session of a minute.
async fn scram(broker: &mut FakeBroker, mechanism: ScramMechanism, password: &str) {
    let (header, request) = broker.receive::<SaslAuthenticateRequest>().await;
    let first = ScramRequest::parse(&request.auth_bytes).unwrap();
    assert_eq!(first.user, "alice");
    let (challenge, message) = first.challenge(
        ScramKeys::derive(mechanism, &Secret::new(password), [1; 32]),
        "server",
    );
    let response = SaslAuthenticateResponse::default();
    broker
        .respond(&header, response.clone().with_auth_bytes(message.into()))
        .await;

    let (header, request) = broker.receive::<SaslAuthenticateRequest>().await;
    let response = match challenge.verify(&request.auth_bytes) {
        Some(message) => response
            .with_auth_bytes(message.into())
            .with_session_lifetime_ms(60_000),
        None => response
            .with_error_code(58)
            .with_error_message(Some("invalid credentials".into())),
    };
    broker.respond(&header, response).await;
}

#[track_caller]
fn assert_error<T>(result: SourceResult<T>, kind: SourceErrorKind, text: &str) {
    let error = result.err().expect("an error");
    assert!(
        error.kind == kind && error.message.contains(text),
        "{error:?}"
    );
}

#[tokio::test]
async fn a_node_without_credentials_does_not_fall_back_to_plaintext() {
    let fixture = Fixture::new(&[]).await;
    let connector = Arc::new(SourceConnector::new(None));
    let bootstrap = vec![fixture.address.clone()];
    let mut client = SourceClient::new(connector, link(), bootstrap, None).require_tls(true);

    let (result, _broker) = join!(client.metadata(None), fixture.accept());
    assert_error(result, SourceErrorKind::Login, "was created with TLS");
}

#[tokio::test]
async fn the_mechanism_that_works_is_found_and_remembered() {
    let fixture = Fixture::new(&WITH_PASSWORD).await;
    let attempt = async |mechanism: ScramMechanism, password| {
        let mut broker = fixture.accept().await;
        handshake(&mut broker, mechanism.name(), &[SHA_256, SHA_512]).await;
        scram(&mut broker, mechanism, password).await;
    };

    let script = async {
        attempt(ScramMechanism::Sha512, "other").await;
        attempt(ScramMechanism::Sha256, "pass:word").await;
    };
    assert!(join!(fixture.connect(), script).0.is_ok());
    assert!(
        join!(
            fixture.connect(),
            attempt(ScramMechanism::Sha256, "pass:word")
        )
        .0
        .is_ok()
    );

    let script = async {
        attempt(ScramMechanism::Sha256, "other").await;
        attempt(ScramMechanism::Sha512, "other").await;
    };
    assert_error(
        join!(fixture.connect(), script).0,
        SourceErrorKind::Login,
        "does not accept the link's password",
    );
}

#[tokio::test]
async fn a_session_is_renewed_with_the_current_password_before_it_expires() {
    let fixture = Fixture::new(&WITH_PASSWORD).await;
    let log_in = async |broker: &mut FakeBroker, password| {
        handshake(broker, SHA_512, &[SHA_512]).await;
        scram(broker, ScramMechanism::Sha512, password).await;
    };
    let (connection, mut broker) = join!(fixture.connect(), async {
        let mut broker = fixture.accept().await;
        log_in(&mut broker, "pass:word").await;
        broker
    });
    let mut connection = connection.unwrap();

    fixture.write("login", "alice:new");
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(50)).await;
    tokio::time::resume();

    let script = async {
        log_in(&mut broker, "new").await;
        broker.serve::<MetadataRequest>(empty_cluster()).await
    };
    join!(connection.metadata(None), script).0.unwrap();
    join!(
        connection.metadata(None),
        broker.serve::<MetadataRequest>(empty_cluster())
    )
    .0
    .unwrap();
}

#[tokio::test]
async fn a_broker_that_does_not_know_the_password_is_not_trusted() {
    let fixture = Fixture::new(&WITH_PASSWORD).await;
    let script = async {
        let mut broker = fixture.accept().await;
        handshake(&mut broker, SHA_512, &[SHA_512]).await;

        let (header, request) = broker.receive::<SaslAuthenticateRequest>().await;
        let (_, nonce) = str::from_utf8(&request.auth_bytes)
            .unwrap()
            .split_once("r=")
            .unwrap();
        let response = SaslAuthenticateResponse::default();
        broker
            .respond(
                &header,
                response
                    .clone()
                    .with_auth_bytes(format!("r={nonce}x,s=AAAA,i=4096").into()),
            )
            .await;
        broker.serve::<SaslAuthenticateRequest>(response).await;
    };
    assert_error(
        join!(fixture.connect(), script).0,
        SourceErrorKind::Login,
        "cannot be trusted",
    );
}

#[tokio::test]
async fn no_secret_is_sent_without_tls() {
    let fixture = Fixture::new(&WITH_PASSWORD).await;
    let script = async { handshake(&mut fixture.accept().await, SHA_512, &["PLAIN"]).await };
    assert_error(
        join!(fixture.connect(), script).0,
        SourceErrorKind::Login,
        "offers the SASL mechanisms PLAIN",
    );

    let fixture = Fixture::new(&[("token", "secret"), ("plaintext", "")]).await;
    assert_error(
        fixture.connect().await,
        SourceErrorKind::Login,
        "it needs TLS",
    );
}

#[tokio::test]
async fn a_listener_that_expects_something_else_is_recognized() {
    use SourceErrorKind::{Login, Malformed, Unreachable};

    let plaintext = Fixture::new(&[]).await;
    let tls = Fixture::new(&[("login", "alice:password")]).await;
    let cases: [(&Fixture, &[u8], _, &str); 5] = [
        (
            &plaintext,
            b"\x15\x03\x03\x00\x02\x02\x50",
            Login,
            "uses TLS, but the link does not",
        ),
        (&plaintext, b"", Unreachable, "if its listener uses TLS"),
        (
            &plaintext,
            b"HTTP/1.1 400 Bad Request",
            Malformed,
            "does not speak Kafka's protocol",
        ),
        (&tls, b"", Unreachable, "if its listener does not use TLS"),
        (&tls, b"\0\0\0\x08\0\0\0\0", Login, "not using TLS"),
    ];
    for (fixture, reply, kind, text) in cases {
        assert_error(
            join!(fixture.connect(), fixture.reject(reply)).0,
            kind,
            text,
        );
    }

    let (connection, broker) = join!(plaintext.connect(), plaintext.accept());
    drop(broker);
    assert_error(
        connection.unwrap().metadata(None).await,
        Unreachable,
        "if its listener requires SASL",
    );
}
