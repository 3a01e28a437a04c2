//! Logins on a node with security on: passwords that change, issuers that change their keys, and certificates.

use std::fs;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair};
use aws_lc_rs::{digest, hmac, pbkdf2};
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use bytes::Bytes;
use futures::StreamExt;
use futures::future::join_all;
use kafka_protocol::messages::alter_user_scram_credentials_request::ScramCredentialUpsertion;
use kafka_protocol::messages::*;
use parking_lot::Mutex;
use quorate_auth::{
    Acl, CertificateRole, Mode, Operation, Permission, Policy, Principal, Resource, ScramKeys,
    ScramMechanism, Secret,
};
use quorate_client::{Client, ClientOptions, Credentials, Detail, LockoutCheck};
use quorate_net::tls::{
    Authority, CA_FILE, CERTIFICATE_FILE, Certificate, CertificateRequest, KEY_FILE, NodeTls,
};
use quorate_net::{ConnectionLimits, Handshakes, accept};
use quorate_proto::v1;
use quorate_proto::v1::security_change::Change;
use quorate_types::{Endpoint, ErrorCode, Timestamp};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::tests::kafka::{KafkaClient, listener, text};
use crate::tests::{DEADLINE, Running, eventually, plan, reserve_port, start_with, stop};

const ITERATIONS: u32 = 4_096;

/// One node with security on. It also serves plaintext, and has the super user `root` with the password `root`.
pub(crate) struct SecureNode {
    pub(crate) running: Vec<Running>,
    pub(crate) kafka: Endpoint,
    pub(crate) admin: Client,
    pub(crate) grpc: Endpoint,
    root: TempDir,
}

fn client_with(folder: &Path, at: &Endpoint) -> Client {
    let credentials = Credentials::from_folder(folder).unwrap();
    Client::with_credentials(vec![at.clone()], ClientOptions::default(), credentials).unwrap()
}

impl SecureNode {
    pub(crate) async fn start() -> Self {
        Self::start_cluster(1).await
    }

    /// Starts a cluster of `count` nodes. The addresses are those of the first node.
    pub(crate) async fn start_cluster(count: u32) -> Self {
        let plan = plan(count);
        let hosts: Vec<_> = plan.iter().map(|(_, at, _)| at.host.clone()).collect();
        let root = TempDir::new().unwrap();
        let now = Timestamp::now();
        let (authority, own) = Authority::generate(now).unwrap();
        for (name, role) in [
            ("node", CertificateRole::Node),
            ("bob", CertificateRole::Client),
        ] {
            let issued = authority
                .issue(&CertificateRequest {
                    name,
                    hosts: &hosts,
                    role,
                    domain: "x",
                    now,
                })
                .unwrap();
            let folder = root.path().join(name);
            fs::create_dir(&folder).unwrap();
            fs::write(folder.join(CA_FILE), &own.certificate).unwrap();
            fs::write(folder.join(CERTIFICATE_FILE), issued.certificate).unwrap();
            fs::write(folder.join(KEY_FILE), issued.key.expose()).unwrap();
        }

        let (_, kafka) = reserve_port(&plan[0].1.host);
        let running = start_with(&plan, root.path(), |settings| {
            if settings.node_id == plan[0].0 {
                settings.kafka_listeners = vec![listener(&kafka)];
            }
            settings.default_replication_factor = 1;
            settings.rack = Some(format!("rack-{}", settings.node_id));
            settings.tls_dir = Some(root.path().join("node"));
        })
        .await;

        let grpc = plan[0].1.clone();
        let admin = client_with(&root.path().join("node"), &grpc);
        let policy = quorate_wire::policy_to_proto(Policy {
            is_tls_optional: true,
            ..Policy::new(Mode::On)
        });
        eventually("TLS is optional", async || {
            let altered = admin
                .alter_security([Change::SetPolicy(policy)], LockoutCheck::Skip)
                .await;
            altered.map_err(|error| error.to_string())
        })
        .await;

        let node = Self {
            running,
            kafka,
            admin,
            grpc,
            root,
        };
        node.create_user("root", true).await;
        node
    }

    /// The password is the name.
    pub(crate) async fn create_user(&self, name: &str, is_super: bool) {
        let keys = ScramKeys::derive(ScramMechanism::Sha256, &Secret::new(name), [1; 32]);
        let user = v1::UserPassword {
            name: name.to_owned(),
            keys: vec![quorate_wire::keys_to_proto(&keys)],
            is_super,
        };
        self.admin
            .alter_security([Change::CreateUser(user)], LockoutCheck::Enforce)
            .await
            .unwrap();
    }

    pub(crate) async fn connect_as(&self, name: &str) -> KafkaClient {
        plain(&self.kafka, name, name).await.unwrap()
    }

