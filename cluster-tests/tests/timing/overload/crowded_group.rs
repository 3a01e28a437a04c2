//! Ten thousand clients join one group and then send no heartbeats. The group accepts members up to its
//! limit and refuses the others with a typed error, and the nodes stay within their memory budget. The silent members
//! are removed when their sessions time out, and the group works for new ones.

use std::time::Duration;

use cluster_tests::hostile::Expected;
use cluster_tests::{Cluster, MachineLock, eventually, record_duration, record_figure};
use futures::StreamExt;
use futures::stream;
use quorate_proto::v1;
use quorate_proto::v1::groups_client::GroupsClient;
use tokio::time::Instant;
use tonic::transport::{Channel, Endpoint as Address};
use tonic::{Code, Status};

use crate::resources::{mebibytes, memory, memory_growth};
use crate::steady::binary;

const TOPIC: &str = "wanted";
const GROUP: &str = "crowd";
const WHO: usize = 10_000;
const MOST: usize = 1_000;
const PARTITIONS: u32 = 3;
/// Must outlast all the joins, which take up to 10 s in a test build on two cores. An expired session would free a place.
const SESSION: Duration = Duration::from_secs(30);
/// The most requests in flight.
const AT_ONCE: usize = 500;
/// The budget of a coordinator for its members in bytes (`COORDINATOR_MEMORY` in `src/config/src/node.rs`).
const MAX_GROWTH: u64 = 128 << 20;

fn join(number: usize, session: Duration) -> v1::HeartbeatRequest {
    v1::HeartbeatRequest {
        group: GROUP.to_owned(),
        member_id: format!("{number:0>36}"),
        profile: Some(v1::MemberProfile {
            topics: vec![TOPIC.to_owned()],
            client_id: "x".repeat(249),
            session_timeout_ms: u32::try_from(session.as_millis()).unwrap(),
            ..v1::MemberProfile::default()
        }),
        ..v1::HeartbeatRequest::default()
    }
}

fn undecided(status: &Status) -> bool {
    matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded)
}

/// Joins the group, with retries; returns whether the group accepted the member.
async fn taken(channel: Channel, number: usize) -> bool {
    let full = Expected {
        code: Code::FailedPrecondition,
        reason: "GROUP_MAX_SIZE_REACHED",
        says: "1000",
    };
    let deadline = Instant::now() + SESSION;
    loop {
        let mut groups = GroupsClient::new(channel.clone());
        match groups.heartbeat(join(number, SESSION)).await {
            Ok(_) => return true,
            Err(status) if undecided(&status) && Instant::now() < deadline => {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            Err(status) => {
                full.check("one too many", Err::<(), _>(status));
                return false;
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_takes_as_many_as_may_be_and_keeps_none_that_is_silent() {
    let _machine = MachineLock::exclusive();
    let cluster = Cluster::start(&binary()).await;
    cluster.create_in_sync(TOPIC, PARTITIONS).await;
    let initial_memory = memory(&cluster);
    let mut channels = Vec::new();
    for at in cluster.processes.addresses() {
        let address = Address::from_shared(format!("http://{at}")).unwrap();
        channels.push(address.connect().await.unwrap());
    }
    let begun = Instant::now();
    let asked = stream::iter(0..WHO)
        .map(|number| taken(channels[number % channels.len()].clone(), number))
        .buffer_unordered(AT_ONCE);
    let members = asked
        .filter(|taken| std::future::ready(*taken))
        .count()
        .await;
    let took = begun.elapsed();
    let growth = memory_growth(&cluster, &initial_memory);
    record_duration("all joins", took);
    record_figure("growth of a node's memory", mebibytes(growth), "MiB");
    assert!(took < SESSION, "the joins took longer than a session");
    assert_eq!(members, MOST);
    assert!(growth < MAX_GROWTH, "a node grew by {growth} bytes");
    let described = cluster.client.describe_group(GROUP).await.unwrap();
    assert_eq!(described.members.len(), MOST);
    let owners = described
        .offsets
        .iter()
        .filter(|offset| offset.member_id.is_some());
    assert_eq!(owners.count(), PARTITIONS as usize);

    // No member has sent another heartbeat.
    eventually("nobody is a member", || async {
        let listed = cluster
            .client
            .list_groups()
            .await
            .map_err(|e| e.to_string())?;
        let members = listed.first().map_or(0, |group| group.members);
        (members == 0)
            .then_some(())
            .ok_or(format!("{members} members"))
    })
    .await;
    println!(
        "nobody is a member {:.1} s after the first asked",
        begun.elapsed().as_secs_f64()
    );
    eventually("who comes afterwards has all partitions", || async {
        let mut groups = GroupsClient::new(channels[0].clone());
        let response = groups.heartbeat(join(WHO, SESSION)).await;
        let answer = response.map_err(|status| status.to_string())?.into_inner();
        let has: usize = answer
            .assigned
            .iter()
            .map(|topic| topic.partitions.len())
            .sum();
        (has == PARTITIONS as usize)
            .then_some(())
            .ok_or(format!("{has} partitions"))
    })
    .await;
}
