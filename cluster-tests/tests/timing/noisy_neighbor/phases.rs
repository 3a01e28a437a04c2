//! The attacker's load for each limit under "Shared limits" in `src/auth/README.md`.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::future::pending;
use std::time::Duration;

use bytes::Bytes;
use cluster_tests::eventually;
use cluster_tests::hostile::batch;
use futures::future::LocalBoxFuture;
use futures::{StreamExt, join, stream};
use quorate_client::{ProducerRecord, TransactionOptions};
use quorate_proto::v1;
use quorate_proto::v1::admin_client::AdminClient;
use quorate_proto::v1::consumer_client::ConsumerClient;
use quorate_proto::v1::groups_client::GroupsClient;
use quorate_proto::v1::producer_client::ProducerClient;
use quorate_proto::v1::transactions_client::TransactionsClient;
use quorate_record::Compression;
use quorate_types::{PartitionId, Timestamp};
use tokio::time::{sleep, timeout};

use self::Evidence::{Refusals, RefusalsIfFast};
use super::attacker::{Attacker, Attempt, Channel, Failure, unfinished_call};
use super::cluster::{
    ATTACKER, MAX_CONNECTIONS, MAX_GROUPS, MAX_REQUESTS, MAX_STREAMS, SecureCluster,
};
use super::kafka;

/// Topics with one partition for each node. The first starts with large records, and the last stays empty.
const BULK: &str = "eve.bulk";
const COMPRESSED: &str = "eve.compressed";
const EMPTY: &str = "eve.empty";
/// A topic with enough partitions to fill the metadata with offsets.
const WIDE: &str = "eve.wide";
const WIDE_PARTITIONS: usize = 1_000;
/// The offsets in one commit. With their metadata they take about 200 KiB.
const OFFSETS_PER_COMMIT: usize = 50;

const KAFKA_CONNECTION_CLOSED: &str = "a new Kafka connection was closed";
const KAFKA_NOT_READ: &str = "a complete Kafka request was not read";
const GROUPS_REPLACED: &str = "more groups were created than `max-groups`, so some were replaced";

/// What shows that a phase has reached its limit.
#[derive(Clone, Copy)]
pub enum Evidence {
    /// The attacker must see failures with each of these texts.
    Refusals(&'static [&'static str]),
    /// The same for a large limit that no setting lowers. It is no failure if the time does not suffice.
    RefusalsIfFast(&'static [&'static str]),
    /// The limit only makes the attacker wait.
    None,
}

#[derive(Clone, Copy)]
pub struct Phase {
    pub name: &'static str,
    /// Runs until it is dropped.
    pub load: fn(&Attacker) -> LocalBoxFuture<'_, ()>,
    pub evidence: Evidence,
}

macro_rules! phase {
    ($load:ident, $evidence:expr) => {
        Phase {
            name: stringify!($load),
            load: |attacker| Box::pin($load(attacker)),
            evidence: $evidence,
        }
    };
}

/// What the attacker stores in the metadata stays there, so the phases that need new groups, transactional ids or partitions come
/// before those that use them up.
pub const PHASES: [Phase; 18] = [
    phase!(kafka_connections, Refusals(&[KAFKA_CONNECTION_CLOSED])),
    phase!(grpc_connections, Refusals(&["too many connections"])),
    phase!(streams, Refusals(&["too many streams"])),
    phase!(calls_without_a_body, Refusals(&["too many requests"])),
    phase!(half_sent_grpc, Refusals(&["memory for the request"])),
    phase!(half_sent_kafka, Refusals(&[KAFKA_NOT_READ])),
    phase!(produce_memory, Refusals(&["waiting for acknowledgment"])),
    phase!(unread_responses, Refusals(&["memory for the response"])),
    phase!(waiting_fetches, Refusals(&["too many fetches"])),
    phase!(decompression, Evidence::None),
    phase!(node_producers, Refusals(&["too many transactions"])),
    phase!(aborts, RefusalsIfFast(&["partitions without a leader"])),
    phase!(commit_queue, Refusals(&["too many offset commits"])),
    phase!(idle_groups, Refusals(&[GROUPS_REPLACED])),
    phase!(groups_with_members, Refusals(&["POLICY_VIOLATION"])),
    phase!(partitions, Refusals(&["POLICY_VIOLATION"])),
    phase!(transactional_ids, RefusalsIfFast(&["POLICY_VIOLATION"])),
    phase!(offset_bytes, RefusalsIfFast(&["GROUP_MAX_SIZE_REACHED"])),
];

