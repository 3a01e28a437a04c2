//! Records that are rejected or reach the delivery limit become dead letters, exactly once.

use std::collections::BTreeMap;
use std::time::Duration;

use cluster_tests::queues::{Queue, WorkAction, Workers, number_of};
use cluster_tests::{Cluster, by_tier, describe_raw, eventually};
use quorate_client::RecordHeader;
use quorate_proto::v1;
use tokio::time::Instant;

use crate::queues::setup::{
    ALLOWS_DEAD_LETTERS, DEAD_LETTER_TOPIC, NO_DELIVERY_LIMIT, calm_cluster, cluster_for_tier,
    kill_leader,
};

const COPY_RECORDS: (&str, &str) = ("errors.deadletterqueue.copy.record.enable", "true");
const OMITTED: &str = "__dlq.errors.record.omitted";

/// Creates a dead-letter topic for `queue`.
async fn dead_letter_topic(cluster: &Cluster, queue: &Queue, partitions: u32) -> Queue {
    let topic = Queue::new(cluster, &format!("{}-dead", queue.name));
    topic
        .create_topic(partitions, 3, &[ALLOWS_DEAD_LETTERS])
        .await;
    cluster.all_in_sync(&topic.name).await;
    queue.configure(&[(DEAD_LETTER_TOPIC, &topic.name)]).await;
    topic
}

/// Waits until a committed reader gets at least `count` dead letters, and returns all that it gets.
async fn read_letters(topic: &Queue, count: u64) -> Vec<(i32, v1::ConsumedRecord)> {
    eventually("the dead letters", || async {
        let letters = topic.read().await;
        if (letters.len() as u64) < count {
            return Err(format!("{} of {count}", letters.len()));
        }
        Ok(letters)
    })
    .await
}

fn headers(record: &v1::ConsumedRecord) -> BTreeMap<&str, &str> {
    let headers = record.headers.iter().map(|header| {
        let value = str::from_utf8(header.value.as_ref().unwrap()).unwrap();
        (header.key.as_str(), value)
    });
    headers.collect()
}

async fn poison_record(cluster: &Cluster) {
    const POISON: u64 = 250;

    let queue = Queue::create(cluster, "poison", 1).await;
    let dead = dead_letter_topic(cluster, &queue, 1).await;
    queue.produce(0..500).await;
    let crash_on_poison = |number, _| match number {
        POISON => (WorkAction::Crash, Duration::ZERO),
        _ => (WorkAction::Accept, Duration::from_millis(1)),
    };
    let mut workers = Workers::start(&queue, 3, 500, crash_on_poison).await;

    assert_eq!(
        queue.finished().await,
        1,
        "only the poison record is given up"
    );
    workers.settle(499).await;
    let history = workers.stop().await;
    history.assert_accepted((0..500).filter(|number| *number != POISON));
    assert_eq!(history.attempts(POISON).last().unwrap().count, 5);

    let letters = read_letters(&dead, 1).await;
    let [(_, letter)] = &letters[..] else {
        panic!("{letters:?}");
    };
    let headers = headers(letter);
    assert_eq!(headers["__dlq.errors.offset"], POISON.to_string());
    assert_eq!(headers["__dlq.errors.delivery.count"], "5");
    assert_eq!(letter.value, None, "the content is not copied by default");
    assert!(headers[OMITTED].contains("copy.record.enable"));
}

async fn topic_is_deleted_and_recreated(cluster: &Cluster) {
    let queue = Queue::create(cluster, "interrupted", 1).await;
    let dead = dead_letter_topic(cluster, &queue, 1).await;
    queue.configure(&[COPY_RECORDS]).await;
    let reject_first_ten = |number, _| match number {
        ..10 => (WorkAction::Reject, Duration::ZERO),
        _ => (WorkAction::Accept, Duration::ZERO),
    };
    let mut workers = Workers::start(&queue, 2, 5, reject_first_ten).await;
    queue.produce(0..5).await;
    read_letters(&dead, 5).await;

    cluster.client.delete_topic(&dead.name).await.unwrap();
    for node in cluster.processes.addresses() {
        eventually("the deletion", || async {
            match describe_raw(&node, &dead.name).await {
                Ok(_) => Err(format!("{node} still has the topic")),
                Err(_) => Ok(()),
            }
        })
        .await;
    }

    // The dead records wait, and the others are not held up.
    queue.produce(5..20).await;
    workers.settle(20).await;
    let only_dead_remain =
        |status: &v1::QueueStatus| [status.dead, status.waiting, status.in_progress] == [5, 0, 0];
    queue
        .wait_for_status("five dead records", only_dead_remain)
        .await;

    dead.create_topic(1, 3, &[ALLOWS_DEAD_LETTERS]).await;
    assert_eq!(queue.finished().await, 10);
    let letters = read_letters(&dead, 5).await;
    let mut numbers: Vec<u64> = letters
        .iter()
        .map(|(_, letter)| number_of(letter))
        .collect();
    numbers.sort_unstable();
    assert_eq!(numbers, [5, 6, 7, 8, 9]);
}

