//! An object that is missing or damaged causes a retriable error and a finding, and never wrong or skipped records (TS-14,
//! TS-30).

use bytes::Bytes;
use cluster_tests::eventually;
use cluster_tests::http::HttpRequest;
use cluster_tests::store::{TieredCluster, check_record, check_records};
use futures::future::join_all;
use quorate_client::ClientError;
use quorate_proto::v1;
use quorate_proto::v1::consumer_client::ConsumerClient;
use quorate_record::Batch;
use quorate_replication::{ObjectIndex, encode_object};
use quorate_types::ErrorCode;
use serde_json::Value;

use crate::store::setup::{ROUND, SMALL_TAIL, fill, start_cluster};

const END: u64 = 3 * ROUND;

/// Changes the content of an object. `None` removes it.
type ObjectDamage = fn(Vec<u8>) -> Option<Vec<u8>>;

/// Each kind of damage has a topic of its own.
const DAMAGES: [(&str, ObjectDamage); 4] = [
    ("missing", |_| None),
    ("cut", |content| Some(content[..content.len() - 1].to_vec())),
    ("bad-head", |content| flip_bit(20, content)),
    ("bad-record", |content| {
        flip_bit(content.len() - 100, content)
    }),
];

fn flip_bit(position: usize, mut content: Vec<u8>) -> Option<Vec<u8>> {
    content[position] ^= 1;
    Some(content)
}

/// Fetches and checks records from the start of a topic. Returns the offset at which the store fails.
async fn read_until_error(cluster: &TieredCluster, topic: &str) -> u64 {
    let node = &cluster.processes.addresses()[0];
    let service = ConsumerClient::connect(format!("http://{node}"))
        .await
        .unwrap();
    let mut next = 0;
    loop {
        let request = v1::FetchRequest {
            topic: topic.to_owned(),
            offset: next as i64,
            ..v1::FetchRequest::default()
        };
        let batches = eventually("records or a storage error", || async {
            match service
                .clone()
                .fetch(request.clone())
                .await
                .map_err(ClientError::from)
            {
                Ok(response) if response.get_ref().batches.is_empty() => {
                    Err(format!("{response:?}"))
                }
                Ok(response) => Ok(Some(response.into_inner().batches)),
                Err(error) if !error.is_retriable() => panic!("{topic} at offset {next}: {error}"),
                Err(error) if error.code() == Some(ErrorCode::KafkaStorageError) => Ok(None),
                Err(error) => Err(error.to_string()),
            }
        });
        let Some(batches) = batches.await else {
            return next;
        };

        for batch in Batch::split(batches).unwrap() {
            for record in batch.records().unwrap() {
                check_record(0, next, &record);
                next += 1;
            }
        }
        assert!(next < END, "{topic} was read despite the damage");
    }
}

async fn check_damage(cluster: &TieredCluster, topic: &str, damage: ObjectDamage) {
    cluster.create_topic(topic, 1, 1, &SMALL_TAIL).await;
    fill(cluster, topic, 1, 3).await;

    let store = &cluster.store;
    let path = &store.objects_of(topic).await[1];
    let content = store.read(path).await;
    let lost = ObjectIndex::decode(&content).unwrap().head.plan.range();
    let lost = lost.start.get()..lost.end.get();
    match damage(content) {
        Some(content) => store.write(path, content).await,
        None => store.remove(path).await,
    }

    let failed_offset = read_until_error(cluster, topic).await;
    assert!(
        (1..=ROUND).contains(&failed_offset),
        "{topic} fails at {failed_offset}"
    );
    // Later objects do not depend on the damaged one.
    check_records(&cluster.client, topic, 0, 2 * ROUND..END).await;

    // The finding names the object, and the command that skips it.
    let command = format!("topic delete-records {topic} --partition 0 --unreadable ");
    let status = cluster.wait_for_status(&[path, &command]).await;
    let (_, rest) = status.split_once(&command).unwrap();
    let digits: String = rest.chars().take_while(char::is_ascii_digit).collect();
    assert_eq!(digits, lost.start.to_string(), "{status}");

    let refusal = cluster.quorate(&format!("{command}0")).await;
    assert!(refusal.stderr.contains("is intact"), "{refusal:?}");
    let report = cluster
        .quorate(&format!("{command}{digits}"))
        .await
        .success();
    let offsets = format!("offsets {} to {}", lost.start, lost.end - 1);
    assert!(report.contains(&offsets), "{report}");

    // A consumer gets all other records, including the earlier ones.
    let consume = format!("consume {topic} --from beginning --exit-at-end --format {{offset}}");
    let output = cluster.quorate(&consume).await.success();
    let offsets: Vec<u64> = output.lines().map(|line| line.parse().unwrap()).collect();
    assert_eq!(
        offsets,
        Vec::from_iter((0..lost.start).chain(lost.end..END))
    );
    eventually("the end of the finding", || async {
        let status = cluster.status().await;
        if status.contains(path) || status.contains("were lost") {
            Err(status)
        } else {
            Ok(())
        }
    })
    .await;
}

