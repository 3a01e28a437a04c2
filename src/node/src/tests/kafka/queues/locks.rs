//! Nothing that a node does to a connection costs a busy worker its lock (Q12, Q16).

use std::time::Duration;

use aws_lc_rs::signature::Ed25519KeyPair;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use kafka_protocol::messages::*;
use quorate_auth::{Operation, ResourceType};
use quorate_client::LockoutCheck;
use quorate_config::NodeSettings;
use quorate_proto::v1;
use quorate_proto::v1::security_change::Change;
use quorate_types::{Endpoint, ErrorCode};
use tempfile::TempDir;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpSocket;
use tokio::time::sleep;
use uuid::Uuid;

use crate::tests::kafka::acls::{create_acl, grant};
use crate::tests::kafka::logins::{SecureNode, TestIssuer, bearer, is_closed, set_issuer, token};
use crate::tests::kafka::queues::workers::{
    GrpcWorker, KafkaWorker, SESSION_NOT_FOUND, acquired, configure_queue, write,
};
use crate::tests::kafka::{KafkaClient, fetch, start_kafka_with, text};
use crate::tests::{Running, eventually, finish};

/// One node whose queue has two records.
struct QueueNode {
    running: Vec<Running>,
    kafka: Endpoint,
    topic: Uuid,
    _root: TempDir,
}

impl QueueNode {
    async fn start(change: impl Fn(&mut NodeSettings)) -> Self {
        let root = TempDir::new().unwrap();
        let (running, kafka, topic) = start_kafka_with(root.path(), change).await;
        let mut client = KafkaClient::connect(&kafka).await;
        configure_queue(&mut client).await;
        write(&mut client, topic, &[b"a", b"b"]).await;
        Self {
            running,
            kafka,
            topic,
            _root: root,
        }
    }

    async fn connect(&self) -> KafkaClient {
        KafkaClient::connect(&self.kafka).await
    }

    fn grpc(&self) -> Endpoint {
        let node = &self.running[0];
        node.quorum.image().broker(node.id).unwrap().client.clone()
    }
}

/// Joins the queue, and gets its first record.
async fn busy_worker(client: &mut KafkaClient, topic: Uuid) -> KafkaWorker {
    let mut worker = KafkaWorker::new("busy", topic);
    worker.join(client).await;
    assert_eq!(worker.fetch(client).await, 0);
    worker
}

