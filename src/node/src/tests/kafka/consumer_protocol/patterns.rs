//! Subscriptions by regular expression: their limits, and the topics that a member may not see (G7, SEC-26).

use std::collections::BTreeSet;
use std::ops::Range;

use quorate_auth::{Operation, Permission, ResourceType};
use quorate_types::ErrorCode;

use super::{
    Consumer, GROUP, TOPIC, TestNode, create_topics, delete_offsets, describe, join_request,
    pattern_join_request,
};
use crate::tests::kafka::acls::{create_acl, grant};
use crate::tests::kafka::logins::SecureNode;
use crate::tests::kafka::{name, text};
use crate::tests::{eventually, stop};

const TOPIC_DENIED: i16 = ErrorCode::TopicAuthorizationFailed.number();

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pattern_matches_only_the_topics_that_the_member_may_describe_now() {
    let node = SecureNode::start().await;
    node.create_user("app", false).await;
    let root = &mut node.connect_as("root").await;
    let on_topic = |topic, operation| grant(ResourceType::Topic, topic, operation);
    for acl in [
        grant(ResourceType::Group, GROUP, Operation::All),
        on_topic("logs-a", Operation::Read),
        on_topic("logs-new", Operation::Read),
        on_topic("old-logs-a", Operation::Read),
    ] {
        assert_eq!(create_acl(root, &acl).await, 0);
    }
    eventually("the node can hold a topic", async || {
        let created = node.admin.create_topic("old-logs-a", 1, 1, [].into()).await;
        created.map_err(|error| error.to_string())
    })
    .await;
    let ids = create_topics(root, &["logs-a", "logs-b", "logs-secret"], 1).await;

    let request = pattern_join_request("app", "logs-.*");
    let mut member = Consumer::join(node.connect_as("app").await, request).await;
    assert_eq!(member.topics(), [ids[0]].into());

    let new_ids = create_topics(root, &["logs-new", "logs-new-secret"], 1).await;
    member.await_partitions(2).await;
    assert_eq!(member.topics(), [ids[0], new_ids[0]].into());

    let describe_b = on_topic("logs-b", Operation::Describe);
    assert_eq!(create_acl(root, &describe_b).await, 0);
    member.await_partitions(3).await;
    let deny_a = on_topic("logs-a", Operation::All).with_permission_type(Permission::Deny as i8);
    assert_eq!(create_acl(root, &deny_a).await, 0);
    member.await_partitions(2).await;
    assert_eq!(member.topics(), [ids[1], new_ids[0]].into());

    // Another user's pattern matches the secret topics, but no response names them.
    let request = pattern_join_request("root", "logs-.*ret");
    let privileged = Consumer::join(node.connect_as("root").await, request).await;
    assert_eq!(privileged.topics(), [ids[2], new_ids[1]].into());
    assert!(format!("{:?}", describe(root).await).contains("logs-secret"));
    let description = describe(&mut member.client).await;
    assert_eq!(description.error_code, TOPIC_DENIED);
    let description = format!("{description:?}");
    assert!(!description.contains("secret") && !description.contains(&ids[2].to_string()));

    let topics = ["logs-secret", "logs-missing"];
    let codes = delete_offsets(&mut member.client, &topics).await;
    assert_eq!(codes, [TOPIC_DENIED; 2]);
    for topic in topics {
        let request = join_request("other").with_subscribed_topic_names(Some(vec![name(topic)]));
        assert_eq!(
            member.client.call(1, &request).await.error_code,
            TOPIC_DENIED
        );
    }

    // An empty pattern removes the previous one.
    let request = member.partial_request();
    member
        .send(request.with_subscribed_topic_regex(Some(text(""))))
        .await;
    member.await_partitions(0).await;
    stop(node.running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_needs_only_describe_and_only_for_the_topics_that_it_adds() {
    let node = SecureNode::start().await;
    node.create_user("app", false).await;
    let root = &mut node.connect_as("root").await;
    let describe = grant(ResourceType::Topic, TOPIC, Operation::Describe);
    for acl in [
        &describe,
        &grant(ResourceType::Group, GROUP, Operation::Read),
    ] {
        assert_eq!(create_acl(root, acl).await, 0);
    }
    let mut member = Consumer::join(node.connect_as("app").await, join_request("app")).await;

    let denial = describe.with_permission_type(Permission::Deny as i8);
    assert_eq!(create_acl(root, &denial).await, 0);
    let rejoin = member.client.call(1, &join_request("app")).await;
    assert_eq!(rejoin.error_code, TOPIC_DENIED);
    member.heartbeat().await;

    let topics = vec![name(TOPIC), name("secret")];
    let request = member
        .full_request()
        .with_subscribed_topic_names(Some(topics));
    assert_eq!(member.send(request).await.error_code, TOPIC_DENIED);
    stop(node.running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pattern_with_too_many_matches_cannot_join_and_a_running_member_keeps_its_topics() {
    // The names in a subscription may take 256 KiB, and these are as long as a name can be.
    const NAME_BYTES: usize = 249;
    const MAX_TOPICS: usize = (256 << 10) / NAME_BYTES;
    let names = |numbers: Range<usize>| -> Vec<String> {
        let names = numbers.map(|number| format!("{number:0NAME_BYTES$}"));
        names.collect()
    };
    let node = TestNode::start().await;
    let mut client = node.connect().await;

    let old_ids = create_topics(&mut client, &names(10..MAX_TOPICS + 8), 1).await;
    let old_ids = BTreeSet::from_iter(old_ids);
    let mut member = node.join(pattern_join_request("running", r"\d+")).await;
    member.await_partitions(MAX_TOPICS - 2).await;

    // These come first in the order of names, and only two of them fit.
    create_topics(&mut client, &names(0..10), 1).await;
    member.await_partitions(MAX_TOPICS).await;
    assert!(member.topics().is_superset(&old_ids));

    let request = pattern_join_request("joining", r"\d+");
    let response = client.call(1, &request).await;
    assert_eq!(response.error_code, ErrorCode::InvalidRequest.number());
    println!(
        "{} topics match, the running member has {}, and a joining one gets: {}",
        MAX_TOPICS + 8,
        member.topics().len(),
        response.error_message.unwrap()
    );
    member.assert_undisturbed().await;

    // It also keeps them on a new connection, which resolves the pattern again.
    member.client = client;
    assert_eq!(member.send(member.full_request()).await.error_code, 0);
    member.assert_undisturbed().await;
    assert_eq!(describe(&mut member.client).await.group_epoch, member.epoch);
    node.stop().await;
}
