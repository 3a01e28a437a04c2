//! Records that are deleted on request or by their age, or replaced by later ones with the same key, on three nodes.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_client::{Client, ClientOptions, ConsumerOptions, TopicPartitionOffset};
use quorate_proto::v1;
use quorate_proto::v1::list_offsets_request::{Earliest, Position};
use quorate_proto::v1::produce_request::Payload;
use quorate_proto::v1::producer_client::ProducerClient;
use quorate_types::{Endpoint, ErrorCode, Offset, PartitionId};
use tokio::time::timeout;
use tonic::Status;

use crate::tests::{DEADLINE, create_of, eventually, finish, plan, produce, start, url};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleted_and_expired_records_are_gone_on_every_node() {
    let root = tempfile::tempdir().unwrap();
    let plan = plan(3);
    let running = start(&plan, root.path()).await;
    eventually("a topic", || create_of(&plan[0].1, 1, 3)).await;
    for _ in 0..5 {
        eventually("a record", || produce(&plan[0].1, 0, "value")).await;
    }
    let partition = PartitionId::new(0);
    let client = |at| Client::new(vec![at], ClientOptions::default()).unwrap();
    let clients: Vec<_> = plan.iter().map(|(_, at, _)| client(at.clone())).collect();
    // Each node takes the request to the leader. The log start never falls.
    for (client, (before, left)) in clients.iter().zip([(1, 1), (3, 3), (2, 3)]) {
        let deleted = client.delete_records("t", partition, Some(Offset::new(before)));
        assert_eq!(deleted.await.unwrap(), left);
    }
    let deletion = clients[0].delete_records("t", partition, Some(Offset::new(99)));
    let refused = deletion.await.unwrap_err();
    assert_eq!(
        refused.code(),
        Some(ErrorCode::OffsetOutOfRange),
        "{refused}"
    );
    let earliest = || clients[1].list_offset("t", partition, Position::Earliest(Earliest {}));
    assert_eq!(earliest().await.unwrap(), Some(3));
    let config = [("retention.ms".to_owned(), "100".to_owned())];
    let alteration = clients[2].alter_topic("t", config.into(), Vec::new());
    let altered: v1::TopicDescription = alteration.await.unwrap();
    assert_eq!(altered.config["retention.ms"], "100");
    eventually("expired records are gone", async || {
        match earliest().await {
            Ok(Some(5)) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    finish(running).await;
}

/// Produces a record with a key, which has no value if it is to be deleted.
async fn put(at: &Endpoint, key: Option<&str>, value: Option<&str>) -> Result<(), Status> {
    let client = ProducerClient::connect(url(at)).await;
    let record = v1::Record {
        key: key.map(|text| text.to_owned().into()),
        value: value.map(|text| text.to_owned().into()),
        ..v1::Record::default()
    };
    let records = vec![record];
    let request = v1::ProduceRequest {
        topic: "table".to_owned(),
        partition: Some(0),
        payload: Some(Payload::Records(v1::RecordList { records })),
        ..v1::ProduceRequest::default()
    };
    client.unwrap().produce(request).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_compacted_topic_keeps_the_last_record_of_each_key() {
    let root = tempfile::tempdir().unwrap();
    let plan = plan(3);
    let running = start(&plan, root.path()).await;
    let at = &plan[0].1;
    let client = Client::new(vec![at.clone()], ClientOptions::default()).unwrap();
    let settings = [
        ("cleanup.policy", "compact"),
        ("segment.bytes", "2000"),
        ("min.cleanable.dirty.ratio", "0.1"),
        ("delete.retention.ms", "100"),
    ];
    let config = settings.map(|(key, value)| (key.to_owned(), value.to_owned()));
    eventually("a topic", async || {
        let created = client.create_topic("table", 1, 3, config.clone().into());
        created.await.map_err(|error| error.to_string())
    })
    .await;
    eventually("a record", async || {
        put(at, Some("gone"), Some("x"))
            .await
            .map_err(|status| status.to_string())
    })
    .await;
    put(at, Some("gone"), None).await.unwrap();
    for number in 0..100 {
        let (key, value) = (format!("key {}", number % 3), number.to_string());
        put(at, Some(&key), Some(&value)).await.unwrap();
    }
    let refused = put(at, None, Some("x")).await.unwrap_err();
    assert!(refused.message().contains("cleanup.policy"), "{refused}");
    let partition = PartitionId::new(0);
    let refused = client.delete_records("table", partition, None).await;
    assert_eq!(refused.unwrap_err().code(), Some(ErrorCode::InvalidRequest));
    let start = TopicPartitionOffset {
        topic: "table".to_owned(),
        partition,
        offset: Offset::ZERO,
    };
    eventually("old records are gone", async || {
        let mut consumer = client.consumer(vec![start.clone()], ConsumerOptions::default());
        let (mut records, mut next) = (Vec::new(), 0);
        while next < 102 {
            let read = timeout(DEADLINE, consumer.poll())
                .await
                .unwrap()
                .unwrap()
                .unwrap();
            next = read.next.get();
            records.extend(read.records);
        }
        let text = |bytes: &Option<Bytes>| {
            String::from_utf8_lossy(bytes.as_deref().unwrap_or(b"-")).into_owned()
        };
        let all: Vec<_> = records
            .iter()
            .map(|record| (text(&record.key), text(&record.value)))
            .collect();
        let table: BTreeMap<_, _> = all.iter().cloned().collect();
        let newest = [("key 0", "99"), ("key 1", "97"), ("key 2", "98")];
        let last = newest.map(|(key, value)| (key.to_owned(), value.to_owned()));
        if table == last.into() && all.len() < 60 {
            Ok(())
        } else {
            Err(format!("{all:?}"))
        }
    })
    .await;
    finish(running).await;
}
