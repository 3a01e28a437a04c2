//! Hashes that released data contains. Another result would make a node misread that data without any error. The expected
//! values were computed independently, with Python's `xxhash` and `hashlib`.

use quorate_metadata::{KeyHash, TopicFolder, shard_of};
use quorate_record::{InputRecord, RecordHeader, RequestKey};
use quorate_types::{
    ClusterId, Fingerprint, PartitionId, ProducerOwner, RaftIndex, SchemaReference, SchemaType,
    SchemaVersion, SubjectName, Timestamp, TopicName,
};

#[test]
fn the_keys_of_a_queue_keep_their_hashes() {
    let stored = serde_json::to_string(&KeyHash::of(b"alice")).unwrap();
    assert_eq!(stored, "5593767425381308080");
}

#[test]
fn groups_keep_their_shards() {
    let shards = ["billing", "mailers", "readers"].map(|group| shard_of(group).get());
    assert_eq!(shards, [34, 1, 52]);
}

#[test]
fn idempotent_requests_keep_their_batch_headers() {
    let record = InputRecord {
        key: Some("key".into()),
        value: None,
        headers: vec![RecordHeader {
            key: "h".to_owned(),
            value: Some("v".into()),
        }],
        timestamp: Some(Timestamp::from_millis(5)),
        partition: Some(PartitionId::new(2)),
    };

    let tag = RequestKey::new(ProducerOwner::NOBODY, "User:alice", "order-1017").tag(&[record]);

    assert_eq!(tag.id.get(), 1_177_567_301_631);
    assert_eq!(tag.epoch.get(), 29_926);
    assert_eq!(tag.base_sequence.get(), 1_844_449_421);
}

#[test]
fn schemas_keep_their_fingerprints() {
    let reference = SchemaReference {
        name: "Item".to_owned(),
        subject: SubjectName::new("items").unwrap(),
        version: SchemaVersion::MIN,
    };
    let references = [(&reference, Fingerprint([1; 32]))];

    let fingerprint = quorate_schema::fingerprint(SchemaType::Avro, b"content", &references);

    assert_eq!(
        fingerprint.0.map(|byte| format!("{byte:02x}")).concat(),
        "9c391d8a3c95670f8fdbb6899b03290e0268ca56c446728980491943da65422e"
    );
}

#[test]
fn topics_keep_their_folders_in_the_store() {
    let folder = TopicFolder {
        cluster_id: ClusterId::from_bytes([1; 16]),
        topic: TopicName::new("Orders").unwrap(),
        index: RaftIndex::new(7),
        is_owned: true,
    };
    assert_eq!(
        folder.path(),
        "01010101010101010101010101010101/Orders-a45aeaab47872f13.7"
    );
}
