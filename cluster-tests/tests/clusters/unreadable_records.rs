//! Batches with a valid CRC whose records cannot be decoded. Leaders refuse them, so the tests write them into the logs
//! directly. Consumers get an error with topic, partition, offset and where to continue, can skip
//! the batch and miss nothing around it. A lookup by time still works.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use bytes::Bytes;
use cluster_tests::Cluster;
use cluster_tests::hostile::{Refusal, at, batch, garbage, resealed};
use quorate_client::{ClientError, ConsumerOptions, TopicPartitionOffset};
use quorate_proto::v1;
use quorate_proto::v1::consumer_client::ConsumerClient;
use quorate_proto::v1::list_offsets_request::Position;
use quorate_proto::v1::partition_start::Start;
use quorate_record::{Batch, Compression};
use quorate_types::{Endpoint, LeaderEpoch, Offset, PartitionId};
use tokio::time::timeout;
use tonic::Code;

use crate::BINARY;

const TOPIC: &str = "unreadable";
const SOON: Duration = Duration::from_secs(60);
/// More than `Consumer.Consume` decompresses, less than our client does.
const SERVER_MAX: usize = 64 << 20;

/// The log's content: readable values, and ranges of unreadable offsets.
#[derive(Default)]
struct Written {
    readable: Vec<(i64, String)>,
    /// First unreadable offset, and the offset after the last.
    unreadable: Vec<(i64, i64)>,
    /// Ranges that only the server refuses, as they are too large for it to decompress.
    large: Vec<(i64, i64)>,
}

/// The content of a partition's only segment.
#[derive(Default)]
struct Segment {
    bytes: Vec<u8>,
    end: i64,
}

impl Segment {
    /// Appends a batch; returns the offset of its first record.
    fn append(&mut self, bytes: Bytes) -> i64 {
        let base = Offset::from_signed(self.end).unwrap();
        let batch = Batch::parse(bytes)
            .unwrap()
            .stamped(base, LeaderEpoch::ZERO);
        self.bytes.extend_from_slice(batch.bytes());
        std::mem::replace(&mut self.end, batch.end_offset().to_signed())
    }

    /// Gives it to all nodes while they are stopped: no leader would append it.
    async fn install(self, cluster: &mut Cluster) {
        cluster.processes.stop(SOON).await.unwrap();
        for node in cluster.processes.node_ids() {
            let logs = cluster
                .processes
                .directory()
                .join(format!("node-{node}/logs"));
            let folders = fs::read_dir(logs)
                .unwrap()
                .map(|entry| entry.unwrap().path());
            let is_ours = |path: &PathBuf| path.to_string_lossy().contains(&format!("/{TOPIC}-0."));
            let folder = folders.into_iter().find(is_ours).unwrap();
            // Without its other files, the log is read again.
            fs::remove_dir_all(&folder).unwrap();
            fs::create_dir(&folder).unwrap();
            fs::write(folder.join(format!("{:020}.log", 0)), &self.bytes).unwrap();
            cluster.processes.start_node(node).unwrap();
        }
        cluster.all_active().await;
        cluster.all_in_sync(TOPIC).await;
    }
}

/// Two records, of which the second claims to be the tenth of its batch.
fn offsets_that_jump(time_ms: i64) -> Bytes {
    let good: Batch = batch(Compression::None, time_ms, &[b"before", b"jumped"]);
    resealed(&good, |bytes| {
        // Length, attributes, time delta; then the second record's offset delta, zigzag.
        let second = at::RECORDS + 1 + usize::from(bytes[at::RECORDS] >> 1);
        assert_eq!(
            bytes[second + 3],
            2,
            "the offset delta of the second record is 1"
        );
        bytes[second + 3] = 20;
    })
}