/// The attack during which the attacker's user is deleted. Its calls on new connections already fail at the limit of requests.
pub const COMBINED: Phase = phase!(
    combined,
    Refusals(&["too many streams", "too many requests"])
);

/// Creates the attacker's topics.
pub async fn prepare(cluster: &SecureCluster) {
    let client = cluster.client(ATTACKER);
    for topic in [BULK, COMPRESSED, EMPTY] {
        client
            .create_topic(topic, 3, 3, BTreeMap::new())
            .await
            .unwrap();
    }
    let created = client.create_topic(WIDE, WIDE_PARTITIONS as u32, 1, BTreeMap::new());
    created.await.unwrap();

    let value = vec![7; 256 << 10];
    for number in 0..48 {
        let record = ProducerRecord {
            value: Some(&value),
            partition: Some(PartitionId::new(number % 3)),
            ..ProducerRecord::default()
        };
        eventually("a large record", || {
            client.produce_record(BULK, None, &record)
        })
        .await;
    }
}

/// For each partition of a topic, the number of its leader among the attacker's nodes.
async fn leaders(attacker: &Attacker, topic: &str) -> Vec<usize> {
    let description = eventually("a topic", || attacker.client.describe_topic(topic)).await;
    let partitions = description.partitions.iter();
    partitions
        .map(|partition| partition.leader.unwrap() as usize - 1)
        .collect()
}

fn batch_of(compression: Compression, values: &[&[u8]]) -> Bytes {
    batch(compression, Timestamp::now().millis(), values)
        .bytes()
        .clone()
}

fn produce_request(topic: &str, partition: usize, batch: &Bytes) -> v1::ProduceRequest {
    v1::ProduceRequest {
        topic: topic.to_owned(),
        partition: Some(partition as i32),
        payload: Some(v1::produce_request::Payload::Batch(batch.clone())),
        ..Default::default()
    }
}

/// Reads a topic from its start.
fn consume_request(topic: &str) -> v1::ConsumeRequest {
    v1::ConsumeRequest {
        topic: topic.to_owned(),
        start: Some(v1::consume_request::Start::Position(
            v1::Position::Earliest.into(),
        )),
        ..Default::default()
    }
}

async fn kafka_connections(attacker: &Attacker) {
    let open = [const { Cell::new(0) }; 3];
    let connect = async |node: usize, _| match attacker.kafka(node).await {
        Ok(mut connection) => {
            open[node].set(open[node].get() + 1);
            tokio::spawn(async move { connection.closed().await });
            Ok(())
        }
        // Kafka's protocol has no error for this limit.
        Err(_) if open[node].get() > MAX_CONNECTIONS / 2 => {
            Err(Failure(KAFKA_CONNECTION_CLOSED.to_owned()))
        }
        Err(error) => Err(error.into()),
    };
    attacker.repeat(3, connect).await;
}

async fn grpc_connections(attacker: &Attacker) {
    let connect = async |node, _| {
        let mut admin = AdminClient::new(attacker.channel(node));
        admin.list_topics(v1::ListTopicsRequest {}).await?;

        tokio::spawn(async move {
            let _open = admin;
            pending::<()>().await;
        });
        Ok(())
    };
    attacker.repeat(3, connect).await;
}

async fn streams(attacker: &Attacker) {
    let channels = attacker.channels();
    let open = async |worker: usize, _| {
        let mut producer = ProducerClient::new(channels[worker % 3].clone());
        let responses = producer.produce_stream(stream::pending()).await?;
        attacker.count_accepted();

        responses.into_inner().message().await?;
        Err(Failure("a stream has ended".to_owned()))
    };
    attacker.repeat(3 * MAX_STREAMS * 3 / 4, open).await;
}

async fn calls_without_a_body(attacker: &Attacker) {
    let channels = attacker.channels();
    let call = async |worker: usize, _| {
        unfinished_call(
            channels[worker % 3].clone(),
            "Admin/ListTopics",
            Bytes::new(),
        )
        .await
    };
    attacker.repeat(3 * MAX_REQUESTS * 3 / 4, call).await;
}

