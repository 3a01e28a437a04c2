//! What Kafka's producers are told: sequences of unknown producers (R11), `acks=1` (R3) and invalid records (KIP-467).

use bytes::Bytes;
use kafka_protocol::messages::add_partitions_to_txn_request::AddPartitionsToTxnTopic;
use kafka_protocol::messages::produce_response::PartitionProduceResponse;
use kafka_protocol::messages::{
    AddPartitionsToTxnRequest, EndTxnRequest, InitProducerIdRequest, ProduceRequest,
};
use quorate_client::{Client, ClientOptions};
use quorate_record::{Batch, BatchBuilder, Compression, ProducerTag};
use quorate_types::{ErrorCode, ProducerEpoch, ProducerId, Sequence, Timestamp};
use uuid::Uuid;

use crate::tests::kafka::{
    KafkaClient, batch, fetch, name, produce, start_kafka, start_kafka_with, text,
};
use crate::tests::{Running, stop};

/// A gRPC client of this node.
pub(crate) fn native_client(node: &Running) -> Client {
    let address = node.quorum.image().broker(node.id).unwrap().client.clone();
    Client::new(vec![address], ClientOptions::default()).unwrap()
}

/// Changes settings of topic `t`.
pub(crate) async fn configure(node: &Running, settings: &[(&str, &str)]) {
    let settings = settings
        .iter()
        .map(|(name, value)| (name.to_string(), value.to_string()));
    let client = native_client(node);
    client
        .alter_topic("t", settings.collect(), Vec::new())
        .await
        .unwrap();
}

/// A transactional producer that writes to topic `t`.
pub(crate) struct Transactor {
    name: String,
    id: i64,
    epoch: i16,
}

impl Transactor {
    pub(crate) async fn init(client: &mut KafkaClient, name: &str) -> Self {
        let request = InitProducerIdRequest::default()
            .with_transactional_id(Some(text(name).into()))
            .with_transaction_timeout_ms(60_000);
        let response = client.call(4, &request).await;
        assert_eq!(response.error_code, 0);
        Self {
            name: name.to_owned(),
            id: response.producer_id.0,
            epoch: response.producer_epoch,
        }
    }

    /// Writes one record and returns the error code. Before version 12, the producer keeps its epoch and announces the partition.
    pub(crate) async fn write(&self, client: &mut KafkaClient, version: i16, sequence: u32) -> i16 {
        if version < 12 {
            self.add_partition(client).await;
        }

        let tag = ProducerTag {
            id: ProducerId::from_signed(self.id).unwrap(),
            epoch: ProducerEpoch::from_signed(self.epoch).unwrap(),
            base_sequence: Sequence::new(sequence),
        };
        let records = Batch::parse(batch(&[b"v"])).unwrap().in_transaction(tag);
        let request = produce(version, Uuid::nil(), records.bytes().clone())
            .with_transactional_id(Some(text(&self.name).into()));
        let response = client.call(version, &request).await;
        response.responses[0].partition_responses[0].error_code
    }

    async fn add_partition(&self, client: &mut KafkaClient) {
        let topic = AddPartitionsToTxnTopic::default()
            .with_name(name("t"))
            .with_partitions(vec![0]);
        let request = AddPartitionsToTxnRequest::default()
            .with_v3_and_below_transactional_id(text(&self.name).into())
            .with_v3_and_below_producer_id(self.id.into())
            .with_v3_and_below_producer_epoch(self.epoch)
            .with_v3_and_below_topics(vec![topic]);
        let results = client.call(3, &request).await.results_by_topic_v3_and_below;
        assert_eq!(results[0].results_by_partition[0].partition_error_code, 0);
    }

    pub(crate) async fn end(&self, client: &mut KafkaClient, commits: bool) {
        let request = EndTxnRequest::default()
            .with_transactional_id(text(&self.name).into())
            .with_producer_id(self.id.into())
            .with_producer_epoch(self.epoch)
            .with_committed(commits);
        assert_eq!(client.call(3, &request).await.error_code, 0);
    }
}

/// Makes records the batch of an idempotent producer.
pub(crate) fn idempotent(records: Bytes, id: u64, sequence: u32) -> Bytes {
    let tag = ProducerTag {
        id: ProducerId::new(id),
        epoch: ProducerEpoch::ZERO,
        base_sequence: Sequence::new(sequence),
    };
    Batch::parse(records)
        .unwrap()
        .with_producer(tag)
        .bytes()
        .clone()
}