    /// Sets the SCRAM-SHA-512 password of `app` through Kafka's API.
    async fn set_password(&self, password: &str, salt: &[u8]) {
        let upsertion = ScramCredentialUpsertion::default()
            .with_name(text("app"))
            .with_mechanism(ScramMechanism::Sha512 as i8)
            .with_iterations(ITERATIONS.cast_signed())
            .with_salt(salt.to_vec().into())
            .with_salted_password(salted(password, salt).to_vec().into());
        let request = AlterUserScramCredentialsRequest::default().with_upsertions(vec![upsertion]);
        let response = self.connect_as("root").await.call(0, &request).await;
        assert_eq!(response.results[0].error_code, 0);
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum LoginFailure {
    /// Clients give up.
    Refused,
    /// Clients try again.
    Closed,
}

pub(crate) async fn is_closed(client: &KafkaClient) -> bool {
    let peeked = timeout(DEADLINE, client.stream.peek(&mut [0])).await;
    peeked.unwrap().unwrap_or(0) == 0
}

/// Sends the messages of a login. `next` gets the node's last answer, and returns `None` at the end.
async fn log_in(
    at: &Endpoint,
    mechanism: &str,
    mut next: impl FnMut(usize, &str) -> Option<String>,
) -> Result<KafkaClient, LoginFailure> {
    let mut client = KafkaClient::connect(at).await;
    let handshake = SaslHandshakeRequest::default().with_mechanism(text(mechanism));
    assert_eq!(client.call(1, &handshake).await.error_code, 0);

    let mut answer = Bytes::new();
    let mut step = 0;
    while let Some(message) = next(step, str::from_utf8(&answer).unwrap()) {
        client
            .send(
                1,
                &SaslAuthenticateRequest::default().with_auth_bytes(message.into()),
            )
            .await;
        if is_closed(&client).await {
            return Err(LoginFailure::Closed);
        }

        let response = client
            .receive::<SaslAuthenticateRequest>(1, step as i32 + 2)
            .await;
        if response.error_code != 0 {
            assert_eq!(
                response.error_code,
                ErrorCode::SaslAuthenticationFailed.number()
            );
            return Err(LoginFailure::Refused);
        }
        answer = response.auth_bytes;
        step += 1;
    }
    Ok(client)
}

async fn plain(at: &Endpoint, user: &str, password: &str) -> Result<KafkaClient, LoginFailure> {
    log_in(at, "PLAIN", |step, _| {
        (step == 0).then(|| format!("\0{user}\0{password}"))
    })
    .await
}

pub(crate) async fn bearer(at: &Endpoint, token: &str) -> Result<KafkaClient, LoginFailure> {
    let message = format!("n,,\x01auth=Bearer {token}\x01cluster=a\x01\x01");
    log_in(at, "OAUTHBEARER", |step, _| {
        (step == 0).then(|| message.clone())
    })
    .await
}

fn salted(password: &str, salt: &[u8]) -> [u8; 64] {
    let mut salted = [0; 64];
    let iterations = ITERATIONS.try_into().unwrap();
    pbkdf2::derive(
        pbkdf2::PBKDF2_HMAC_SHA512,
        iterations,
        salt,
        password.as_bytes(),
        &mut salted,
    );
    salted
}

/// Logs in as `app` with SCRAM-SHA-512.
async fn scram(at: &Endpoint, salted: &[u8]) -> Result<KafkaClient, LoginFailure> {
    const FIRST: &str = "n=app,r=nonce";
    let mac = |key: &[u8], message: &str| {
        hmac::sign(&hmac::Key::new(hmac::HMAC_SHA512, key), message.as_bytes())
    };

    log_in(at, "SCRAM-SHA-512", |step, challenge| match step {
        0 => Some(format!("n,,{FIRST}")),
        1 => {
            let last = format!("c=biws,{}", challenge.split(',').next().unwrap());
            let client_key = mac(salted, "Client Key");
            let stored_key = digest::digest(&digest::SHA512, client_key.as_ref());
            let signature = mac(stored_key.as_ref(), &format!("{FIRST},{challenge},{last}"));
            let proof: Vec<_> = client_key
                .as_ref()
                .iter()
                .zip(signature.as_ref())
                .map(|(a, b)| a ^ b)
                .collect();
            Some(format!("{last},p={}", STANDARD.encode(proof)))
        }
        _ => None,
    })
    .await
}

pub(crate) async fn is_served(client: &mut KafkaClient) -> bool {
    client.send(0, &DescribeClusterRequest::default()).await;
    !is_closed(client).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_keys_leave_connections_open_and_end_the_old_password() {
    let node = SecureNode::start().await;
    node.create_user("app", false).await;
    node.set_password("first", b"one").await;
    let mut open = plain(&node.kafka, "app", "first").await.unwrap();
    assert_eq!(
        plain(&node.kafka, "app", "second").await.err(),
        Some(LoginFailure::Refused)
    );

    node.set_password("second", b"two").await;
    assert!(is_served(&mut open).await);
    assert_eq!(
        plain(&node.kafka, "app", "first").await.err(),
        Some(LoginFailure::Refused)
    );
    plain(&node.kafka, "app", "second").await.unwrap();

    stop(node.running).await;
}

/// SEC-20. PLAIN has more outdated clients than the budget of checks could serve.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_with_the_old_password_do_not_keep_out_those_with_the_new_one() {
    let node = SecureNode::start().await;
    node.set_password("new", b"salt").await;
    let started = Instant::now();

    let at = &node.kafka;
    let refusals = &AtomicUsize::new(0);
    let outdated = (0..100).map(|number| async move {
        loop {
            let attempt = match number {
                ..15 => scram(at, b"old").await,
                _ => plain(at, "app", "old").await,
            };
            if attempt.err().unwrap() == LoginFailure::Refused {
                refusals.fetch_add(1, Ordering::Relaxed);
            }
            // The client's backoff.
            sleep(Duration::from_secs(1)).await;
        }
    });
    let current = async {
        eventually("a delayed refusal", async || {
            match refusals.load(Ordering::Relaxed) {
                6.. => Ok(()),
                count => Err(format!("{count} refusals")),
            }
        })
        .await;

        let salted = salted("new", b"salt");
        for _ in 0..8 {
            plain(at, "app", "new").await.unwrap();
            scram(at, &salted).await.unwrap();
        }
    };
    tokio::select! {
        _ = join_all(outdated) => unreachable!("outdated clients never give up"),
        () = current => {}
    }
    assert!(refusals.load(Ordering::Relaxed) as u64 <= 5 + started.elapsed().as_secs());

    stop(node.running).await;
}

/// An issuer of tokens that the nodes reach at another address than `iss`.
pub(crate) struct TestIssuer {
    pub(crate) url: String,
    /// `None` while it is down.
    keys: Arc<Mutex<Option<Vec<Value>>>>,
    fetches: Arc<AtomicUsize>,
    _server: JoinSet<()>,
}

const ISSUER_NAME: &str = "https://outside.test";

impl TestIssuer {
    pub(crate) async fn start(node: &SecureNode) -> Self {
        let tls = NodeTls::new(&node.root.path().join("node"));
        tls.reload().unwrap();
        let socket = TcpListener::bind((node.kafka.host.as_str(), 0))
            .await
            .unwrap();
        let url = format!("https://{}", socket.local_addr().unwrap());
        let discovery = json!({"issuer": ISSUER_NAME, "jwks_uri": format!("{url}/moved")});
        let keys = Arc::new(Mutex::new(None));
        let fetches = Arc::new(AtomicUsize::new(0));

        let respond = {
            let keys = Arc::clone(&keys);
            let fetches = Arc::clone(&fetches);
            move |path: &str| match (path, &*keys.lock()) {
                (_, None) => "503 Down\r\n\r\n".to_owned(),
                ("/moved", _) => "302 Found\r\nlocation: /keys\r\n\r\n".to_owned(),
                ("/keys", Some(keys)) => {
                    fetches.fetch_add(1, Ordering::Relaxed);
                    format!("200 OK\r\n\r\n{}", json!({ "keys": keys }))
                }
                _ => format!("200 OK\r\n\r\n{discovery}"),
            }
        };
        let mut server = JoinSet::new();
        server.spawn(async move {
            let limits = ConnectionLimits {
                connections: 100,
                idle: DEADLINE,
                first_byte: DEADLINE,
            };
            let mut incoming = pin!(accept(
                socket,
                "issuer",
                limits,
                Handshakes::with_clients(tls),
                None
            ));
            while let Some(Ok(connection)) = incoming.next().await {
                let mut connection = BufReader::new(connection);
                let mut request = String::new();
                while !request.ends_with("\r\n\r\n") {
                    assert_ne!(connection.read_line(&mut request).await.unwrap(), 0);
                }
                let response = format!("HTTP/1.1 {}", respond(request.split(' ').nth(1).unwrap()));
                connection.write_all(response.as_bytes()).await.unwrap();
                connection.shutdown().await.unwrap();
                let _closed = connection.read_u8().await;
            }
        });
        Self {
            url,
            keys,
            fetches,
            _server: server,
        }
    }

    pub(crate) fn publish(&self, key: &Ed25519KeyPair) {
        let jwk =
            json!({"kty": "OKP", "crv": "Ed25519", "x": URL_SAFE_NO_PAD.encode(key.public_key())});
        *self.keys.lock() = Some(vec![jwk]);
    }
}

pub(crate) async fn set_issuer(node: &SecureNode, url: &str, keys_url: Option<String>) {
    let issuer = v1::TokenIssuer {
        url: url.to_owned(),
        audiences: Vec::new(),
        claim: "sub".to_owned(),
        keys_url,
    };
    node.admin
        .alter_security([Change::SetIssuer(issuer)], LockoutCheck::Enforce)
        .await
        .unwrap();
}

/// A token that ends in `seconds`.
pub(crate) fn token(key: &Ed25519KeyPair, seconds: i64) -> String {
    let claims = json!({"iss": ISSUER_NAME, "sub": "app", "exp": Timestamp::now().millis() / 1_000 + seconds});
    let message = [json!({"alg": "EdDSA"}), claims]
        .map(|it| URL_SAFE_NO_PAD.encode(it.to_string()))
        .join(".");
    format!(
        "{message}.{}",
        URL_SAFE_NO_PAD.encode(key.sign(message.as_bytes()))
    )
}

/// SEC-17.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_good_token_is_never_refused() {
    let node = SecureNode::start().await;
    let issuer = TestIssuer::start(&node).await;
    let [first, second, forged] = [(); 3].map(|()| Ed25519KeyPair::generate().unwrap());
    let attempt = async |key| bearer(&node.kafka, &token(key, 300)).await.err();

    // The issuer is down, comes back, and changes its key.
    set_issuer(&node, &issuer.url, None).await;
    assert_eq!(attempt(&first).await, Some(LoginFailure::Closed));
    issuer.publish(&first);
    assert_eq!(attempt(&first).await, None);
    issuer.publish(&second);
    assert_eq!(attempt(&second).await, None);

    // Forged tokens use up the fetches. The node then cannot tell them from those of a new key.
    set_issuer(&node, ISSUER_NAME, Some(format!("{}/keys", issuer.url))).await;
    assert_eq!(attempt(&forged).await, Some(LoginFailure::Refused));
    let fetches = issuer.fetches.load(Ordering::Relaxed);
    let mut attempts = 0;
    while attempt(&forged).await == Some(LoginFailure::Refused) {
        attempts += 1;
        assert!(attempts < 10, "each forged token reaches the issuer");
    }
    assert!(issuer.fetches.load(Ordering::Relaxed) <= fetches + attempts);
    issuer.publish(&first);
    assert_ne!(attempt(&first).await, Some(LoginFailure::Refused));

    stop(node.running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_that_has_just_expired_is_neither_refused_nor_served() {
    let node = SecureNode::start().await;
    let issuer = TestIssuer::start(&node).await;
    let key = Ed25519KeyPair::generate().unwrap();
    issuer.publish(&key);
    set_issuer(&node, &issuer.url, None).await;

    for (seconds, expected) in [(300, true), (-1, false)] {
        let mut client = bearer(&node.kafka, &token(&key, seconds)).await.unwrap();
        assert_eq!(is_served(&mut client).await, expected);
    }
    assert_eq!(
        bearer(&node.kafka, &token(&key, -31)).await.err(),
        Some(LoginFailure::Refused)
    );

    stop(node.running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_denial_for_the_subject_of_a_certificate_holds() {
    let node = SecureNode::start().await;
    let bob = client_with(&node.root.path().join("bob"), &node.grpc);

    for (principal, permission) in [("bob", Permission::Allow), ("CN=bob", Permission::Deny)] {
        let principal = Principal::new(principal).unwrap();
        let acl = Acl {
            permission,
            ..Acl::allow(principal, Operation::Describe, Resource::CLUSTER)
        };
        let change = Change::AddAcl(quorate_wire::acl_to_proto(&acl));
        node.admin
            .alter_security([change], LockoutCheck::Enforce)
            .await
            .unwrap();

        assert_eq!(
            bob.describe_security(Detail::Summary).await.is_ok(),
            permission == Permission::Allow
        );
    }

    stop(node.running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_ca_that_nodes_would_still_trust_cannot_be_revoked() {
    let node = SecureNode::start().await;
    let revocation = |file: &str| {
        let path = node.root.path().join("bob").join(file);
        let certificate = Certificate::read_all(&path).unwrap().remove(0);
        Change::Revoke(v1::RevokedCertificate {
            fingerprint: certificate.fingerprint.to_string(),
            name: certificate.name,
        })
    };

    let refused = node
        .admin
        .alter_security([revocation(CA_FILE)], LockoutCheck::Skip)
        .await;
    let message = refused.unwrap_err().to_string();
    assert!(message.contains("Replacing the CA"), "{message}");

    let change = revocation(CERTIFICATE_FILE);
    node.admin
        .alter_security([change], LockoutCheck::Skip)
        .await
        .unwrap();

    stop(node.running).await;
}
