//! Fetch sets: reads from several partitions at once, on a node that leads them all.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_broker::{
    Broker, FetchError, FetchLimits, FetchPosition, FetchSet, FetchedSet, Holder,
};
use quorate_client::{Client, ClientOptions};
use quorate_record::Batch;
use quorate_types::{Offset, PartitionId, TopicId, TopicPartition};
use tokio::time::{Instant, sleep, timeout};

use crate::tests::{DEADLINE, Running, create_of, eventually, plan, produce, start, stop};

const PARTITIONS: u32 = 3;

struct Topic {
    root: tempfile::TempDir,
    running: Vec<Running>,
    at: quorate_types::Endpoint,
    id: TopicId,
}

impl Topic {
    async fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        let plan = plan(1);
        let running = start(&plan, root.path()).await;
        let at = plan[0].1.clone();
        let topic = eventually("a topic", || create_of(&at, PARTITIONS, 1)).await;
        let id = TopicId::from_bytes(topic.topic_id[..].try_into().unwrap());
        let topic = Self {
            root,
            running,
            at,
            id,
        };
        eventually("the node leads all partitions", async || {
            let leading = (0..PARTITIONS).filter(|number| {
                let partition = topic.partition(*number);
                topic.broker().high_watermark(&partition).is_some()
            });
            let led = leading.count();
            (led == 3).then_some(()).ok_or(format!("{led} of them"))
        })
        .await;
        topic
    }

    fn broker(&self) -> &Broker {
        &self.running[0].broker
    }

    fn partition(&self, number: u32) -> TopicPartition {
        TopicPartition::new(self.id, PartitionId::new(number))
    }

    /// Where to read on in all partitions.
    fn positions(
        &self,
        offsets: [u64; PARTITIONS as usize],
    ) -> BTreeMap<TopicPartition, FetchPosition> {
        let position = |(number, offset)| {
            let position = FetchPosition {
                offset: Offset::new(offset),
                max_bytes: 1 << 20,
                ..FetchPosition::default()
            };
            (self.partition(number), position)
        };
        (0..).zip(offsets).map(position).collect()
    }

    async fn write(&self, partition: i32) {
        produce(&self.at, partition, "value").await.unwrap();
    }

    async fn stop(self) {
        stop(self.running).await;
        drop(self.root);
    }
}

fn insert_all(set: &mut FetchSet, positions: BTreeMap<TopicPartition, FetchPosition>) {
    for (id, position) in positions {
        set.insert(id, position);
    }
}

fn limits(min_bytes: usize, max_bytes: usize, max_wait: Duration) -> FetchLimits {
    FetchLimits {
        min_bytes,
        max_bytes,
        max_wait,
    }
}