/// Writes to topic `t` with `acks=all`.
pub(crate) async fn write(client: &mut KafkaClient, records: Bytes) -> PartitionProduceResponse {
    let response = client.call(9, &produce(9, Uuid::nil(), records)).await;
    response.responses[0].partition_responses[0].clone()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unknown_producer_may_begin_with_any_sequence() {
    let root = tempfile::tempdir().unwrap();
    let (running, at, _) = start_kafka(root.path()).await;
    let mut client = KafkaClient::connect(&at).await;
    let out_of_order = ErrorCode::OutOfOrderSequenceNumber.number();

    // Each step has the first sequence, the number of records, and the expected error code and offset.
    let steps = [
        (40, 3, (0, 0)),
        (40, 3, (0, 0)),
        (41, 3, (out_of_order, -1)),
        (41, 2, (out_of_order, -1)),
        (10, 1, (out_of_order, -1)),
        (44, 1, (out_of_order, -1)),
        (43, 1, (0, 3)),
    ];
    for (sequence, count, expected) in steps {
        let records = batch(&vec![&b"v"[..]; count]);
        let response = write(&mut client, idempotent(records, 7, sequence)).await;
        let outcome = (response.error_code, response.base_offset);
        assert_eq!(
            outcome, expected,
            "{count} records from sequence {sequence}"
        );
    }

    let keeps_epoch = Transactor::init(&mut client, "keeps-epoch").await;
    for sequence in [40, 41] {
        assert_eq!(keeps_epoch.write(&mut client, 9, sequence).await, 0);
        keeps_epoch.end(&mut client, true).await;
    }

    // This client begins each transaction with sequence 0, so the first part of its transaction is missing.
    let new_epochs = Transactor::init(&mut client, "new-epochs").await;
    assert_eq!(new_epochs.write(&mut client, 12, 40).await, out_of_order);
    stop(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_batch_of_an_unknown_producer_overtakes_one_that_will_be_sent_again() {
    let root = tempfile::tempdir().unwrap();
    let (running, at, id) = start_kafka(root.path()).await;
    configure(&running[0], &[("max.message.bytes", "2000")]).await;
    let mut client = KafkaClient::connect(&at).await;

    let value = [0; 1_500];
    let too_large = idempotent(batch(&[&value, &value]), 7, 40);
    let next = idempotent(batch(&[b"v"]), 7, 42);
    client.send(9, &produce(9, id, too_large)).await;
    client.send(9, &produce(9, id, next.clone())).await;
    for (correlation, error) in [
        (1, ErrorCode::MessageTooLarge),
        (2, ErrorCode::NotEnoughReplicas),
    ] {
        let response = client.receive::<ProduceRequest>(9, correlation).await;
        assert_eq!(
            response.responses[0].partition_responses[0].error_code,
            error.number()
        );
    }

    let halves = [40, 41].map(|sequence| idempotent(batch(&[&value]), 7, sequence));
    for (offset, records) in (0..).zip(halves.into_iter().chain([next])) {
        assert_eq!(write(&mut client, records).await.base_offset, offset);
    }
    stop(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_one_replica_a_record_is_readable_when_acks_1_is_answered() {
    let root = tempfile::tempdir().unwrap();
    let (running, at, id) = start_kafka_with(root.path(), |settings| {
        settings.test_fsync_delay_ms = 20;
    })
    .await;
    let mut client = KafkaClient::connect(&at).await;

    for offset in 0..3 {
        client
            .call(9, &produce(9, id, batch(&[b"v"])).with_acks(1))
            .await;
        let response = client
            .call(12, &fetch(12, id, offset).with_max_wait_ms(0))
            .await;
        let partition = &response.responses[0].partitions[0];
        assert_eq!(partition.high_watermark, offset + 1);
        assert!(!partition.records.as_ref().unwrap().is_empty());
    }
    stop(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refused_batch_lists_its_invalid_records() {
    let root = tempfile::tempdir().unwrap();
    let (running, at, _) = start_kafka(root.path()).await;
    let settings = [
        ("cleanup.policy", "compact"),
        ("message.timestamp.after.max.ms", "3600000"),
    ];
    configure(&running[0], &settings).await;
    let mut client = KafkaClient::connect(&at).await;

    let now = Timestamp::now();
    let valid = (Some(&b"k"[..]), now);
    let keyless = (None, now);
    let future = (valid.0, Timestamp::from_millis(now.millis() * 2));
    let cases = [
        (
            [keyless, valid, keyless],
            ErrorCode::InvalidRecord,
            vec![0, 2],
        ),
        ([valid, future, valid], ErrorCode::InvalidTimestamp, vec![1]),
        (
            [valid, keyless, future],
            ErrorCode::InvalidTimestamp,
            vec![1, 2],
        ),
    ];
    for (records, error, indexes) in cases {
        for codec in [Compression::None, Compression::Lz4] {
            let mut builder = BatchBuilder::new(codec);
            for (key, time) in records {
                builder.push(time, key, Some(b"v"), &[]);
            }
            let response = write(&mut client, builder.build().bytes().clone()).await;

            assert_eq!(response.error_code, error.number());
            let errors = &response.record_errors;
            let listed: Vec<_> = errors.iter().map(|record| record.batch_index).collect();
            assert_eq!(listed, indexes);
            assert!(
                errors
                    .iter()
                    .all(|record| record.batch_index_error_message.is_some())
            );
        }
    }
    stop(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_appends_at_most_a_thousand_batches_to_a_partition() {
    let root = tempfile::tempdir().unwrap();
    let (running, at, id) = start_kafka(root.path()).await;
    let mut client = KafkaClient::connect(&at).await;

    let mut request = produce(9, id, batch(&[b"v"]));
    let partitions = &mut request.topic_data[0].partition_data;
    partitions.resize(1_002, partitions[0].clone());
    partitions[1_001].records = Some(Bytes::from_static(b"not a batch"));
    let response = client.call(9, &request).await;

    let results = &response.responses[0].partition_responses;
    assert!(results[..1_000].iter().all(|result| result.error_code == 0));
    assert_eq!(results[999].base_offset, 999);
    assert_eq!(results[1_000].error_code, ErrorCode::InvalidRecord.number());
    // The excess batches are not even decoded, which is expensive for old message formats.
    let message = results[1_001].error_message.as_deref().unwrap();
    assert!(message.contains("1000 batches"), "{message}");
    stop(running).await;
}