/// Produces and other requests have separate memory.
async fn half_sent_grpc(attacker: &Attacker) {
    let mut message = vec![0; 900 << 10];
    message[1..5].copy_from_slice(&(1u32 << 20).to_be_bytes());
    let message = Bytes::from(message);

    let call = async |worker: usize, _| {
        let method = ["Producer/Produce", "Groups/CommitOffsets"][worker % 2];
        unfinished_call(attacker.channel(worker), method, message.clone()).await
    };
    attacker.repeat(3 * 2 * 20, call).await;
}

async fn half_sent_kafka(attacker: &Attacker) {
    let value = vec![7; 900 << 10];
    let batch = batch_of(Compression::None, &[&value]);
    let frames = [
        kafka::frame(
            kafka::PRODUCE_VERSION,
            &kafka::produce_request(BULK, 0, batch.clone()),
        ),
        kafka::frame(
            kafka::JOIN_VERSION,
            &kafka::join_request("eve.unsent", batch.clone()),
        ),
    ];

    let send_most = async |worker: usize, _| {
        let mut connection = attacker.kafka(worker).await?;
        let frame = &frames[worker % 2];
        connection.send(&frame[..frame.len() - 1]).await?;

        connection.closed().await;
        Err(Failure("a half-sent request was closed".to_owned()))
    };
    // The topic does not exist, so a node that reads this request answers at once.
    let probe = async |node, _| {
        sleep(Duration::from_secs(1)).await;
        let mut connection = attacker.kafka(node).await?;
        let response = connection.produce("eve.missing", 0, batch.clone());

        let response = timeout(Duration::from_secs(3), response).await;
        response
            .map(drop)
            .map_err(|_| Failure(KAFKA_NOT_READ.to_owned()))
    };
    join!(
        attacker.repeat(3 * 2 * 20, send_most),
        attacker.repeat(3, probe)
    );
}

async fn produce_memory(attacker: &Attacker) {
    let batch = batch_of(Compression::None, &[&vec![7; 256 << 10]]);
    let leader = leaders(attacker, BULK).await[0];
    let channel = attacker.channel(leader);

    // Bursts of 16 MiB, because a steady flood would fill the disk.
    let burst = async |_, _| {
        let requests: Vec<_> = (0..64)
            .map(|request_id| v1::ProduceStreamRequest {
                request_id,
                request: Some(v1::ProduceRequest {
                    // A request holds memory until its timeout at most, so only one with a shorter timeout is refused.
                    timeout_ms: if request_id % 2 == 0 { 10_000 } else { 1 },
                    ..produce_request(BULK, 0, &batch)
                }),
            })
            .collect();
        let mut producer = ProducerClient::new(channel.clone());
        let mut responses = producer
            .produce_stream(stream::iter(requests))
            .await?
            .into_inner();

        while let Some(response) = responses.message().await? {
            if let Some(v1::produce_stream_response::Result::Error(error)) = response.result {
                attacker.count_failure(&error.message);
            }
        }
        sleep(Duration::from_millis(500)).await;
        Ok(())
    };
    attacker.repeat(2, burst).await;
}

async fn unread_responses(attacker: &Attacker) {
    const UNREAD_FOR: Duration = Duration::from_secs(20);
    let leaders = leaders(attacker, BULK).await;
    let channels = attacker.channels();

    let fetch_by_kafka = async |worker: usize, _| {
        let partition = worker % 3;
        let request = kafka::fetch_request(BULK, partition as i32, 0);
        let mut connection = attacker.kafka(leaders[partition]).await?;
        connection
            .send(&kafka::frame(kafka::FETCH_VERSION, &request).repeat(32))
            .await?;

        sleep(UNREAD_FOR).await;
        Err(Failure("Kafka responses were left unread".to_owned()))
    };
    let consume = async |worker, _| {
        let mut consumer = ConsumerClient::new(attacker.channel(worker));
        let _unread = consumer.consume(consume_request(BULK)).await?;

        sleep(UNREAD_FOR).await;
        Err(Failure("a stream was left unread".to_owned()))
    };
    let probe = async |partition: usize, _| {
        let request = v1::FetchRequest {
            topic: BULK.to_owned(),
            partition: partition as i32,
            max_bytes: 256 << 10,
            ..Default::default()
        };
        sleep(Duration::from_millis(500)).await;
        ConsumerClient::new(channels[leaders[partition]].clone())
            .fetch(request)
            .await?;
        Ok(())
    };
    join!(
        attacker.repeat(3 * 40, fetch_by_kafka),
        attacker.repeat(3 * 10, consume),
        attacker.repeat(3, probe)
    );
}