async fn fill(cluster: &mut Cluster) -> Written {
    let (mut written, mut segment) = (Written::default(), Segment::default());
    let mut time = 1_000;
    let large = vec![0; SERVER_MAX + 1];
    let not_lz4 = resealed(&batch(Compression::Lz4, 4_000, &[b"packed"]), |bytes| {
        bytes[at::RECORDS..].fill(0x5a);
    });
    let too_many = resealed(&batch(Compression::None, 5_000, &[b"one"]), |bytes| {
        bytes[at::COUNT..at::COUNT + 4].copy_from_slice(&3_i32.to_be_bytes());
        bytes[at::LAST_OFFSET_DELTA..at::LAST_OFFSET_DELTA + 4]
            .copy_from_slice(&2_i32.to_be_bytes());
    });
    // Each with how many of its records can be read, and how many there are.
    let odd: [(&str, Bytes, usize, i64); 5] = [
        ("garbage", garbage(2_000, &[b"a", b"b", b"c"]), 0, 3),
        ("before", offsets_that_jump(3_000), 1, 2),
        ("not lz4", not_lz4, 0, 1),
        ("one", too_many, 1, 3),
        (
            "large",
            batch(Compression::Zstd, 6_000, &[&large[..]])
                .bytes()
                .clone(),
            0,
            1,
        ),
    ];
    for (number, (name, bytes, readable, count)) in odd.into_iter().enumerate() {
        let good = format!("good {number}");
        let before = batch(Compression::None, time, &[good.as_bytes()]);
        let offset = segment.append(before.bytes().clone());
        written.readable.push((offset, good));
        time += 1_000;
        let base = segment.append(bytes);
        if readable > 0 {
            written.readable.push((base, name.to_owned()));
        }
        let stretch = (base + readable as i64, base + count);
        if name == "large" {
            written.large.push(stretch);
        } else {
            written.unreadable.push(stretch);
        }
    }
    let last = batch(Compression::None, time + 1_000, &[b"last"]);
    let offset = segment.append(last.bytes().clone());
    written.readable.push((offset, "last".to_owned()));
    segment.install(cluster).await;
    written
}

