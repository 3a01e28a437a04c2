//! Wrong heartbeats get Kafka's error codes, and change nothing in the group.

use bytes::Bytes;
use kafka_protocol::messages::*;
use quorate_types::ErrorCode;

use super::{
    TestNode, UNKNOWN_MEMBER, describe, group, join_request, partial_request, pattern_join_request,
    static_join_request,
};
use crate::tests::eventually;
use crate::tests::kafka::{groups, name, text};

/// Wrong heartbeats for a group in which the member `witness` has this epoch and the instance ID `one`.
fn wrong_heartbeats(epoch: i32) -> Vec<(&'static str, ConsumerGroupHeartbeatRequest, ErrorCode)> {
    let invalid = ErrorCode::InvalidRequest;
    let new = || join_request("new");
    let too_many_topics = (0..=10_000).map(|number| name(&format!("topic-{number}")));
    vec![
        (
            "an epoch from the future",
            join_request("witness").with_member_epoch(epoch + 1),
            ErrorCode::FencedMemberEpoch,
        ),
        ("an epoch below -2", partial_request("witness", -3), invalid),
        (
            "the epoch of an unknown member",
            new().with_member_epoch(epoch),
            ErrorCode::UnknownMemberId,
        ),
        (
            "an epoch in a group that does not exist",
            new()
                .with_member_epoch(1)
                .with_group_id(GroupId(text("missing"))),
            ErrorCode::UnknownMemberId,
        ),
        (
            "no subscription",
            new().with_subscribed_topic_names(None),
            invalid,
        ),
        (
            "no rebalance timeout",
            new().with_rebalance_timeout_ms(-1),
            invalid,
        ),
        ("no member ID", join_request(""), invalid),
        (
            "no group ID",
            new().with_group_id(GroupId(text(""))),
            invalid,
        ),
        (
            "too many topics",
            new().with_subscribed_topic_names(Some(too_many_topics.collect())),
            invalid,
        ),
        (
            "an instance ID that is in use",
            static_join_request("new", "one"),
            ErrorCode::UnreleasedInstanceId,
        ),
        (
            "an unknown assignor",
            new().with_server_assignor(Some(text("fair"))),
            ErrorCode::UnsupportedAssignor,
        ),
        (
            "an invalid pattern",
            pattern_join_request("new", "((("),
            ErrorCode::InvalidRegularExpression,
        ),
        (
            "an invalid pattern of a running member",
            pattern_join_request("witness", "(((").with_member_epoch(epoch),
            ErrorCode::InvalidRegularExpression,
        ),
    ]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wrong_requests_get_kafkas_errors_and_the_group_continues() {
    let node = TestNode::start().await;
    let mut witness = node.join(static_join_request("witness", "one")).await;
    let mut client = node.connect().await;
    let description = describe(&mut client).await;

    for (what, request, code) in wrong_heartbeats(witness.epoch) {
        let response = client.call(1, &request).await;
        let message = response.error_message.unwrap_or_default();
        println!("{what}: {code}: {message}");
        assert_eq!(response.error_code, code.number(), "{what}: {message}");
        assert!(!message.is_empty(), "{what}");
        witness.assert_undisturbed().await;
    }

    // The last one claims to have two billion topics.
    for garbage in [&b""[..], b"garbage", b"\0\x01\x7f\xff\xff\xff"] {
        let request = groups::join(Bytes::from_static(garbage)).with_group_id(group());
        for version in [3, 9] {
            let code = client.call(version, &request).await.error_code;
            assert_eq!(code, ErrorCode::InconsistentGroupProtocol.number());
        }
    }

    // The requests of one protocol do not reach a member of the other.
    let request = HeartbeatRequest::default()
        .with_group_id(group())
        .with_member_id(text("witness"))
        .with_generation_id(witness.epoch);
    assert_eq!(client.call(4, &request).await.error_code, UNKNOWN_MEMBER);

    witness.assert_undisturbed().await;
    assert_eq!(describe(&mut client).await, description);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_may_send_every_heartbeat_on_a_new_connection() {
    let node = TestNode::start().await;
    let mut first = node.join(join_request("first")).await;
    let mut second = node.join(join_request("second")).await;
    for member in [&mut first, &mut second] {
        eventually("the member has its partitions", async || {
            member.client = node.connect().await;
            member.heartbeat().await;
            let is_done = member.partitions().len() == 2 && !member.must_report;
            is_done.then_some(()).ok_or_else(|| member.id())
        })
        .await;
    }

    let stranger = partial_request("stranger", 1);
    let response = node.connect().await.call(1, &stranger).await;
    assert_eq!(response.error_code, UNKNOWN_MEMBER);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partial_heartbeats_on_a_new_connection_release_nothing() {
    let node = TestNode::start().await;
    let mut first = node.join(join_request("first")).await;
    let mut second = node.join(join_request("second")).await;
    let old_request = first.partial_request();
    first.send(old_request.clone()).await;
    assert_eq!(first.partitions().len(), 2);

    first.client = node.connect().await;
    assert_eq!(first.send(first.partial_request()).await.error_code, 0);
    second.assert_undisturbed().await;

    // The old epoch shows that a response was lost (G2). This error makes clients send everything, except for franz-go
    // while it revokes partitions.
    first.client = node.connect().await;
    let code = first.send(old_request).await.error_code;
    assert_eq!(code, ErrorCode::CoordinatorNotAvailable.number());
    for _ in 0..2 {
        assert_eq!(first.send(first.partial_request()).await.error_code, 0);
        assert_eq!(
            &*describe(&mut first.client).await.group_state,
            "Reconciling"
        );
        second.assert_undisturbed().await;
    }

    let response = first.send(first.full_request()).await;
    assert!(response.assignment.is_some(), "{response:?}");
    second.await_partitions(2).await;
    node.stop().await;
}
