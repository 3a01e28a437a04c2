//! Every version of the Kafka APIs for transactions, and their refusals.

use kafka_protocol::messages::add_partitions_to_txn_request::AddPartitionsToTxnTopic;
use kafka_protocol::messages::describe_producers_request::TopicRequest;
use kafka_protocol::messages::txn_offset_commit_request::{
    TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic,
};
use kafka_protocol::messages::write_txn_markers_request::{
    WritableTxnMarker, WritableTxnMarkerTopic,
};
use kafka_protocol::messages::*;
use quorate_record::{Batch, ProducerTag};
use quorate_types::{ErrorCode, ProducerEpoch, Sequence, TransactionKey};

use crate::tests::kafka::{KafkaClient, batch, name, produce, text};

/// A producer id and an epoch.
pub(crate) type Key = (ProducerId, i16);

pub(crate) fn id() -> TransactionalId {
    text("x").into()
}

pub(crate) fn init_request(timeout_ms: i32) -> InitProducerIdRequest {
    InitProducerIdRequest::default()
        .with_transactional_id(Some(id()))
        .with_transaction_timeout_ms(timeout_ms)
}

pub(crate) async fn init(client: &mut KafkaClient, version: i16) -> Key {
    let given = client.call(version, &init_request(60_000)).await;
    assert_eq!(given.error_code, 0, "version {version}");
    (given.producer_id, given.producer_epoch)
}

/// Writes the first batch of a producer, and returns the error code.
async fn write(client: &mut KafkaClient, version: i16, key: Key, acks: i16) -> i16 {
    let tag = ProducerTag::of(
        TransactionKey::new(
            quorate_types::ProducerId::from_signed(key.0.0).unwrap(),
            ProducerEpoch::from_signed(key.1).unwrap(),
        ),
        Sequence::ZERO,
    );
    let records = Batch::parse(batch(&[b"v"])).unwrap().in_transaction(tag);
    let request = produce(version, uuid::Uuid::nil(), records.bytes().clone())
        .with_transactional_id(Some(id()));
    client
        .call(version, &request.with_acks(acks))
        .await
        .responses[0]
        .partition_responses[0]
        .error_code
}

/// Commits a transaction.
pub(crate) async fn end(client: &mut KafkaClient, version: i16, key: Key) -> EndTxnResponse {
    let request = EndTxnRequest::default()
        .with_transactional_id(id())
        .with_committed(true);
    client
        .call(
            version,
            &request.with_producer_id(key.0).with_producer_epoch(key.1),
        )
        .await
}

/// Begins a transaction of a client that keeps its epoch, and returns the error code.
pub(crate) async fn announce(client: &mut KafkaClient, key: Key) -> i16 {
    let request = AddOffsetsToTxnRequest::default()
        .with_transactional_id(id())
        .with_producer_id(key.0)
        .with_producer_epoch(key.1)
        .with_group_id(text("x").into());
    client.call(0, &request).await.error_code
}

async fn commit_in_each_version(client: &mut KafkaClient) {
    for version in 0..=5 {
        let key @ (producer, epoch) = init(client, version).await;
        let topic = AddPartitionsToTxnTopic::default()
            .with_name(name("t"))
            .with_partitions(vec![0]);
        let add = AddPartitionsToTxnRequest::default()
            .with_v3_and_below_transactional_id(id())
            .with_v3_and_below_producer_id(producer)
            .with_v3_and_below_producer_epoch(epoch)
            .with_v3_and_below_topics(vec![topic]);
        let added = client
            .call(version.min(3), &add)
            .await
            .results_by_topic_v3_and_below;
        assert_eq!(added[0].results_by_partition[0].partition_error_code, 0);
        assert_eq!(write(client, 7 + version, key, -1).await, 0);
        let announce = AddOffsetsToTxnRequest::default()
            .with_transactional_id(id())
            .with_producer_id(producer)
            .with_producer_epoch(epoch)
            .with_group_id(text("x").into());
        assert_eq!(client.call(version.min(4), &announce).await.error_code, 0);
        let offset =
            TxnOffsetCommitRequestPartition::default().with_committed_offset(version.into());
        let offsets = TxnOffsetCommitRequestTopic::default()
            .with_name(name("t"))
            .with_partitions(vec![offset]);
        let stage = TxnOffsetCommitRequest::default()
            .with_transactional_id(id())
            .with_producer_id(producer)
            .with_producer_epoch(epoch)
            .with_group_id(text("x").into())
            .with_topics(vec![offsets]);
        assert_eq!(
            client.call(version, &stage).await.topics[0].partitions[0].error_code,
            0
        );
        let ended = end(client, version, key).await;
        assert_eq!(
            (ended.error_code, ended.producer_epoch),
            (0, if version == 5 { epoch + 1 } else { -1 })
        );
        let all = OffsetFetchRequest::default()
            .with_group_id(text("x").into())
            .with_topics(None);
        assert_eq!(
            client.call(7, &all).await.topics[0].partitions[0].committed_offset,
            i64::from(version)
        );
    }
}