/// The number of batches from each partition.
fn batches(fetched: FetchedSet) -> Vec<usize> {
    let partitions = fetched.partitions.into_values();
    let count = |bytes| Batch::split(bytes).unwrap().len();
    partitions
        .map(|result| count(result.unwrap().bytes))
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_record_in_any_partition_ends_the_wait() {
    let topic = Topic::new().await;
    let mut set = topic.broker().fetch_set(Holder::Response);
    insert_all(&mut set, topic.positions([0, 0, 0]));
    for partition in [2, 0, 1] {
        let write = async {
            sleep(Duration::from_millis(20)).await;
            topic.write(partition).await;
        };
        let mut read = [0, 0, 0];
        let fetch = set.read(limits(1, 1 << 20, DEADLINE));
        let (fetched, ()) = timeout(DEADLINE / 2, futures::future::join(fetch, write))
            .await
            .unwrap();
        read[partition as usize] = 1;
        assert_eq!(batches(fetched), read);
        // The next fetch begins behind everything that was written.
        let ends = [0, 1, 2].map(|number| {
            let end = topic.broker().high_watermark(&topic.partition(number));
            end.unwrap().get()
        });
        insert_all(&mut set, topic.positions(ends));
    }
    // Without new records the wait lasts as long as the client allows.
    let begun = Instant::now();
    let fetched = set
        .read(limits(1, 1 << 20, Duration::from_millis(50)))
        .await;
    assert!(begun.elapsed() >= Duration::from_millis(50));
    assert_eq!(batches(fetched), [0, 0, 0]);
    drop(set);
    topic.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_visits_no_idle_partition() {
    let topic = Topic::new().await;
    let mut set = topic.broker().fetch_set(Holder::Response);
    let at_once = limits(1, 1 << 20, Duration::ZERO);
    insert_all(&mut set, topic.positions([0, 0, 0]));
    assert_eq!(batches(set.read(at_once).await), [0, 0, 0]);
    assert!(set.read(at_once).await.partitions.is_empty());

    // A partition stays due for as long as it has records at its position.
    topic.write(1).await;
    let busy = topic.partition(1);
    for _ in 0..2 {
        assert_eq!(Vec::from_iter(set.due()), [&busy]);
        assert_eq!(batches(set.read(at_once).await), [1]);
    }
    set.seek(&busy, Offset::new(1));
    assert_eq!(batches(set.read(at_once).await), [0]);
    assert!(set.due().is_empty());

    set.remove(&busy);
    topic.write(1).await;
    assert!(set.read(at_once).await.partitions.is_empty());
    drop(set);
    topic.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn small_answers_take_turns_between_the_partitions() {
    let topic = Topic::new().await;
    for partition in 0..3 {
        topic.write(partition).await;
        topic.write(partition).await;
    }
    let mut set = topic.broker().fetch_set(Holder::Response);
    let mut read = Vec::new();
    for _ in 0..4 {
        // The client starts again from the same offsets, and still gets to see every partition.
        insert_all(&mut set, topic.positions([0, 0, 0]));
        read.push(batches(set.read(limits(1, 1, DEADLINE)).await));
    }
    assert_eq!(read, [[1, 0, 0], [0, 1, 0], [0, 0, 1], [1, 0, 0]]);
    drop(set);
    topic.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_error_of_one_partition_is_answered_at_once() {
    let topic = Topic::new().await;
    let mut set = topic.broker().fetch_set(Holder::Response);
    let mut positions = topic.positions([0, 7, 0]);
    let missing = topic.partition(PARTITIONS);
    positions.insert(missing, FetchPosition::default());
    insert_all(&mut set, positions);
    let fetched = timeout(DEADLINE / 2, set.read(limits(1, 1 << 20, DEADLINE))).await;
    let mut partitions = fetched.unwrap().partitions;
    assert_eq!(
        partitions.remove(&missing),
        Some(Err(FetchError::NotLeader))
    );
    let results: Vec<bool> = partitions.values().map(Result::is_ok).collect();
    assert_eq!(results, [true, false, true]);
    let refused = partitions.remove(&topic.partition(1)).unwrap();
    assert!(
        matches!(refused, Err(FetchError::OutOfRange { .. })),
        "{refused:?}"
    );
    drop(set);
    topic.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: reads /proc")]
async fn an_idle_fetch_set_keeps_no_file_of_a_removed_replica_open() {
    let topic = Topic::new().await;
    topic.write(0).await;
    let mut set = topic.broker().fetch_set(Holder::Response);
    insert_all(&mut set, topic.positions([0, 0, 0]));
    let fetched = set.read(limits(1, 1 << 20, DEADLINE)).await;
    assert_eq!(batches(fetched), [1, 0, 0]);

    let open_segments = || {
        let descriptors = std::fs::read_dir("/proc/self/fd").unwrap();
        let paths = descriptors.filter_map(|entry| std::fs::read_link(entry.ok()?.path()).ok());
        paths
            .filter(|path| path.starts_with(topic.root.path()))
            .filter(|path| path.to_string_lossy().contains("00000.log"))
            .count()
    };
    assert_eq!(open_segments(), PARTITIONS as usize);

    let client = Client::new(vec![topic.at.clone()], ClientOptions::default()).unwrap();
    client.delete_topic("t").await.unwrap();
    eventually("the segments are closed", async || match open_segments() {
        0 => Ok(()),
        count => Err(format!("{count} are open")),
    })
    .await;

    drop(set);
    topic.stop().await;
}