#[tokio::test]
async fn an_unreadable_object_stops_readers_until_its_records_are_given_up() {
    let cluster = start_cluster(1).await;
    join_all(DAMAGES.map(|(topic, damage)| check_damage(&cluster, topic, damage))).await;
}

/// Reads pages over HTTP up to the end or an error. Returns the offsets, and the error if there is one.
async fn read_pages(
    cluster: &TieredCluster,
    topic: &str,
    start: &str,
) -> (Vec<u64>, Option<Value>) {
    let node = &cluster.processes.addresses()[0];
    let mut offsets = Vec::new();
    let mut query = format!("limit=10000&{start}");
    while offsets.last() != Some(&(END - 1)) {
        let response = eventually("a page", || async {
            let response = HttpRequest::read(topic, &query).send(node).await;
            if response.status == 503 {
                Err(response.body)
            } else {
                Ok(response)
            }
        })
        .await;
        if response.status != 200 {
            return (offsets, Some(response.problem(410)));
        }

        let page = response.ok();
        let records = page["records"].as_array().unwrap();
        offsets.extend(
            records
                .iter()
                .map(|record| record["offset"].as_u64().unwrap()),
        );
        query = format!("limit=10000&cursor={}", page["cursor"].as_str().unwrap());
    }
    (offsets, None)
}

#[tokio::test]
#[ignore = "slow: waits for several uploads"]
async fn an_http_reader_is_told_about_records_that_were_given_up_after_its_start() {
    let topic = "given-up";
    let cluster = start_cluster(1).await;
    cluster.create_topic(topic, 1, 1, &SMALL_TAIL).await;
    let node = &cluster.processes.addresses()[0];
    let page = HttpRequest::read(topic, "").send(node).await.ok();
    fill(&cluster, topic, 1, 3).await;

    let store = &cluster.store;
    let path = &store.objects_of(topic).await[1];
    let index = ObjectIndex::decode(&store.read(path).await).unwrap();
    let lost = index.head.plan.range();
    store.remove(path).await;
    let command = format!(
        "topic delete-records {topic} --partition 0 --unreadable {}",
        lost.start
    );
    cluster.quorate(&command).await.success();

    let after = |body: &Value| format!("cursor={}", body["cursor"].as_str().unwrap());
    let (before_gap, problem) = read_pages(&cluster, topic, &after(&page)).await;
    let problem = problem.expect("the reader is told");
    assert_eq!(before_gap, Vec::from_iter(0..lost.start.get()));
    assert_eq!(problem["lost_to"], lost.end.get());

    let after_gap = Vec::from_iter(lost.end.get()..END);
    let rest = read_pages(&cluster, topic, &after(&problem)).await;
    assert_eq!(rest, (after_gap.clone(), None));
    let all = read_pages(&cluster, topic, "from=earliest").await;
    assert_eq!(all, ([before_gap, after_gap].concat(), None));
}

/// A late write of an earlier leader can replace an object with one that has the same records in other blocks (TS-14).
#[tokio::test]
#[ignore = "slow: waits for several uploads"]
async fn an_object_is_readable_after_its_blocks_have_changed() {
    let topic = "replaced";
    let cluster = start_cluster(1).await;
    cluster.create_topic(topic, 1, 1, &SMALL_TAIL).await;
    fill(&cluster, topic, 1, 3).await;

    let store = &cluster.store;
    let mut objects = Vec::new();
    for path in store.objects_of(topic).await {
        objects.push((store.read(&path).await, path));
    }
    let (content, path) = objects
        .iter()
        .take(2)
        .max_by_key(|(content, _)| content.len())
        .unwrap();
    let index = ObjectIndex::decode(content).unwrap();
    let batches = Batch::split(content[index.head.index_end()..].to_vec().into()).unwrap();
    assert!(batches.len() >= 4, "{path} has {} batches", batches.len());

    // The first version has two blocks, and the second has one for each batch. The read of the last batch caches the index.
    let blocks: Vec<Bytes> = batches.iter().map(|batch| batch.bytes().clone()).collect();
    let last = batches.len() - 1;
    let first = vec![blocks[..last].concat().into(), blocks[last].clone()];
    for (blocks, batch) in [(first, &batches[last]), (blocks, &batches[2])] {
        store
            .write(path, encode_object(index.head.plan, blocks, &[]).concat())
            .await;
        let request = v1::FetchRequest {
            topic: topic.to_owned(),
            offset: batch.base_offset().to_signed(),
            max_bytes: 1,
            ..v1::FetchRequest::default()
        };
        let node = format!("http://{}", cluster.processes.addresses()[0]);
        let service = ConsumerClient::connect(node).await.unwrap();
        eventually("the batch", || async {
            let response = service.clone().fetch(request.clone()).await.unwrap();
            let is_read = response.get_ref().batches == batch.bytes();
            is_read.then_some(()).ok_or("the response is empty")
        })
        .await;
    }
}
