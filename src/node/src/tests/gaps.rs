//! Readers of a log in which offsets are missing (S34): each response names the offset to read next, also over a gap at
//! the end.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use quorate_client::{Client, ClientOptions, ConsumerOptions, TopicPartitionOffset};
use quorate_log::{LogOptions, OsDir, PartitionLog, RecoveryContext};
use quorate_proto::v1;
use quorate_proto::v1::consumer_client::ConsumerClient;
use quorate_record::{BatchBuilder, Compression};
use quorate_types::{LeaderEpoch, Offset, PartitionId, Timestamp};
use tokio::time::timeout;

use crate::tests::{DEADLINE, create_of, eventually, finish, plan, produce, start, stop, url};

/// The offsets of the records: 0 is produced, 50 after a gap at the end of the log.
const OFFSETS: [i64; 6] = [0, 10, 12, 30, 32, 50];

/// Appends what is left of the offsets 1 to 49.
fn append_with_gaps(data: &Path) {
    let mut logs = std::fs::read_dir(data.join("logs")).unwrap();
    let name = logs.next().unwrap().unwrap().file_name();
    let path = format!("logs/{}", name.to_str().unwrap());
    let cx = RecoveryContext {
        same_boot: true,
        was_clean: false,
    };
    let dir = Arc::new(OsDir::new(data));
    let (mut log, _) = PartitionLog::open(dir, &path, LogOptions::default(), cx).unwrap();
    let epoch = log.last_epoch().unwrap_or(LeaderEpoch::ZERO);
    let batches = [10, 30].map(|base| {
        let mut builder = BatchBuilder::new(Compression::Lz4);
        builder.push(Timestamp::now(), None, Some(b"value"), &[]);
        builder.skip_offsets(1);
        builder.push(Timestamp::now(), None, Some(b"value"), &[]);
        builder.skip_offsets(3);
        builder.build().stamped(Offset::new(base), epoch)
    });
    let range = Offset::new(1)..Offset::new(50);
    log.append_range(range, &batches, Timestamp::now()).unwrap();
    log.close().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumers_read_over_gaps_to_the_end_of_the_log() {
    let root = tempfile::tempdir().unwrap();
    let plan = plan(1);
    let at = &plan[0].1;
    let running = start(&plan, root.path()).await;
    eventually("a topic", || create_of(at, 1, 1)).await;
    eventually("a record", || produce(at, 0, "value")).await;
    stop(running).await;
    append_with_gaps(&root.path().join("1"));
    let running = start(&plan, root.path()).await;

    let client = Client::new(vec![at.clone()], ClientOptions::default()).unwrap();
    let start = TopicPartitionOffset {
        topic: "t".to_owned(),
        partition: PartitionId::new(0),
        offset: Offset::ZERO,
    };
    let options = ConsumerOptions {
        max_wait: Duration::from_millis(50),
        ..ConsumerOptions::default()
    };
    let mut consumer = client.consumer(vec![start], options);
    let mut offsets = Vec::new();
    let mut read_to = async |end: u64| {
        loop {
            let polled = timeout(DEADLINE, consumer.poll()).await.unwrap();
            let read = polled.unwrap().unwrap();
            offsets.extend(read.records.iter().map(|record| record.offset.to_signed()));
            if read.next == Offset::new(end) {
                return offsets.clone();
            }
        }
    };
    assert_eq!(read_to(50).await, OFFSETS[..5]);
    // The client names the epoch of an offset without a record, so the log does not look truncated.
    let produced = eventually("a record", || produce(at, 0, "value")).await;
    assert_eq!(produced.base_offset, Some(50));
    assert_eq!(read_to(51).await, OFFSETS);

    for batches in [false, true] {
        let request = v1::ConsumeRequest {
            topic: "t".to_owned(),
            start: Some(v1::consume_request::Start::Position(
                v1::Position::Earliest.into(),
            )),
            until_end: true,
            batches,
            ..v1::ConsumeRequest::default()
        };
        let mut streams = ConsumerClient::connect(url(at)).await.unwrap();
        let mut stream = streams.consume(request).await.unwrap().into_inner();
        let (mut offsets, mut next) = (Vec::new(), 0);
        while let Some(response) = timeout(DEADLINE, stream.message()).await.unwrap().unwrap() {
            offsets.extend(response.records.iter().map(|record| record.offset));
            next = response.next_offset;
        }
        assert_eq!(next, 51);
        assert!(batches || offsets == OFFSETS, "{offsets:?}");
    }
    finish(running).await;
}
