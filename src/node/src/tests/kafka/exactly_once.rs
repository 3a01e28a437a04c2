//! Transactions of Kafka clients while their group rebalances, their coordinator changes, and their requests arrive late
//! (TX-2, TX-9, TX-12, TX-13).

use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestTopic;
use kafka_protocol::messages::txn_offset_commit_request::{
    TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic,
};
use kafka_protocol::messages::*;
use kafka_protocol::protocol::StrBytes;
use quorate_types::ErrorCode;

use crate::tests::kafka::transactions::{Key, announce, id, init, init_request};
use crate::tests::kafka::{KafkaClient, name, start_kafka, text};
use crate::tests::{create_of, eventually, finish, plan, start, stop};

/// The last version of TxnOffsetCommit and EndTxn whose clients keep their epoch.
const KEEPS_EPOCH: i16 = 4;

fn group() -> GroupId {
    text("x").into()
}

fn stage_request(key: Key, offset: i64) -> TxnOffsetCommitRequest {
    let partition = TxnOffsetCommitRequestPartition::default().with_committed_offset(offset);
    let topic = TxnOffsetCommitRequestTopic::default()
        .with_name(name("t"))
        .with_partitions(vec![partition]);
    TxnOffsetCommitRequest::default()
        .with_transactional_id(id())
        .with_producer_id(key.0)
        .with_producer_epoch(key.1)
        .with_group_id(group())
        .with_topics(vec![topic])
}

async fn stage(client: &mut KafkaClient, version: i16, request: &TxnOffsetCommitRequest) -> i16 {
    client.call(version, request).await.topics[0].partitions[0].error_code
}

async fn end(client: &mut KafkaClient, key: Key, commits: bool) -> i16 {
    let request = EndTxnRequest::default()
        .with_transactional_id(id())
        .with_producer_id(key.0)
        .with_producer_epoch(key.1)
        .with_committed(commits);
    client.call(KEEPS_EPOCH, &request).await.error_code
}

/// The group's offset of `t-0`, or the error code.
async fn fetch_offset(client: &mut KafkaClient, require_stable: bool) -> Result<i64, i16> {
    fetch_offset_in(client, 7, require_stable).await
}

async fn fetch_offset_in(
    client: &mut KafkaClient,
    version: i16,
    require_stable: bool,
) -> Result<i64, i16> {
    let topic = OffsetFetchRequestTopic::default()
        .with_name(name("t"))
        .with_partition_indexes(vec![0]);
    let request = OffsetFetchRequest::default()
        .with_group_id(group())
        .with_topics(Some(vec![topic]))
        .with_require_stable(require_stable);

    let response = client.call(version, &request).await;
    let partition = &response.topics[0].partitions[0];
    match partition.error_code {
        0 => Ok(partition.committed_offset),
        code => Err(code),
    }
}