async fn wrong_requests(client: &mut KafkaClient) {
    let a_day = client.call(5, &init_request(86_400_000)).await;
    assert_eq!(
        a_day.error_code,
        ErrorCode::InvalidTransactionTimeout.number()
    );
    let (fenced, key) = (init(client, 5).await, init(client, 5).await);
    let not_begun = write(client, 11, key, -1).await;
    assert_eq!(not_begun, ErrorCode::InvalidTxnState.number());
    assert_eq!(announce(client, key).await, 0);
    let (future, unknown) = ((key.0, key.1 + 9), (ProducerId(key.0.0 + (1 << 40)), 0));
    for (used, acks, code) in [
        (key, 1, ErrorCode::InvalidRequiredAcks),
        (fenced, -1, ErrorCode::InvalidProducerEpoch),
        (future, -1, ErrorCode::InvalidProducerEpoch),
        (unknown, -1, ErrorCode::InvalidProducerIdMapping),
    ] {
        for version in [11, 12] {
            assert_eq!(
                write(client, version, used, acks).await,
                code.number(),
                "{code} {version}"
            );
        }
    }
    for (version, used, code) in [
        (1, fenced, ErrorCode::InvalidProducerEpoch),
        (4, fenced, ErrorCode::ProducerFenced),
        (5, fenced, ErrorCode::ProducerFenced),
        (5, unknown, ErrorCode::InvalidProducerIdMapping),
    ] {
        assert_eq!(
            end(client, version, used).await.error_code,
            code.number(),
            "{version}"
        );
    }
}

pub(crate) async fn transactions(client: &mut KafkaClient) {
    commit_in_each_version(client).await;
    wrong_requests(client).await;
    let key = init(client, 5).await;
    assert_eq!(write(client, 12, key, -1).await, 0);
    for version in 0..=2 {
        let listed = client
            .call(version, &ListTransactionsRequest::default())
            .await;
        assert_eq!(&*listed.transaction_states[0].transaction_state, "Ongoing");
    }
    let describe = DescribeTransactionsRequest::default().with_transactional_ids(vec![id()]);
    assert_eq!(
        client.call(0, &describe).await.transaction_states[0].topics[0].partitions,
        [0]
    );
    let topic = TopicRequest::default()
        .with_name(name("t"))
        .with_partition_indexes(vec![0]);
    let described = client
        .call(
            0,
            &DescribeProducersRequest::default().with_topics(vec![topic]),
        )
        .await;
    let producers = &described.topics[0].partitions[0].active_producers;
    assert!(
        producers
            .iter()
            .any(|it| it.producer_id == key.0 && it.current_txn_start_offset > 0)
    );
    let partitions = WritableTxnMarkerTopic::default()
        .with_name(name("t"))
        .with_partition_indexes(vec![0]);
    let abort = WritableTxnMarker::default()
        .with_producer_id(key.0)
        .with_producer_epoch(key.1)
        .with_topics(vec![partitions]);
    let aborted = client
        .call(
            1,
            &WriteTxnMarkersRequest::default().with_markers(vec![abort]),
        )
        .await;
    assert_eq!(aborted.markers[0].topics[0].partitions[0].error_code, 0);
    assert_eq!(
        end(client, 5, key).await.error_code,
        ErrorCode::ProducerFenced.number()
    );
}
