//! A topic is deleted and created again under the same name while clients use it. Offsets of the old topic
//! mean nothing in the new one, so a reader gets an error and no records of the new topic. A producer only
//! uses the topic's name and continues.

use std::time::Duration;

use quorate_client::{
    Client, ClientOptions, Consumer, ConsumerOptions, Producer, ProducerOptions, ProducerRecord,
    TopicPartitionOffset,
};
use quorate_proto::v1;
use quorate_proto::v1::consumer_client::ConsumerClient;
use quorate_types::{Endpoint, ErrorCode, Offset, PartitionId};
use tokio::time::timeout;

use crate::tests::groups::code;
use crate::tests::{DEADLINE, Running, eventually, finish, plan, start_with, url};

const OLD: usize = 5;
const NEW: usize = 12;

async fn cluster() -> (tempfile::TempDir, Vec<Running>, Vec<Endpoint>, Client) {
    let root = tempfile::tempdir().unwrap();
    let plan = plan(3);
    let running = start_with(&plan, root.path(), |_| {}).await;
    let at: Vec<Endpoint> = plan.into_iter().map(|(_, client, _)| client).collect();
    let options = ClientOptions {
        call_timeout: Duration::from_secs(5),
        ..ClientOptions::default()
    };
    let client = Client::new(at.clone(), options).unwrap();
    (root, running, at, client)
}

async fn create(client: &Client, partitions: u32) {
    eventually("the topic is created", async || {
        let created = client.create_topic("t", partitions, 3, [].into()).await;
        created.map_err(|error| error.to_string())
    })
    .await;
}

/// Writes a record. It may fail for a partition that the new topic does not have.
async fn write_one(producer: &Producer, record: ProducerRecord<'_>) {
    eventually("a record is taken", async || {
        let delivery = producer.send("t", record).await;
        let sent = delivery.map_err(|error| error.to_string())?;
        sent.wait().await.map_err(|error| error.to_string())
    })
    .await;
}

async fn write(producer: &Producer, value: &str, count: usize) {
    let record = ProducerRecord {
        value: Some(value.as_bytes()),
        ..ProducerRecord::default()
    };
    for _ in 0..count {
        write_one(producer, record).await;
    }
}

/// Reads `most` values, or fewer if an error ends the reading. Returns the values and the error's code.
async fn read(consumer: &mut Consumer, most: usize) -> (Vec<String>, Option<ErrorCode>) {
    let mut values = Vec::new();
    while values.len() < most {
        match timeout(DEADLINE, consumer.poll()).await.unwrap().unwrap() {
            Ok(read) => values.extend(read.records.into_iter().map(|record| {
                String::from_utf8_lossy(&record.value.unwrap_or_default()).into_owned()
            })),
            Err(error) => {
                assert!(error.is_topic_gone(), "{error}");
                assert!(error.to_string().contains("deleted"), "{error}");
                return (values, error.code());
            }
        }
    }
    (values, None)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reader_gets_an_error_when_its_topic_was_created_again() {
    let (_root, running, at, client) = cluster().await;
    create(&client, 1).await;
    let producer = client.producer(ProducerOptions::default());
    write(&producer, "old", OLD).await;
    let partition = PartitionId::new(0);
    let from = |offset| TopicPartitionOffset {
        topic: "t".to_owned(),
        partition,
        offset: Offset::new(offset),
    };
    let mut consumer = client.consumer(vec![from(0)], ConsumerOptions::default());
    assert_eq!(read(&mut consumer, OLD).await.0.len(), OLD);
    let idle_client = Client::new(at.clone(), ClientOptions::default()).unwrap();
    idle_client.refresh().await.unwrap();
    let mut streams = ConsumerClient::connect(url(&at[1])).await.unwrap();
    let consume = v1::ConsumeRequest {
        topic: "t".to_owned(),
        ..Default::default()
    };
    let mut stream = streams.consume(consume).await.unwrap().into_inner();
    let first = stream.message().await.unwrap().unwrap();
    assert_eq!(first.next_offset, OLD as i64);

    client.delete_topic("t").await.unwrap();
    create(&client, 1).await;
    // This producer has its own client, so that it does not update the consumer's metadata.
    let other = Client::new(at.clone(), ClientOptions::default()).unwrap();
    producer.close().await;
    let producer = other.producer(ProducerOptions::default());
    write(&producer, "new", NEW).await;
    let (values, ended) = read(&mut consumer, usize::MAX).await;
    assert_eq!(values, [""; 0]);
    assert!(ended.is_some());
    let answer = timeout(DEADLINE, stream.message()).await.unwrap();
    let ended = code(&answer.unwrap_err());
    let gone = [ErrorCode::UnknownTopicId, ErrorCode::InconsistentTopicId];
    assert!(gone.contains(&ended), "{ended}");
    // To read the new topic, the client assigns an offset in it.
    consumer.assign([from(0)]);
    let (values, _) = read(&mut consumer, NEW).await;
    assert_eq!(values, ["new"; NEW]);
    // A new consumer has read nothing of the old topic, although its client's metadata still shows it.
    let mut consumer = idle_client.consumer(vec![from(0)], ConsumerOptions::default());
    assert_eq!(read(&mut consumer, NEW).await.0, ["new"; NEW]);
    producer.close().await;
    finish(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_producer_goes_on_in_the_new_topic_and_in_its_partitions() {
    let (_root, running, _, client) = cluster().await;
    create(&client, 2).await;
    let producer = client.producer(ProducerOptions {
        delivery_timeout: DEADLINE,
        ..ProducerOptions::default()
    });
    write(&producer, "old", OLD).await;
    for partitions in [1, 3] {
        client.delete_topic("t").await.unwrap();
        create(&client, partitions).await;
        let last = PartitionId::new(partitions - 1);
        let record = ProducerRecord {
            partition: Some(last),
            ..ProducerRecord::default()
        };
        write_one(&producer, record).await;
        write(&producer, "new", NEW).await;
        let described = client.describe_topic("t").await.unwrap();
        let partitions = described.partitions.iter();
        let ends: i64 = partitions.filter_map(|p| p.high_watermark).sum();
        assert_eq!(ends, 1 + NEW as i64);
    }
    producer.close().await;
    finish(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_producer_uses_added_partitions() {
    let (_root, running, _, client) = cluster().await;
    create(&client, 1).await;
    let producer = client.producer(ProducerOptions::default());
    write(&producer, "before", 1).await;

    client.add_partitions("t", 2).await.unwrap();

    let record = ProducerRecord {
        partition: Some(PartitionId::new(1)),
        ..ProducerRecord::default()
    };
    write_one(&producer, record).await;
    finish(running).await;
}
