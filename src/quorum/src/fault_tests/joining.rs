//! Which members may join the quorum, and which leaders may add them.

use std::sync::Arc;
use std::time::Duration;

use quorate_proto::internal as proto;
use quorate_proto::internal::raft_server::Raft as RaftRpc;
use quorate_types::{DirectoryId, NodeId};
use tokio::time::timeout;
use tonic::{Code, Request, Status};

use super::TEST_TIMEOUT;
use super::net::Cut;
use super::record::Record;
use super::script::{Script, eventually};
use crate::ids::RaftId;
use crate::network::peers::to_proto;
use crate::network::service::RaftService;

fn observer() -> RaftId {
    RaftId {
        node: NodeId::new(7),
        directory: DirectoryId::from_bytes([7; 16]),
    }
}

async fn join(service: &RaftService, member: RaftId) -> Result<(), Status> {
    let request = proto::JoinRequest {
        sender: Some(to_proto(member)),
        address: "127.0.0.1:1".to_owned(),
        ..proto::JoinRequest::default()
    };
    service.join(Request::new(request)).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_join_succeeds_only_once_it_is_committed() {
    let script = Script::begin(Arc::new(Record::default())).await;
    let leader = script.leader().await;
    let service = script.voters[leader].service();
    let me = script.voters[leader].node;
    for other in script.voters.iter().map(|voter| voter.node) {
        script.net.cut(me, other, Cut::Swallowed);
    }
    // The entry is only in the leader's log.
    let asked = timeout(Duration::from_millis(100), join(&service, observer())).await;
    assert!(asked.is_err(), "{asked:?}");
    let again = join(&service, observer()).await.unwrap_err();
    assert_eq!(again.code(), Code::Aborted, "{again}");
    script.net.heal();
    let leader = script.leader().await;
    let service = script.voters[leader].service();
    let joined = async {
        while join(&service, observer()).await.is_err() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(TEST_TIMEOUT, joined)
        .await
        .expect("the observer joins");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_on_an_older_copy_adds_no_member() {
    let script = Script::begin(Arc::new(Record::default())).await;
    let leader = script.leader().await;
    let service = script.voters[leader].service();
    script
        .handle(leader)
        .mark_older_copy("marked by the test".to_owned());
    let refused = join(&service, observer()).await.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition, "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_disk_does_not_count_as_replaced() {
    let script = Script::begin(Arc::new(Record::default())).await;
    let registered = || script.handle(0).image().broker(NodeId::new(2)).is_some();
    eventually("broker 2 to be registered", registered).await;
    let service = script.voters[0].service();
    let peers = &service.core.peers;
    let disk = RaftId {
        node: NodeId::new(2),
        directory: DirectoryId::from_bytes([9; 16]),
    };
    let call = |sender_seen| proto::RaftRequest {
        sender_seen,
        ..proto::RaftRequest::default()
    };
    assert!(peers.refuse_older_copies(disk, || false, &call(0)).is_ok());
    let replaced = peers
        .refuse_older_copies(disk, || false, &call(1))
        .unwrap_err();
    assert_eq!(replaced.code(), Code::AlreadyExists, "{replaced}");
    assert!(peers.refuse_older_copies(disk, || true, &call(1)).is_ok());
}