async fn waiting_fetches(attacker: &Attacker) {
    let leaders = leaders(attacker, EMPTY).await;

    let fetch = async |worker: usize, _| {
        let partition = worker % 3;
        let requests = stream::iter(0..).map(move |request_id| v1::FetchStreamRequest {
            request_id,
            request: Some(v1::FetchRequest {
                topic: EMPTY.to_owned(),
                partition: partition as i32,
                min_bytes: 1,
                max_wait_ms: 30_000,
                ..Default::default()
            }),
        });
        let requests = requests.take(6_000).chain(stream::pending());
        let mut consumer = ConsumerClient::new(attacker.channel(leaders[partition]));
        let mut responses = consumer.fetch_stream(requests).await?.into_inner();

        for _ in 0..6_000 {
            let result = responses
                .message()
                .await?
                .and_then(|response| response.result);
            if let Some(v1::fetch_stream_response::Result::Error(error)) = result {
                attacker.count_failure(&error.message);
            }
        }
        Ok(())
    };
    attacker.repeat(3 * 4, fetch).await;
}

/// Writes, searches and reads batches of a few kilobytes that decompress to 60 MiB.
async fn decompression(attacker: &Attacker) {
    let value = vec![0; 60 << 10];
    let batch = batch_of(Compression::Zstd, &vec![&value[..]; 1_024]);
    let channels = attacker.channels();

    let produce = async |worker: usize, _| {
        let mut producer = ProducerClient::new(channels[worker % 3].clone());
        producer
            .produce(produce_request(COMPRESSED, worker / 3 % 3, &batch))
            .await?;
        Ok(())
    };
    let search = async |worker: usize, _| {
        let request = v1::ListOffsetsRequest {
            topic: COMPRESSED.to_owned(),
            partition: (worker / 3 % 3) as i32,
            position: Some(v1::list_offsets_request::Position::TimestampMs(1)),
            ..Default::default()
        };
        ConsumerClient::new(channels[worker % 3].clone())
            .list_offsets(request)
            .await?;
        Ok(())
    };
    let consume = async |worker, _| {
        let mut consumer = ConsumerClient::new(attacker.channel(worker));
        let mut responses = consumer
            .consume(consume_request(COMPRESSED))
            .await?
            .into_inner();
        responses.message().await?;
        Ok(())
    };
    join!(
        attacker.repeat(3 * 9, produce),
        attacker.repeat(3 * 9, search),
        attacker.repeat(3 * 9, consume)
    );
}

async fn node_producers(attacker: &Attacker) {
    let batch = batch_of(Compression::None, &[b"record"]);
    let channels = attacker.channels();

    // Most calls wait patiently. Those with a short timeout report that they found no producer.
    let transact = async |worker: usize, _| {
        let request = v1::ProduceTransactionRequest {
            writes: vec![produce_request(BULK, worker / 3 % 3, &batch)],
            timeout_ms: if worker < 3 { 10 } else { 30_000 },
            ..Default::default()
        };
        let mut transactions = TransactionsClient::new(channels[worker % 3].clone());
        transactions.produce_transaction(request).await?;
        Ok(())
    };
    attacker.repeat(3 * 400, transact).await;
}

async fn aborts(attacker: &Attacker) {
    let abort_forever = async |worker, _| {
        let id = format!("eve.aborts-{worker}");
        let mut producer = attacker
            .client
            .transactional_producer(id, TransactionOptions::default());
        loop {
            let mut transaction = producer.begin().await?;
            transaction.send(BULK, ProducerRecord::default()).await?;
            transaction.flush().await?;
            transaction.abort().await?;
            attacker.count_accepted();
        }
    };
    attacker.repeat(500, abort_forever).await;
}

