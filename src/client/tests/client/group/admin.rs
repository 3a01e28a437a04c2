//! Administrative calls about groups, also while their coordinator cannot be reached.

use futures::future::join;
use quorate_client::{Client, ClientError, ClientOptions, OffsetToCommit};
use quorate_types::{Endpoint, ErrorCode, Offset, PartitionId};

use super::*;
use crate::fake::FOREVER;
use crate::fake::groups::Outcome;

/// A port on which nobody listens.
fn unused_port() -> u16 {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    listener.local_addr().unwrap().port()
}

#[tokio::test]
async fn groups_are_listed_page_by_page_and_deleted_once() {
    let cluster = cluster(2, LONG, LONG * 10).await;
    let names = ["a", "b", "c", "d", "e"].map(str::to_owned);
    let all = names.clone();
    cluster.group.change(|state| state.groups.extend(all));
    // This node is not the coordinator, and names it.
    let client = client_of(cluster.ports[1]);
    let listed = async || -> Vec<String> {
        let groups = client.list_groups().await.unwrap().into_iter();
        groups.map(|group| group.group).collect()
    };
    assert_eq!(listed().await, names);
    let answer_lost = Outcome::AnswerLost;
    cluster
        .group
        .change(|state| state.outcomes.push_back(answer_lost));
    client.delete_group("b").await.unwrap();
    assert_eq!(listed().await, ["a", "c", "d", "e"]);
    let none = client.delete_group("b").await;
    assert_eq!(none.unwrap_err().code(), Some(ErrorCode::GroupIdNotFound));
    let offsets = [OffsetToCommit::new(
        "t",
        PartitionId::new(1),
        Offset::new(7),
    )];
    cluster
        .group
        .change(|state| state.outcomes.push_back(Outcome::Refuse(1)));
    client.alter_offsets("c", &offsets).await.unwrap();
    let calls = cluster.group.calls();
    assert!(
        matches!(&calls[..], [Call::Commit { member, .. }, Call::Commit { offsets, .. }]
            if member.is_empty() && offsets[..] == [(1, 7, None)]),
        "{calls:?}"
    );
}

#[tokio::test]
async fn calls_about_groups_fail_before_their_timeout_if_no_node_can_be_reached() {
    let address = Endpoint {
        host: "127.0.0.1".to_owned(),
        port: unused_port(),
    };
    let options = ClientOptions {
        call_timeout: FOREVER,
        ..ClientOptions::default()
    };
    let client = Client::new(vec![address], options).unwrap();

    let calls = join(client.describe_group("g"), client.delete_group("g"));
    let (described, deleted) = timeout(DEADLINE, calls).await.unwrap();
    assert!(matches!(described, Err(ClientError::Unreachable(_))));
    assert!(matches!(deleted, Err(ClientError::Unreachable(_))));
}

#[tokio::test]
async fn an_unreachable_coordinator_does_not_count_as_an_unreachable_cluster() {
    let cluster = cluster(2, LONG, LONG * 10).await;
    // The nodes keep naming it for longer than the client tries unreachable clusters.
    cluster
        .group
        .change(|state| state.coordinator = unused_port());
    let ports = [unused_port(), cluster.ports[0], cluster.ports[1]];
    let bootstrap = ports.map(|port| Endpoint {
        host: "127.0.0.1".to_owned(),
        port,
    });
    let client = Client::new(bootstrap.to_vec(), ClientOptions::default()).unwrap();
    let asked = tokio::spawn(async move { client.committed_offsets("g").await });
    tokio::time::sleep(Duration::from_secs(3)).await;
    let found = cluster.ports[1];
    cluster.group.change(|state| state.coordinator = found);
    let offsets = timeout(DEADLINE, asked).await.unwrap().unwrap();
    assert_eq!(offsets.unwrap(), []);
}