/// Reads the whole log by `Consumer.Consume`, and continues after each error.
async fn by_stream(node: &Endpoint, end: i64) -> (Vec<(i64, String)>, Vec<(i64, i64)>) {
    let mut client = ConsumerClient::connect(format!("http://{node}"))
        .await
        .unwrap();
    let (mut read, mut refused, mut next) = (Vec::new(), Vec::new(), 0);
    while next < end {
        let request = v1::ConsumeRequest {
            topic: TOPIC.to_owned(),
            partitions: vec![v1::PartitionStart {
                partition: 0,
                start: Some(Start::Offset(next)),
                ..v1::PartitionStart::default()
            }],
            until_end: true,
            ..v1::ConsumeRequest::default()
        };
        let mut stream = client.consume(request).await.unwrap().into_inner();
        loop {
            match timeout(SOON, stream.message()).await.unwrap() {
                Ok(Some(answer)) => {
                    next = answer.next_offset;
                    read.extend(answer.records.into_iter().map(|record| {
                        let value = String::from_utf8(record.value.unwrap().to_vec());
                        (record.offset, value.unwrap())
                    }));
                }
                Ok(None) => break,
                Err(status) => {
                    let refusal = Refusal::from(status);
                    assert_eq!(refusal.code, Code::DataLoss, "{refusal:?}");
                    assert_eq!(refusal.reason, "CORRUPT_MESSAGE", "{refusal:?}");
                    let field = |key: &str| refusal.metadata[key].as_str();
                    assert_eq!((field("topic"), field("partition")), (TOPIC, "0"));
                    let place = ["offset", "next_offset"].map(|key| field(key).parse().unwrap());
                    assert_eq!(place[0], next, "nothing before it is left out");
                    assert!(
                        refusal.message.contains("continue from offset"),
                        "{refusal:?}"
                    );
                    refused.push((place[0], place[1]));
                    next = place[1];
                    break;
                }
            }
        }
    }
    (read, refused)
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn consume(node: &Endpoint, more: &[&str]) -> Output {
    Command::new(BINARY)
        .args(["consume", TOPIC, "--from", "beginning", "--exit-at-end"])
        .args([
            "--bootstrap",
            &node.to_string(),
            "--format",
            "{offset} {value}",
        ])
        .args(more)
        .output()
        .unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readers_are_told_what_cannot_be_decoded_and_go_past_it() {
    let mut cluster = Cluster::start(Path::new(BINARY)).await;
    cluster.create_in_sync(TOPIC, 1).await;
    let nodes = cluster.processes.addresses();
    let written = fill(&mut cluster).await;
    let end = written.readable.last().unwrap().0 + 1;

    let mut refused = written.unreadable.clone();
    refused.extend(&written.large);
    for node in &nodes {
        assert_eq!(
            by_stream(node, end).await,
            (written.readable.clone(), refused.clone())
        );
    }

    // Lookups by the times of readable and of unreadable batches.
    for second in 1..=7 {
        let position = Position::TimestampMs(second * 1_000);
        let partition = PartitionId::new(0);
        let found = cluster.client.list_offset(TOPIC, partition, position).await;
        assert!(found.unwrap().is_some(), "{second} s");
    }

    // Our client stops with the position, or reports it and continues. It decompresses more than a node.
    let from = |offset: i64| TopicPartitionOffset {
        topic: TOPIC.to_owned(),
        partition: PartitionId::new(0),
        offset: Offset::from_signed(offset).unwrap(),
    };
    for skip_corrupt in [false, true] {
        let options = ConsumerOptions {
            skip_corrupt,
            ..ConsumerOptions::default()
        };
        let mut consumer = cluster.client.consumer(vec![from(0)], options);
        let (mut read, mut told, mut at) = (Vec::new(), Vec::new(), Offset::ZERO);
        while at.to_signed() < end {
            match timeout(SOON, consumer.poll()).await.unwrap() {
                Some(Ok(consumed)) => {
                    at = consumed.next;
                    read.extend(
                        consumed
                            .records
                            .into_iter()
                            .map(|record| record.offset.to_signed()),
                    );
                }
                Some(Err(ClientError::Corrupt {
                    topic,
                    partition,
                    offset,
                    next,
                    ..
                })) => {
                    assert_eq!((topic.as_str(), partition.get()), (TOPIC, 0));
                    told.push((offset.to_signed(), next.to_signed()));
                    at = next;
                }
                Some(Err(error)) => panic!("{error}"),
                // Without the option, only a new consumer gets past it.
                None => consumer = cluster.client.consumer(vec![from(at.to_signed())], options),
            }
        }
        let mut expected: Vec<i64> = written.readable.iter().map(|(offset, _)| *offset).collect();
        expected.extend(written.large.iter().map(|(offset, _)| *offset));
        expected.sort_unstable();
        assert_eq!((read, told), (expected, written.unreadable.clone()));
    }

    // The command says how to skip them, or skips them.
    let stopped = consume(&nodes[1], &[]);
    let said = text(&stopped.stderr);
    let (offset, next) = written.unreadable[0];
    assert_eq!(stopped.status.code(), Some(1), "{said}");
    assert_eq!(text(&stopped.stdout), "0 good 0\n");
    for words in [
        format!("{TOPIC}-0: the records from offset {offset} to {next}"),
        format!("--partition 0 --from {next}"),
        "--skip-corrupt".to_owned(),
    ] {
        assert!(said.contains(&words), "{words} in {said}");
    }
    let skipped = consume(&nodes[1], &["--skip-corrupt"]);
    let said = text(&skipped.stderr);
    assert_eq!(skipped.status.code(), Some(0), "{said}");
    assert_eq!(
        said.matches("skipped: ").count(),
        written.unreadable.len(),
        "{said}"
    );
    let lines = text(&skipped.stdout);
    for (offset, value) in &written.readable {
        assert!(
            lines.contains(&format!("{offset} {value}\n")),
            "{offset} {value}"
        );
    }
}