/// The partitions have different leaders, so some of the letters are written at another node.
async fn letters_exceed_the_size_limit(cluster: &Cluster) {
    let queue = Queue::create(cluster, "large", 3).await;
    let dead = Queue::new(cluster, "large-dead");
    let settings = [ALLOWS_DEAD_LETTERS, ("max.message.bytes", "1000")];
    dead.create_topic(1, 3, &settings).await;
    queue
        .configure(&[(DEAD_LETTER_TOPIC, &dead.name), COPY_RECORDS])
        .await;

    let key: String = (0..5_000).map(|_| rand::random_range('!'..='~')).collect();
    queue.produce_with(0..3, |_| Some(key.clone()), &[]).await;
    let _workers = Workers::start(&queue, 1, 3, |_, _| (WorkAction::Reject, Duration::ZERO)).await;

    for (_, letter) in read_letters(&dead, 3).await {
        assert!(
            letter.key.as_deref() == Some(key.as_bytes()),
            "the key is missing"
        );
        assert!(number_of(&letter) < 3);
        assert!(!headers(&letter).contains_key(OMITTED));
    }
}

/// The cases share a cluster, because starting one takes most of the time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_dead_records_become_dead_letters_and_none_is_lost() {
    let cluster = calm_cluster().await;
    tokio::join!(
        letters_exceed_the_size_limit(&cluster),
        poison_record(&cluster),
        topic_is_deleted_and_recreated(&cluster)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_reject_gives_one_dead_letter() {
    const PARTITIONS: u64 = 3;
    const DEAD_PARTITIONS: u64 = 2;
    let records_per_kill = by_tier(300, 1_000, 1_000);
    let kills = by_tier(2, 4, 10);

    let mut cluster = cluster_for_tier().await;
    let queue = Queue::create(&cluster, "rejects", PARTITIONS as u32).await;
    let dead = dead_letter_topic(&cluster, &queue, DEAD_PARTITIONS as u32).await;
    queue.configure(&[COPY_RECORDS, NO_DELIVERY_LIMIT]).await;
    let reject = |_, _| (WorkAction::Reject, Duration::from_millis(2));
    let mut workers = Workers::start(&queue, 4, 10, reject).await;
    let started = Instant::now();

    let key_of = |number| Some(format!("key-{number}"));
    // The records look as if they were written back from earlier dead letters.
    let own_headers =
        ["__dlq.errors.offset", "trace", "__dlq.errors.group"].map(|key| RecordHeader {
            key: key.to_owned(),
            value: Some("abc".into()),
        });
    for kill in 0..kills {
        let first = kill * records_per_kill;
        queue
            .produce_with(first..first + records_per_kill, key_of, &own_headers)
            .await;
        workers.settle(first + records_per_kill / 2).await;
        // The writer of the dead letters and their receiver take turns.
        let victim = if kill % 2 == 0 { &queue } else { &dead };
        kill_leader(&mut cluster, victim).await;
    }

    let records = kills * records_per_kill;
    workers.settle(records).await;
    assert_eq!(queue.finished().await, records);
    let mut letters = read_letters(&dead, records).await;
    let summary = workers.stop().await.summary();
    println!(
        "{} dead letters after {kills} kills in {:.1?}: {summary}",
        letters.len(),
        started.elapsed()
    );

    letters.sort_by_key(|(_, letter)| number_of(letter));
    for (number, (partition, letter)) in (0..).zip(&letters) {
        assert_eq!(number_of(letter), number, "each record has one dead letter");
        assert_eq!(*partition as u64, number % PARTITIONS % DEAD_PARTITIONS);
        assert_eq!(letter.key, key_of(number).map(Into::into));

        let headers = headers(letter);
        let error = |name: &str| headers[format!("__dlq.errors.{name}").as_str()];
        assert_eq!(letter.headers.len(), headers.len(), "no header is repeated");
        assert_eq!(headers["trace"], "abc");
        assert_eq!([error("topic"), error("group")], ["rejects"; 2]);
        assert_eq!(error("partition"), (number % PARTITIONS).to_string());
        assert_eq!(error("offset"), (number / PARTITIONS).to_string());
        assert!(error("delivery.count").parse::<u32>().unwrap() >= 1);
        assert!(error("message").contains("reject"), "{headers:?}");
    }
    assert_eq!(letters.len() as u64, records);
}
