//! Topics that reject records without a registered schema (SR-18, I73).

use std::path::Path;

use cluster_tests::http::{HttpRequest, avro_record, with_schema_id};
use cluster_tests::store::to_map;
use cluster_tests::{Cluster, eventually};
use quorate_client::ProducerRecord;
use quorate_record::RecordHeader;
use quorate_types::{ErrorCode, PartitionId};

use crate::BINARY;

/// The Avro encoding of a record with the `int` 1.
const PAYLOAD: &[u8] = &[2];

/// Writes a record to a partition on each node. Returns the message with which all of them reject it, if they do.
async fn rejection(cluster: &Cluster, topic: &str, record: ProducerRecord<'_>) -> Option<String> {
    let mut messages = Vec::new();
    for partition in 0..3 {
        let record = ProducerRecord {
            partition: Some(PartitionId::new(partition)),
            ..record
        };
        let message = eventually("a final response", || async {
            match cluster.client.produce_record(topic, None, &record).await {
                Ok(_) => Ok(None),
                Err(error) if error.code() == Some(ErrorCode::InvalidRecord) => {
                    Ok(Some(error.to_string()))
                }
                Err(error) => Err(error),
            }
        });
        messages.push(message.await);
    }

    assert!(
        messages
            .iter()
            .all(|message| message.is_some() == messages[0].is_some()),
        "{messages:?}"
    );
    messages.remove(0)
}

fn value(bytes: &[u8]) -> ProducerRecord<'_> {
    ProducerRecord {
        value: Some(bytes),
        ..ProducerRecord::default()
    }
}

#[tokio::test]
async fn a_topic_accepts_only_records_with_its_schemas() {
    let cluster = Cluster::start(Path::new(BINARY)).await;
    let node = &cluster.processes.addresses()[0];
    let values = ("confluent.value.schema.validation", "true");
    for (topic, settings) in [
        ("ids", &[values][..]),
        ("keys", &[("confluent.key.schema.validation", "true")]),
        (
            "payloads",
            &[
                values,
                ("schema.validation.subject", "any"),
                ("schema.validation.payload", "true"),
            ],
        ),
    ] {
        cluster
            .client
            .create_topic(topic, 3, 3, to_map(settings))
            .await
            .unwrap();
        cluster.all_in_sync(topic).await;
    }
    let assert_rejected = async |topic, record, reason: &str| {
        let message = rejection(&cluster, topic, record).await.expect(reason);
        assert!(message.contains(reason), "{message}");
    };

    let schema = avro_record(r#"{"name":"total","type":"int"}"#);
    let version = HttpRequest::register("ids-value", &schema).send(node).await;
    let valid = with_schema_id(version.schema_id(), PAYLOAD);
    let truncated = with_schema_id(version.schema_id(), &[]);
    let other_id = HttpRequest::register("other", r#""int""#)
        .send(node)
        .await
        .schema_id();
    let foreign = with_schema_id(other_id, PAYLOAD);
    let unknown = with_schema_id(99, PAYLOAD);

    for (topic, record) in [
        ("ids", value(&valid)),
        ("ids", value(&truncated)),
        ("ids", ProducerRecord::default()),
        ("keys", value(b"text")),
        ("payloads", value(&valid)),
        ("payloads", value(&foreign)),
    ] {
        assert_eq!(rejection(&cluster, topic, record).await, None, "{topic}");
    }
    assert_rejected("ids", value(b"{\"total\":1}"), "names no schema").await;
    assert_rejected(
        "ids",
        value(&foreign),
        "not registered under subject ids-value",
    )
    .await;
    assert_rejected(
        "keys",
        ProducerRecord {
            key: Some(&valid),
            ..value(b"")
        },
        "subject keys-key",
    )
    .await;
    assert_rejected("payloads", value(&unknown), "names schema 99").await;
    assert_rejected("payloads", value(&truncated), "total").await;

    let guid: uuid::Uuid = version.registry_ok()["guid"]
        .as_str()
        .unwrap()
        .parse()
        .unwrap();
    let header = |bytes: &[u8]| {
        [RecordHeader {
            key: "__value_schema_id".to_owned(),
            value: Some(bytes.to_vec().into()),
        }]
    };
    let headers = header(&[&[1], &guid.as_bytes()[..]].concat());
    assert_eq!(
        rejection(
            &cluster,
            "ids",
            ProducerRecord {
                headers: &headers,
                ..value(PAYLOAD)
            }
        )
        .await,
        None
    );
    let headers = header(&[1; 17]);
    assert_rejected(
        "ids",
        ProducerRecord {
            headers: &headers,
            ..value(&valid)
        },
        "not registered",
    )
    .await;

    HttpRequest::new("DELETE", "/subjects/ids-value")
        .send(node)
        .await
        .registry_ok();
    assert_eq!(rejection(&cluster, "ids", value(&valid)).await, None);
    let problem = HttpRequest::write("ids", "", "text/plain", "text")
        .send(node)
        .await
        .problem(400);
    assert_eq!(problem["code"], "INVALID_RECORD");
}
