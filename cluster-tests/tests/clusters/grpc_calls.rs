//! Recorded gRPC calls. A node that neither leads the partition nor coordinates the group answers them byte for byte as
//! recorded, since it passes them on.
//!
//! After a change that clients are meant to see: `cargo test --test clusters -- --ignored record_the_calls`.
//! `BINARY_UNDER_TEST` names another binary, for instance that of the version before.

use std::collections::BTreeMap;
use std::path::Path;

use bytes::{Buf, BufMut};
use cluster_tests::hostile::batch;
use cluster_tests::{Cluster, MachineLock, binary_under_test};
use prost::Message;
use quorate_proto::v1;
use quorate_record::Compression;
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::transport::Endpoint;
use tonic::{Request, Status};
use tonic_types::StatusExt;

use crate::BINARY;
use crate::kafka_frames::{from_hex, replace};

const RECORDED: &str = include_str!("../../golden/grpc-calls.txt");
const TOPIC: &str = "recorded";
/// Stands for the topic's id in the recording.
const TOPIC_ID: [u8; 16] = [b't'; 16];

/// Messages as they are on the wire.
#[derive(Debug, Clone, Copy, Default)]
pub struct RawCodec;

impl Codec for RawCodec {
    type Encode = Vec<u8>;
    type Decode = Vec<u8>;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for RawCodec {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, message: Vec<u8>, to: &mut EncodeBuf<'_>) -> Result<(), Status> {
        to.put_slice(&message);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = Vec<u8>;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Vec<u8>>, Status> {
        Ok(Some(from.copy_to_bytes(from.remaining()).to_vec()))
    }
}

/// A method, and its encoded message.
type Call = (String, Vec<u8>);

fn call(method: &str, message: &impl Message) -> Call {
    (format!("/quorate.v1.{method}"), message.encode_to_vec())
}

/// Calls about the records of a partition.
fn calls_to_leader() -> Vec<Call> {
    use v1::list_offsets_request::{Earliest, Latest, MaxTimestamp, Position};
    use v1::produce_request::Payload;
    let topic_id = || Some(TOPIC_ID.to_vec().into());
    let produce = |payload| v1::ProduceRequest {
        topic: TOPIC.to_owned(),
        payload: Some(payload),
        ..v1::ProduceRequest::default()
    };
    let record = v1::Record {
        key: Some("key".into()),
        value: Some("value".into()),
        timestamp_ms: Some(1_000),
        headers: Vec::new(),
    };
    let records = vec![record; 3];
    let whole = batch(Compression::None, 2_000, &[b"one", b"two"]);
    let fetch = |offset| v1::FetchRequest {
        topic: TOPIC.to_owned(),
        topic_id: topic_id(),
        offset,
        ..v1::FetchRequest::default()
    };
    let find = |position| v1::ListOffsetsRequest {
        topic: TOPIC.to_owned(),
        position: Some(position),
        ..v1::ListOffsetsRequest::default()
    };
    let log = v1::DescribeLogRequest {
        topic: TOPIC.to_owned(),
        ..v1::DescribeLogRequest::default()
    };
    let delete_records = v1::DeleteRecordsRequest {
        topic: TOPIC.to_owned(),
        before: Some(1),
        ..v1::DeleteRecordsRequest::default()
    };
    let payloads = [
        Payload::Records(v1::RecordList { records }),
        Payload::Batch(whole.bytes().clone()),
        Payload::Batch("no batch".into()),
    ];
    let positions = [
        Position::Earliest(Earliest {}),
        Position::Latest(Latest {}),
        Position::MaxTimestamp(MaxTimestamp {}),
        Position::TimestampMs(1_500),
    ];
    let produces = payloads.map(|payload| call("Producer/Produce", &produce(payload)));
    let lookups = positions.map(|position| call("Consumer/ListOffsets", &find(position)));
    let others = [
        call("Consumer/Fetch", &fetch(0)),
        call("Consumer/Fetch", &fetch(99)),
        call("Cluster/DescribeLog", &log),
        call("Admin/DeleteRecords", &delete_records),
        call("Consumer/Fetch", &fetch(0)),
    ];
    produces.into_iter().chain(lookups).chain(others).collect()
}

/// Calls about a group, from its first commit to its end.
fn calls_to_coordinator() -> Vec<Call> {
    let offset = |partition| v1::OffsetToCommit {
        topic: TOPIC.to_owned(),
        partition,
        offset: Some(2),
        ..v1::OffsetToCommit::default()
    };
    let commit = v1::CommitOffsetsRequest {
        group: "group".to_owned(),
        offsets: vec![offset(0), offset(7)],
        ..v1::CommitOffsetsRequest::default()
    };
    let join = v1::HeartbeatRequest {
        group: "group".to_owned(),
        member_id: "member".to_owned(),
        profile: Some(v1::MemberProfile {
            topics: vec![TOPIC.to_owned()],
            ..v1::MemberProfile::default()
        }),
        ..v1::HeartbeatRequest::default()
    };
    let leave = v1::HeartbeatRequest {
        profile: None,
        leave: v1::Leave::Permanent.into(),
        ..join.clone()
    };
    let delete = v1::DeleteGroupRequest {
        group: "group".to_owned(),
    };
    vec![
        call("Groups/CommitOffsets", &commit),
        call("Groups/Heartbeat", &join),
        call("Groups/Delete", &delete),
        call("Groups/Heartbeat", &leave),
        call("Groups/Delete", &delete),
        call("Groups/Delete", &delete),
    ]
}

/// Makes each call at a node that has to pass it on. Returns the answers: messages, or the reasons of refusals.
async fn answers(binary: &Path, calls: &[Call]) -> Vec<String> {
    let cluster = Cluster::start(binary).await;
    let config = BTreeMap::from([("retention.ms".to_owned(), "-1".to_owned())]);
    let created = cluster.client.create_topic(TOPIC, 1, 1, config).await;
    let topic_id = created.unwrap().topic_id;
    let leader = cluster.leader(TOPIC, 0).await;
    let nodes = cluster.processes.node_ids().into_iter();
    let other = nodes.rev().find(|node| *node != leader).unwrap();
    let address = &cluster.processes.addresses()[other.get() as usize - 1];
    let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
    let channel = endpoint.connect().await.unwrap();
    let mut all = Vec::new();
    for (method, message) in calls {
        let mut client = Grpc::new(channel.clone());
        client.ready().await.unwrap();
        let request = Request::new(replace(message, &TOPIC_ID, &topic_id));
        let path = method.parse().unwrap();
        all.push(match client.unary(request, path, RawCodec).await {
            Ok(answer) => to_hex(&replace(answer.get_ref(), &topic_id, &TOPIC_ID)),
            Err(status) => {
                let details = status.get_error_details();
                let reason = details.error_info().map(|info| info.reason.clone());
                reason.unwrap_or_else(|| status.to_string().replace(' ', "_"))
            }
        });
    }
    all
}

fn to_hex(bytes: &[u8]) -> String {
    let digits = bytes.iter().map(|byte| format!("{byte:02x}"));
    format!("={}", digits.collect::<String>())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recorded_calls_get_the_same_answers_from_a_node_that_passes_them_on() {
    let lines = RECORDED
        .lines()
        .map(|line| line.split(' ').collect::<Vec<_>>());
    let recorded: Vec<_> = lines.collect();
    assert!(recorded.len() > 15, "{} were recorded", recorded.len());
    let calls: Vec<_> = recorded
        .iter()
        .map(|line| (line[0].to_owned(), from_hex(line[1])))
        .collect();
    let answers = answers(Path::new(BINARY), &calls).await;
    for (line, answer) in recorded.iter().zip(answers) {
        assert_eq!(answer, line[2], "{}", line[0]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "records the present answers"]
async fn record_the_calls() {
    let _machine = MachineLock::exclusive();
    let calls = [calls_to_leader(), calls_to_coordinator()].concat();
    let answers = answers(&binary_under_test(BINARY), &calls).await;
    let lines = calls
        .iter()
        .zip(answers)
        .map(|((method, message), answer)| {
            let request = to_hex(message).replace('=', "");
            format!("{method} {request} {answer}\n")
        });
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/golden/grpc-calls.txt");
    std::fs::write(path, lines.collect::<String>()).unwrap();
}
