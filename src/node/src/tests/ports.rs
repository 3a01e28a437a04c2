//! What the ports of a node with security on admit, and how connections end with their login (SEC-32, SEC-33).

use std::collections::BTreeMap;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use quorate_auth::{Acl, Operation, Principal, Resource, Tenant};
use quorate_broker::AccountedBy;
use quorate_client::LockoutCheck;
use quorate_proto::v1;
use quorate_proto::v1::producer_client::ProducerClient;
use quorate_proto::v1::security_change::Change;
use quorate_proto::v1::transactions_client::TransactionsClient;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::tests::kafka::logins::{SecureNode, is_closed, is_served};
use crate::tests::transactions::write;
use crate::tests::{DEADLINE, eventually, finish, url};

/// Creates a user who may describe the cluster, and returns the user's header `authorization`.
async fn create_tenant(node: &SecureNode, name: &str) -> String {
    node.create_user(name, false).await;

    let principal = Principal::new(name).unwrap();
    let acl = Acl::allow(principal, Operation::Describe, Resource::CLUSTER);
    let change = Change::AddAcl(quorate_wire::acl_to_proto(&acl));
    node.admin
        .alter_security([change], LockoutCheck::Enforce)
        .await
        .unwrap();

    format!("Basic {}", STANDARD.encode(format!("{name}:{name}")))
}

/// Sends a request to the console without waiting for the response.
async fn request_page(node: &SecureNode, authorization: &str, path: &str) -> TcpStream {
    let mut browser = TcpStream::connect(node.grpc.to_string()).await.unwrap();
    let head =
        format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nAuthorization: {authorization}\r\n\r\n");
    browser.write_all(head.as_bytes()).await.unwrap();
    browser
}

