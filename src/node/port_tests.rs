//! What the ports of a node with security on admit, and how connections end with their login (SEC-32, SEC-33).

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use quorate_auth::{Acl, Operation, Principal, Resource};
use quorate_proto::v1;
use quorate_proto::v1::producer_client::ProducerClient;
use quorate_proto::v1::security_change::Change;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::kafka_login_tests::{SecureNode, is_closed, is_served};
use crate::tests::{DEADLINE, stop};

/// Creates a user who may describe the cluster, and returns the user's header `authorization`.
async fn create_tenant(node: &SecureNode, name: &str) -> String {
    node.create_user(name, false).await;

    let principal = Principal::new(name).unwrap();
    let acl = Acl::allow(principal, Operation::Describe, Resource::CLUSTER);
    let change = Change::AddAcl(quorate_wire::acl_to_proto(&acl));
    node.admin.alter_security([change], false).await.unwrap();

    format!("Basic {}", STANDARD.encode(format!("{name}:{name}")))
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

    let mut browser = TcpStream::connect(node.grpc.to_string()).await.unwrap();
    let head =
        format!("GET /live HTTP/1.1\r\nHost: localhost\r\nAuthorization: {authorization}\r\n\r\n");
    browser.write_all(head.as_bytes()).await.unwrap();
    let mut status = [0; 12];
    browser.read_exact(&mut status).await.unwrap();
    assert_eq!(&status, b"HTTP/1.1 200");

    let delete = Change::DeleteUser("eve".to_owned());
    node.admin.alter_security([delete], false).await.unwrap();

    let ended = timeout(DEADLINE, stream.message()).await.unwrap();
    let message = ended.unwrap_err().message().to_owned();
    assert!(message.contains("the user was deleted"), "{message}");
    assert!(is_closed(&kafka).await);
    let mut rest = Vec::new();
    let closed = timeout(DEADLINE, browser.read_to_end(&mut rest)).await;
    assert!(closed.is_ok());
    assert!(is_served(&mut other).await);

    stop(node.running).await;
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

    stop(node.running).await;
}