/// Starts a node with security on, whose queue has two records and may be used by `app`. Returns the topic's ID.
async fn secure_queue() -> (SecureNode, Uuid) {
    let node = SecureNode::start().await;
    node.create_user("app", false).await;
    let mut root = node.connect_as("root").await;
    for kind in [ResourceType::Group, ResourceType::Topic] {
        let acl = grant(kind, "*", Operation::Read);
        assert_eq!(create_acl(&mut root, &acl).await, 0);
    }

    let topic = create_topics_request::CreatableTopic::default()
        .with_name(text("t").into())
        .with_num_partitions(1)
        .with_replication_factor(1);
    let request = CreateTopicsRequest::default().with_topics(vec![topic]);
    let topic = root.call(7, &request).await.topics[0].topic_id;
    configure_queue(&mut root).await;
    write(&mut root, topic, &[b"a", b"b"]).await;
    (node, topic)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_session_is_found_on_every_connection_of_its_principal() {
    let (node, topic) = secure_queue().await;
    let mut fetcher = node.connect_as("app").await;
    let mut worker = busy_worker(&mut fetcher, topic).await;

    let mut stranger = node.connect_as("root").await;
    let result = worker.clone().accept(&mut stranger, 0).await;
    assert_eq!(result, SESSION_NOT_FOUND);

    let mut other = node.connect_as("app").await;
    assert_eq!(worker.accept(&mut other, 0).await, Ok(()));
    assert_eq!(worker.fetch(&mut fetcher).await, 1);

    // Only the connection that fetches takes the session with it.
    other.stream.shutdown().await.unwrap();
    assert!(is_closed(&other).await);
    assert_eq!(worker.accept(&mut fetcher, 1).await, Ok(()));

    fetcher.stream.shutdown().await.unwrap();
    assert!(is_closed(&fetcher).await);
    let mut third = node.connect_as("app").await;
    assert_eq!(worker.accept(&mut third, 1).await, SESSION_NOT_FOUND);

    finish(node.running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_session_on_a_connection_leaves_the_first_open() {
    let node = QueueNode::start(|_| {}).await;
    let mut client = node.connect().await;
    let mut worker = busy_worker(&mut client, node.topic).await;

    let mut second = KafkaWorker::new("second", node.topic);
    assert_eq!(second.fetch(&mut client).await, 1);
    assert_eq!(worker.accept(&mut client, 0).await, Ok(()));

    finish(node.running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_session_above_its_limit_ends_only_after_its_locks() {
    let node = QueueNode::start(|_| {}).await;
    let mut client = node.connect().await;
    let mut worker = busy_worker(&mut client, node.topic).await;

    let mut request = worker.fetch_request(Duration::ZERO);
    let partitions = &mut request.topics[0].partitions;
    for index in 1..21_000 {
        partitions.push(partitions[0].clone().with_partition_index(index));
    }
    assert_eq!(acquired(&client.call(1, &request).await), []);
    assert_eq!(worker.accept(&mut client, 0).await, Ok(()));

    let response = client.call(1, &worker.fetch_request(Duration::ZERO)).await;
    let expected = ErrorCode::ShareSessionLimitReached.number();
    assert_eq!(response.error_code, expected);

    finish(node.running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quota_delays_records_but_no_acknowledgment() {
    for name in ["consumer_byte_rate", "request_percentage"] {
        let (node, topic) = secure_queue().await;
        let mut client = node.connect_as("app").await;
        let mut worker = busy_worker(&mut client, topic).await;

        // At this rate, the next record causes hours of debt.
        let quota = Change::SetQuota(v1::Quota {
            user: Some("app".to_owned()),
            name: name.to_owned(),
            value: Some(1e-9),
            ..v1::Quota::default()
        });
        node.admin
            .alter_security([quota], LockoutCheck::Enforce)
            .await
            .unwrap();
        write(&mut node.connect_as("root").await, topic, &[b"c"]).await;
        assert_eq!(worker.fetch(&mut client).await, 1);

        // A request for metadata would hold up the acknowledgments behind it.
        client.call(12, &MetadataRequest::default()).await;
        let response = worker.accept_and_fetch(&mut client, 0).await;
        let partition = &response.responses[0].partitions[0];
        assert_eq!(partition.acknowledge_error_code, 0, "{name}");
        assert_eq!(acquired(&response), [], "{name}");
        assert_eq!(worker.accept(&mut client, 1).await, Ok(()), "{name}");

        finish(node.running).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_is_closed_as_idle_only_without_locks() {
    let node = QueueNode::start(|settings| {
        settings.kafka_idle_timeout = Duration::from_secs(1);
    })
    .await;
    let mut client = node.connect().await;
    let mut worker = busy_worker(&mut client, node.topic).await;

    let mut witness = node.connect().await;
    witness.call(0, &ApiVersionsRequest::default()).await;
    assert!(is_closed(&witness).await);

    assert_eq!(worker.accept(&mut client, 0).await, Ok(()));
    assert!(is_closed(&client).await);

    finish(node.running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(
    not(target_os = "linux"),
    ignore = "needs Linux: connects from a second address"
)]
async fn the_connection_limit_displaces_no_busy_worker() {
    const LIMIT: usize = 6;
    let node = QueueNode::start(|settings| settings.max_connections = LIMIT).await;
    let mut grpc_worker = GrpcWorker::join(&node.grpc(), None).await;
    let id = grpc_worker.fetch().await;
    let mut client = KafkaClient::connect(&node.grpc()).await;
    let mut worker = KafkaWorker::new("busy", node.topic);
    assert_eq!(worker.fetch(&mut client).await, 1);

    // The workers have the oldest connections of the address that fills the port.
    let mut others = Vec::new();
    for _ in 2..LIMIT {
        let mut other = KafkaClient::connect(&node.grpc()).await;
        other.call(0, &ApiVersionsRequest::default()).await;
        others.push(other);
    }
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.99:0".parse().unwrap()).unwrap();
    let address = node.grpc().to_string().parse().unwrap();
    let _newcomer = socket.connect(address).await.unwrap();
    assert!(is_closed(&others[0]).await);

    assert_eq!(worker.accept(&mut client, 1).await, Ok(()));
    grpc_worker.accept(id).await;

    finish(node.running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_busy_worker_may_leave_its_responses_unread() {
    const REQUESTS: i32 = 40;
    let node = QueueNode::start(|settings| settings.receive_timeout = Duration::from_secs(1)).await;
    let mut client = node.connect().await;
    let mut worker = busy_worker(&mut client, node.topic).await;
    let mut witness = node.connect().await;
    write(&mut witness, node.topic, &[&vec![0; 500_000]]).await;

    // The responses do not fit into the socket's buffers.
    let first = client.correlation + 1;
    for connection in [&mut client, &mut witness] {
        for _ in 0..REQUESTS {
            connection.send(12, &fetch(12, node.topic, 2)).await;
        }
        assert!(!is_closed(connection).await);
    }
    eventually("the other connection is closed", async || {
        match witness.stream.write_u8(0).await {
            Ok(()) => Err("it is open".to_owned()),
            Err(_) => Ok(()),
        }
    })
    .await;

    for correlation in first..first + REQUESTS {
        client.receive::<FetchRequest>(12, correlation).await;
    }
    assert_eq!(worker.accept(&mut client, 0).await, Ok(()));

    finish(node.running).await;
}

/// Java renews a token only before its next request.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: waits for a token to expire"]
async fn a_busy_worker_may_renew_its_token_after_it_has_expired() {
    let (node, topic) = secure_queue().await;
    let issuer = TestIssuer::start(&node).await;
    let key = Ed25519KeyPair::generate().unwrap();
    issuer.publish(&key);
    set_issuer(&node, &issuer.url, None).await;

    let mut client = bearer(&node.kafka, &token(&key, 12)).await.unwrap();
    let witness = bearer(&node.kafka, &token(&key, 13)).await.unwrap();
    let mut worker = busy_worker(&mut client, topic).await;
    assert!(is_closed(&witness).await);

    let handshake = SaslHandshakeRequest::default().with_mechanism(text("OAUTHBEARER"));
    assert_eq!(client.call(1, &handshake).await.error_code, 0);
    let message = format!("n,,\x01auth=Bearer {}\x01\x01", token(&key, 300));
    let request = SaslAuthenticateRequest::default().with_auth_bytes(message.into());
    assert_eq!(client.call(1, &request).await.error_code, 0);
    assert_eq!(worker.accept(&mut client, 0).await, Ok(()));

    finish(node.running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revoked_login_ends_its_locks_without_a_failed_delivery() {
    let (node, topic) = secure_queue().await;
    let mut client = node.connect_as("app").await;
    busy_worker(&mut client, topic).await;
    let authorization = format!("Basic {}", STANDARD.encode("app:app"));
    let mut grpc_worker = GrpcWorker::join(&node.grpc, Some(&authorization)).await;
    grpc_worker.fetch().await;

    let delete = Change::DeleteUser("app".to_owned());
    node.admin
        .alter_security([delete], LockoutCheck::Enforce)
        .await
        .unwrap();
    assert!(is_closed(&client).await);

    // A failure would have started the backoff.
    let mut root = node.connect_as("root").await;
    let mut successor = KafkaWorker::new("successor", topic);
    let first = successor.fetch(&mut root).await;
    assert_eq!(successor.fetch(&mut root).await, 1 - first);

    finish(node.running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: waits for as long as franz-go before it closes an idle connection"]
async fn a_session_outlasts_a_connection_that_its_client_has_closed_as_idle() {
    let node = QueueNode::start(|_| {}).await;
    let mut workers = Vec::new();
    for member in ["alive", "gone"] {
        let mut client = node.connect().await;
        // franz-go names itself in a newer version of ApiVersions than a node knows.
        client.send_body::<ApiVersionsRequest>(99, b"\x04kgo").await;
        client.receive::<ApiVersionsRequest>(0, 1).await;
        let mut worker = KafkaWorker::new(member, node.topic);
        worker.join(&mut client).await;
        worker.fetch(&mut client).await;
        workers.push((worker, client));
    }

    sleep(Duration::from_secs(21)).await;
    for (_, client) in &mut workers {
        client.stream.shutdown().await.unwrap();
        assert!(is_closed(client).await);
    }
    let mut client = node.connect().await;
    assert_eq!(workers[0].0.accept(&mut client, 0).await, Ok(()));

    let gone = &workers[1].0;
    let response = client.call(1, &gone.heartbeat_request(-1)).await;
    assert_eq!(response.error_code, 0);
    eventually("the session ends with its member", async || {
        match gone.clone().accept(&mut client, 99).await {
            SESSION_NOT_FOUND => Ok(()),
            result => Err(format!("{result:?}")),
        }
    })
    .await;

    finish(node.running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: a job takes longer than the timeout of pings"]
async fn a_grpc_worker_may_leave_pings_unanswered_during_a_job() {
    let node = QueueNode::start(|_| {}).await;
    let at = node.grpc();

    let work = move || {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        builder.enable_all().build().unwrap().block_on(async {
            let mut worker = GrpcWorker::join(&at, None).await;
            let id = worker.fetch().await;
            // The job blocks the thread that also serves the connection.
            std::thread::sleep(Duration::from_secs(18));
            worker.accept(id).await;
            worker.fetch().await;
        });
    };
    tokio::task::spawn_blocking(work).await.unwrap();

    finish(node.running).await;
}