async fn read_status(browser: &mut TcpStream) -> u16 {
    let mut start = [0; "HTTP/1.1 200".len()];
    let read = timeout(DEADLINE, browser.read_exact(&mut start)).await;
    read.unwrap().unwrap();

    let (_, status) = str::from_utf8(&start).unwrap().split_once(' ').unwrap();
    status.parse().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_connections_and_streams_end_with_their_user() {
    let node = SecureNode::start().await;
    let authorization = create_tenant(&node, "eve").await;
    create_tenant(&node, "bob").await;
    let kafka = node.connect_as("eve").await;
    let mut other = node.connect_as("bob").await;

    let url = format!("http://{}", node.grpc);
    let mut producer = ProducerClient::connect(url).await.unwrap();
    let mut request = tonic::Request::new(tokio_stream::pending::<v1::ProduceStreamRequest>());
    let header = authorization.parse().unwrap();
    request.metadata_mut().insert("authorization", header);
    let mut stream = producer.produce_stream(request).await.unwrap().into_inner();

    let mut browser = request_page(&node, &authorization, "/live").await;
    assert_eq!(read_status(&mut browser).await, 200);

    let delete = Change::DeleteUser("eve".to_owned());
    node.admin
        .alter_security([delete], LockoutCheck::Enforce)
        .await
        .unwrap();

    let ended = timeout(DEADLINE, stream.message()).await.unwrap();
    let message = ended.unwrap_err().message().to_owned();
    assert!(message.contains("the user was deleted"), "{message}");
    assert!(is_closed(&kafka).await);
    let mut rest = Vec::new();
    let closed = timeout(DEADLINE, browser.read_to_end(&mut rest)).await;
    assert!(closed.is_ok());
    assert!(is_served(&mut other).await);

    finish(node.running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_without_any_permission_cannot_send_a_large_request() {
    let node = SecureNode::start().await;
    node.create_user("guest", false).await;
    create_tenant(&node, "bob").await;

    // ApiVersions, whose header has a tagged field of 65,536 bytes.
    let head = [0, 18, 0, 3, 0, 0, 0, 1, 0, 0, 1, 0, 0x80, 0x80, 4];
    let request = [&head[..], &vec![0; 1 << 16], b"\x02a\x021\0"].concat();
    let frame = [&(request.len() as u32).to_be_bytes()[..], &request].concat();

    let mut tenant = node.connect_as("bob").await;
    tenant.stream.write_all(&frame).await.unwrap();
    assert!(!is_closed(&tenant).await);

    // The length is enough, although a client that has a permission may take 30 s for the rest.
    let mut guest = node.connect_as("guest").await;
    guest.stream.write_all(&frame[..4]).await.unwrap();
    assert!(is_closed(&guest).await);

    finish(node.running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_tenant_cannot_take_all_streams_of_the_console() {
    const PATH: &str = "/live?page=/find";
    let node = SecureNode::start().await;
    let eve = create_tenant(&node, "eve").await;
    let bob = create_tenant(&node, "bob").await;

    let mut streams = Vec::new();
    loop {
        let mut browser = request_page(&node, &eve, PATH).await;
        if read_status(&mut browser).await == 503 {
            break;
        }
        streams.push(browser);
        assert!(streams.len() < 64, "eve has all streams");
    }

    let mut browser = request_page(&node, &bob, PATH).await;
    assert_eq!(read_status(&mut browser).await, 200);

    drop(browser);
    drop(streams);
    finish(node.running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pages_of_the_console_count_toward_the_request_quota() {
    let node = SecureNode::start().await;
    let eve = create_tenant(&node, "eve").await;
    let set_quota = |value| {
        Change::SetQuota(v1::Quota {
            user: Some("eve".to_owned()),
            name: "request_percentage".to_owned(),
            value,
            ..v1::Quota::default()
        })
    };

    // At this rate, any page causes hours of debt.
    let change = set_quota(Some(1e-9));
    node.admin
        .alter_security([change], LockoutCheck::Enforce)
        .await
        .unwrap();
    let mut first = request_page(&node, &eve, "/find").await;
    assert_eq!(read_status(&mut first).await, 200);

    let mut second = request_page(&node, &eve, "/find").await;
    let early = timeout(Duration::from_millis(500), second.peek(&mut [0])).await;
    assert!(early.is_err(), "the second page was not delayed");

    let change = set_quota(None);
    node.admin
        .alter_security([change], LockoutCheck::Enforce)
        .await
        .unwrap();
    assert_eq!(read_status(&mut second).await, 200);

    finish(node.running).await;
}

/// Opens an HTTP/2 connection, and returns it with the window that the node announces for each stream.
async fn open_http2(node: &SecureNode) -> (TcpStream, u32) {
    const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    const INITIAL_WINDOW_SIZE: [u8; 2] = [0, 4];

    let mut stream = TcpStream::connect(node.grpc.to_string()).await.unwrap();
    stream.write_all(PREFACE).await.unwrap();

    // A server's first frame has its settings, of six bytes each.
    let mut header = [0; 9];
    stream.read_exact(&mut header).await.unwrap();
    let mut settings = vec![0; header[2].into()];
    stream.read_exact(&mut settings).await.unwrap();

    let mut settings = settings.chunks(6);
    let window = settings.find_map(|it| it.strip_prefix(&INITIAL_WINDOW_SIZE));
    (
        stream,
        u32::from_be_bytes(window.unwrap().try_into().unwrap()),
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_first_connections_of_a_client_get_the_largest_window() {
    let node = SecureNode::start().await;

    let mut connections = Vec::new();
    for _ in 0..9 {
        connections.push(open_http2(&node).await);
    }

    assert_eq!(connections[0].1, 8 << 20);
    assert_eq!(connections[8].1, 256 << 10);
    drop(connections);
    finish(node.running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forwarded_transaction_is_charged_to_its_sender_at_the_leader() {
    let node = SecureNode::start_cluster(3).await;
    let eve = create_tenant(&node, "eve").await;
    let bob = create_tenant(&node, "bob").await;
    let everybody = Principal::in_acl("*").unwrap();
    let acl = Acl::allow(everybody, Operation::Write, Resource::topic("t"));
    let change = Change::AddAcl(quorate_wire::acl_to_proto(&acl));
    node.admin
        .alter_security([change], LockoutCheck::Enforce)
        .await
        .unwrap();

    // Each node leads one partition, so the first node forwards two of the three writes.
    eventually("the topic is created", async || {
        let created = node.admin.create_topic("t", 3, 3, BTreeMap::new()).await;
        created.map_err(|error| error.to_string())
    })
    .await;
    let client = TransactionsClient::connect(url(&node.grpc)).await.unwrap();
    let request = |authorization: &str, timeout_ms| {
        let mut request = tonic::Request::new(v1::ProduceTransactionRequest {
            writes: (0..3).map(|partition| write(partition, "x")).collect(),
            timeout_ms,
            ..Default::default()
        });
        let header = authorization.parse().unwrap();
        request.metadata_mut().insert("authorization", header);
        request
    };
    let commit = async |authorization: &str| {
        let committed = client
            .clone()
            .produce_transaction(request(authorization, 10_000))
            .await;
        committed.map(drop).map_err(|status| status.to_string())
    };
    eventually("eve commits", || commit(&eve)).await;

    let tenant = Tenant::Principal(Principal::new("eve").unwrap());
    let mut shares = Vec::new();
    for other in &node.running[1..] {
        let share = other.broker.reserve_produce_memory(
            &tenant,
            usize::MAX,
            DEADLINE,
            AccountedBy::Connection,
        );
        shares.push(share.await.unwrap());
    }

    let refused = client.clone().produce_transaction(request(&eve, 500)).await;
    assert!(refused.is_err(), "eve has used up her share");
    eventually("bob commits", || commit(&bob)).await;

    let mut posing = request(&eve, 500);
    let privileged = quorate_wire::encode_forwarded_tenant(&Tenant::Privileged);
    posing
        .metadata_mut()
        .insert_bin(quorate_wire::FORWARDED_TENANT, privileged);
    let status = client
        .clone()
        .produce_transaction(posing)
        .await
        .unwrap_err();
    assert!(status.message().contains("only nodes"), "{status}");

    drop(shares);
    eventually("eve commits again", || commit(&eve)).await;
    finish(node.running).await;
}