/// Commits offsets of [`WIDE`] for a group without members.
async fn commit(channel: &Channel, group: String, partitions: &[usize], metadata: &str) -> Attempt {
    let offset_of = |partition: &usize| v1::OffsetToCommit {
        topic: WIDE.to_owned(),
        partition: *partition as i32,
        offset: Some(0),
        metadata: metadata.to_owned(),
        ..Default::default()
    };
    let request = v1::CommitOffsetsRequest {
        group,
        offsets: partitions.iter().map(offset_of).collect(),
        ..Default::default()
    };

    let response = GroupsClient::new(channel.clone())
        .commit_offsets(request)
        .await?;
    match response.into_inner().refused.pop() {
        Some(refused) => Err(Failure(refused.reason)),
        None => Ok(()),
    }
}

/// Overwrites the same offsets, so that only the queue fills.
async fn commit_queue(attacker: &Attacker) {
    let channels = attacker.channels();
    let partitions: Vec<usize> = (0..OFFSETS_PER_COMMIT).collect();
    let metadata = "m".repeat(4_096);

    let overwrite = async |worker: usize, _| {
        commit(
            &channels[worker % 3],
            "eve.queue".to_owned(),
            &partitions,
            &metadata,
        )
        .await
    };
    attacker.repeat(150, overwrite).await;
}

async fn offset_bytes(attacker: &Attacker) {
    let channels = attacker.channels();
    let partitions: Vec<usize> = (0..WIDE_PARTITIONS).collect();
    let chunks: Vec<&[usize]> = partitions.chunks(OFFSETS_PER_COMMIT).collect();
    let metadata = "m".repeat(4_096);

    // 100 full groups exceed the attacker's share of the bytes, but not that of the groups.
    let add_offsets = async |worker: usize, number: usize| {
        let group = format!("eve.large-{}", number / chunks.len() % 100);
        commit(
            &channels[worker % 3],
            group,
            chunks[number % chunks.len()],
            &metadata,
        )
        .await
    };
    attacker.repeat(24, add_offsets).await;
}

async fn idle_groups(attacker: &Attacker) {
    let channels = attacker.channels();

    let create = async |worker: usize, number| {
        commit(
            &channels[worker % 3],
            format!("eve.idle-{number}"),
            &[0],
            "",
        )
        .await?;
        if attacker.accepted() > MAX_GROUPS {
            attacker.count_failure(GROUPS_REPLACED);
        }
        Ok(())
    };
    attacker.repeat(60, create).await;
}

/// Many concurrent joins also fill the coordinators' queues.
async fn groups_with_members(attacker: &Attacker) {
    let channels = attacker.channels();

    let join = async |worker: usize, number| {
        let request = v1::HeartbeatRequest {
            group: format!("eve.joined-{number}"),
            member_id: "member".to_owned(),
            profile: Some(v1::MemberProfile {
                topics: vec![EMPTY.to_owned()],
                session_timeout_ms: 10_000,
                ..Default::default()
            }),
            ..Default::default()
        };
        GroupsClient::new(channels[worker % 3].clone())
            .heartbeat(request)
            .await?;
        Ok(())
    };
    attacker.repeat(600, join).await;
}

async fn partitions(attacker: &Attacker) {
    let channels = attacker.channels();

    // The small topics take what the large ones leave.
    let create = async |worker: usize, number| {
        let request = v1::CreateTopicRequest {
            name: format!("eve.topic-{number}"),
            partitions: [50, 1][worker % 2],
            replication_factor: 3,
            ..Default::default()
        };
        AdminClient::new(channels[worker % 3].clone())
            .create_topic(request)
            .await?;
        Ok(())
    };
    attacker.repeat(12, create).await;
}

async fn transactional_ids(attacker: &Attacker) {
    let channels = attacker.channels();

    let init = async |worker: usize, number: usize| {
        let request = v1::InitProducerRequest {
            transactional_id: Some(format!("eve.{number:0>240}")),
            transaction_timeout_ms: 60_000,
            ..Default::default()
        };
        ProducerClient::new(channels[worker % 3].clone())
            .init_producer(request)
            .await?;
        Ok(())
    };
    attacker.repeat(3 * 500, init).await;
}

async fn combined(attacker: &Attacker) {
    // The other loads get a head start, because they need connections, too.
    let idle_connections = async {
        sleep(Duration::from_secs(3)).await;
        join!(grpc_connections(attacker), kafka_connections(attacker));
    };
    join!(
        streams(attacker),
        calls_without_a_body(attacker),
        half_sent_kafka(attacker),
        unread_responses(attacker),
        idle_connections
    );
}
