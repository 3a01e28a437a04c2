//! Which failures of an administrative call make the client try another node.

use quorate_client::{Client, ClientOptions, Detail};
use quorate_types::{Endpoint, ErrorCode};
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::Status;

use crate::fake::{FakeCluster, LEADER, refused};

async fn serve(cluster: FakeCluster) -> Endpoint {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let server = tonic::transport::Server::builder()
        .add_service(cluster.service())
        .serve_with_incoming(TcpListenerStream::new(listener));
    tokio::spawn(server);

    let host = "127.0.0.1".to_owned();
    Endpoint { host, port }
}

#[tokio::test]
async fn a_description_is_resent_after_a_lost_response_but_not_for_an_unknown_topic() {
    let cluster = FakeCluster::new(LEADER, 0, 1);
    cluster.describe_errors.lock().extend([
        Status::unavailable("the connection broke"),
        refused(ErrorCode::UnknownTopicOrPartition, &[]),
    ]);
    let nodes = vec![serve(cluster.clone()).await, serve(cluster).await];
    let client = Client::new(nodes, ClientOptions::default()).unwrap();

    let result = client
        .describe_partitions("missing", None, Detail::Summary)
        .await;
    let error = result.unwrap_err();
    assert_eq!(
        error.code(),
        Some(ErrorCode::UnknownTopicOrPartition),
        "{error}"
    );
}