/// Starts a new generation of the group, whose only member is the client.
async fn rebalance(client: &mut KafkaClient, member: StrBytes) -> JoinGroupResponse {
    let protocol = JoinGroupRequestProtocol::default().with_name(text("range"));
    let join = JoinGroupRequest::default()
        .with_group_id(group())
        .with_member_id(member)
        .with_session_timeout_ms(60_000)
        .with_rebalance_timeout_ms(60_000)
        .with_protocol_type(text("consumer"))
        .with_protocols(vec![protocol]);
    let joined = client.call(3, &join).await;
    assert_eq!(joined.error_code, 0);

    let sync = SyncGroupRequest::default()
        .with_group_id(group())
        .with_generation_id(joined.generation_id)
        .with_member_id(joined.member_id.clone());
    assert_eq!(client.call(3, &sync).await.error_code, 0);
    joined
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_commits_after_a_rebalance_and_the_members_wait_for_it() {
    let root = tempfile::tempdir().unwrap();
    let (running, at, _) = start_kafka(root.path()).await;
    let client = &mut KafkaClient::connect(&at).await;
    let unstable = Err(ErrorCode::UnstableOffsetCommit.number());

    let joined = rebalance(client, text("")).await;
    let key = init(client, 4).await;
    assert_eq!(announce(client, key).await, 0);
    let offsets = stage_request(key, 5)
        .with_member_id(joined.member_id.clone())
        .with_generation_id_or_member_epoch(joined.generation_id);
    assert_eq!(stage(client, KEEPS_EPOCH, &offsets).await, 0);
    assert_eq!(fetch_offset(client, true).await, unstable);
    assert_eq!(fetch_offset(client, false).await, Ok(-1));

    let rejoined = rebalance(client, joined.member_id).await;
    assert!(rejoined.generation_id > joined.generation_id);
    assert_eq!(fetch_offset(client, true).await, unstable);
    assert_eq!(fetch_offset(client, false).await, Ok(-1));
    assert_eq!(
        fetch_offset_in(client, 6, false).await,
        Err(ErrorCode::CoordinatorLoadInProgress.number())
    );

    assert_eq!(end(client, key, true).await, 0);
    assert_eq!(fetch_offset(client, true).await, Ok(5));
    assert_eq!(fetch_offset(client, false).await, Ok(5));
    finish(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_commit_after_an_abort_fails_and_abandoned_offsets_time_out() {
    let root = tempfile::tempdir().unwrap();
    let (running, at, _) = start_kafka(root.path()).await;
    let client = &mut KafkaClient::connect(&at).await;

    let key = init(client, 4).await;
    assert_eq!(announce(client, key).await, 0);
    assert_eq!(end(client, key, false).await, 0);
    let commit = end(client, key, true).await;
    assert_eq!(commit, ErrorCode::InvalidTxnState.number());

    // A client with an epoch for each transaction stages offsets without an announcement.
    let response = client.call(5, &init_request(1)).await;
    let key = (response.producer_id, response.producer_epoch);
    assert_eq!(stage(client, 5, &stage_request(key, 5)).await, 0);
    let offset = eventually("the transaction has timed out", async || {
        let offset = fetch_offset(client, true).await;
        offset.map_err(|code| format!("error {code}"))
    })
    .await;
    assert_eq!(offset, -1);
    finish(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_initialization_fences_the_running_instance_only_if_it_is_repeated() {
    let root = tempfile::tempdir().unwrap();
    let (running, at, _) = start_kafka(root.path()).await;
    let late = &mut KafkaClient::connect(&at).await;
    late.call(0, &ApiVersionsRequest::default()).await;
    let client = &mut KafkaClient::connect(&at).await;
    let key = init(client, 4).await;

    let response = late.call(4, &init_request(60_000)).await;
    assert_eq!(
        response.error_code,
        ErrorCode::CoordinatorLoadInProgress.number()
    );
    assert_eq!(announce(client, key).await, 0);

    init(late, 4).await;
    let commit = end(client, key, true).await;
    assert_eq!(commit, ErrorCode::ProducerFenced.number());
    finish(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_connections_are_served_but_late_requests_reach_no_later_transaction() {
    let root = tempfile::tempdir().unwrap();
    let plan = plan(3);
    let mut running = start(&plan, root.path()).await;
    eventually("the topic is created", || create_of(&plan[0].1, 1, 3)).await;
    let mut connections = Vec::new();
    for node in [0, 0, 0, 1, 2] {
        let mut connection = KafkaClient::connect(&plan[node].1).await;
        connection.call(0, &ApiVersionsRequest::default()).await;
        connections.push(connection);
    }
    let [first, late_end, late_offsets, second, third] = &mut connections[..] else {
        unreachable!()
    };
    let key = init(first, 4).await;

    // Every node serves a transaction on a connection that it has had for long, and stays its coordinator.
    for (node, client) in [(1, &mut *first), (2, second), (3, third)] {
        assert_eq!(announce(client, key).await, 0);
        let find = FindCoordinatorRequest::default()
            .with_key(id().0)
            .with_key_type(1);
        assert_eq!(client.call(2, &find).await.node_id.0, node);
        assert_eq!(end(client, key, true).await, 0);
    }

    // A request on any other connection is late, unless the client repeats it.
    assert_eq!(announce(third, key).await, 0);
    assert_eq!(stage(third, KEEPS_EPOCH, &stage_request(key, 7)).await, 0);
    assert_eq!(
        end(late_end, key, false).await,
        ErrorCode::ConcurrentTransactions.number()
    );
    assert_eq!(
        stage(late_offsets, KEEPS_EPOCH, &stage_request(key, 1)).await,
        ErrorCode::CoordinatorLoadInProgress.number()
    );
    assert_eq!(end(third, key, true).await, 0);
    assert_eq!(fetch_offset(first, true).await, Ok(7));

    assert_eq!(announce(third, key).await, 0);
    let offsets = stage_request(key, 8);
    let retried_by_kafkajs = ErrorCode::UnknownTopicOrPartition.number();
    assert_eq!(stage(second, 1, &offsets).await, retried_by_kafkajs);
    assert_eq!(stage(second, 1, &offsets).await, 0);

    // The coordinator stops during the transaction. An old connection to another node commits it at once.
    stop(running.split_off(2)).await;
    eventually("node 3 is no longer the coordinator", async || {
        let image = running[0].quorum.image();
        let producer = image.transactions().ongoing().next().unwrap();
        match producer.begun.unwrap().coordinator {
            Some(node) => Err(format!("it is node {node}")),
            None => Ok(()),
        }
    })
    .await;
    assert_eq!(end(first, key, true).await, 0);
    assert_eq!(fetch_offset(first, true).await, Ok(8));
    finish(running).await;
}
