//! What the command line and the console show about a group whose members use different protocols (G11).

use bytes::{BufMut, BytesMut};
use cluster_tests::eventually;
use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::messages::{
    ConsumerGroupHeartbeatRequest, ConsumerProtocolSubscription, GroupId, JoinGroupRequest,
    SyncGroupRequest,
};
use kafka_protocol::protocol::Encodable;
use quorate_client::OffsetToCommit;
use quorate_types::{Offset, PartitionId};
use serde_json::{Value, json};
use tokio::net::TcpStream;

use super::{GROUP, Shell, TOPIC};
use crate::console::answer_to_form;
use crate::rights::kafka::{call, text};

/// Matches [`TOPIC`], and must be escaped in HTML.
const PATTERN: &str = "ord.*|<b>";
const TIMEOUT_MS: i32 = 120_000;

/// Creates the group, and returns the Kafka address of its coordinator.
async fn create_group(shell: &Shell) -> String {
    let client = &shell.cluster.client;
    let offsets = [OffsetToCommit::new(TOPIC, PartitionId::ZERO, Offset::ZERO)];
    client.alter_offsets(GROUP, &offsets).await.unwrap();

    let summary = client.describe_group(GROUP).await.unwrap().group.unwrap();
    let index = summary.coordinator.unwrap() as usize - 1;
    shell.cluster.processes.kafka_addresses()[index].to_string()
}

/// Joins as the only member of a classic group, which assigns itself no partitions.
async fn join_classic(coordinator: &str) {
    let mut metadata = BytesMut::new();
    metadata.put_i16(0);
    let subscription = ConsumerProtocolSubscription::default().with_topics(vec![text(TOPIC)]);
    subscription.encode(&mut metadata, 0).unwrap();
    let protocol = JoinGroupRequestProtocol::default()
        .with_name(text("range"))
        .with_metadata(metadata.freeze());
    let join = JoinGroupRequest::default()
        .with_group_id(GroupId(text(GROUP)))
        .with_session_timeout_ms(TIMEOUT_MS)
        .with_rebalance_timeout_ms(TIMEOUT_MS)
        .with_protocol_type(text("consumer"))
        .with_protocols(vec![protocol]);

    let mut stream = TcpStream::connect(coordinator).await.unwrap();
    let response = call(&mut stream, 3, &join).await.unwrap();
    assert_eq!(response.error_code, 0);

    let sync = SyncGroupRequest::default()
        .with_group_id(join.group_id)
        .with_generation_id(response.generation_id)
        .with_member_id(response.member_id);
    assert_eq!(call(&mut stream, 2, &sync).await.unwrap().error_code, 0);
}

/// Sends a full heartbeat of a static member that subscribes to [`PATTERN`], until the coordinator accepts it.
async fn heartbeat(coordinator: &str, epoch: i32) {
    let request = ConsumerGroupHeartbeatRequest::default()
        .with_group_id(GroupId(text(GROUP)))
        .with_member_id(text("member-1"))
        .with_member_epoch(epoch)
        .with_instance_id(Some(text("host-1")))
        .with_rebalance_timeout_ms(TIMEOUT_MS)
        .with_subscribed_topic_names(Some(Vec::new()))
        .with_subscribed_topic_regex(Some(text(PATTERN)))
        .with_topic_partitions(Some(Vec::new()));

    eventually("the heartbeat to be accepted", || async {
        let mut stream = TcpStream::connect(coordinator).await.unwrap();
        let response = call(&mut stream, 1, &request).await.unwrap();
        match response.error_code {
            0 => Ok(()),
            _ => Err(format!("{response:?}")),
        }
    })
    .await;
}

/// Waits until the JSON description has these members, each as `[protocol, assignor, pattern, is_away]`.
async fn expect_members(shell: &Shell, is_classic: bool, expected: &[Value]) {
    eventually("the members", || async {
        let description = shell.json(&["group", "describe", GROUP]).await;
        let members = description["members"].as_array().unwrap().iter();
        let fields = ["protocol", "assignor", "pattern", "is_away"];
        let mut members: Vec<Value> = members
            .map(|member| json!(fields.map(|field| &member[field])))
            .collect();
        members.sort_by_key(Value::to_string);

        if members == expected && description["is_classic"] == is_classic {
            Ok(())
        } else {
            Err(description)
        }
    })
    .await;
}

/// Waits until the group's page in the console contains all of `texts`, and returns it.
async fn expect_page(shell: &Shell, texts: &[&str]) -> String {
    let node = &shell.cluster.processes.addresses()[0];
    let request = format!("GET /groups/{GROUP}\nHost: {node}");
    eventually("the group's page", || async {
        let page = answer_to_form(node, &request, "").await;
        match texts.iter().find(|text| !page.contains(**text)) {
            Some(text) => Err(format!("{text} is missing from {page}")),
            None => Ok(page),
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_member_is_shown_with_its_protocol() {
    let shell = Shell::start(3).await;
    let coordinator = create_group(&shell).await;
    expect_members(&shell, false, &[]).await;

    join_classic(&coordinator).await;
    expect_members(&shell, true, &[json!(["classic", null, null, false])]).await;
    let output = shell.succeeds(&["group", "describe", GROUP]).await;
    assert!(output.contains("by one of the members"), "{output}");
    expect_page(&shell, &["one of the members assigns", "<td>classic</td>"]).await;

    // The first of these two members converts the group.
    heartbeat(&coordinator, 0).await;
    let consume = ["consume", TOPIC, "--group", GROUP];
    let _grpc_member = shell.command(&consume).spawn().unwrap();
    let members = |is_away: bool| {
        [
            json!(["classic", "range", null, false]),
            json!(["consumer", "uniform", PATTERN, is_away]),
            json!(["grpc", "uniform", null, false]),
        ]
    };
    expect_members(&shell, false, &members(false)).await;
    let texts = [
        "the coordinator assigns",
        "<td>classic</td>",
        "<td>consumer</td>",
        "<td>grpc</td>",
        "ord.*|&lt;b&gt;",
    ];
    let page = expect_page(&shell, &texts).await;
    assert!(!page.contains("away</span>"), "{page}");

    heartbeat(&coordinator, -2).await;
    expect_members(&shell, false, &members(true)).await;
    expect_page(&shell, &["away</span>"]).await;

    let output = shell.succeeds(&["group", "describe", GROUP]).await;
    println!("{output}");
    assert!(output.contains("assigned by the coordinator"), "{output}");
    let row = output.lines().find(|line| line.starts_with("member-1"));
    let cells: Vec<&str> = row.unwrap().split_whitespace().collect();
    assert_eq!(cells[1..4], ["consumer", "host-1", "(away)"]);
    assert_eq!(cells.last(), Some(&PATTERN));
}
