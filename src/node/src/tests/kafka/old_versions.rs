//! Versions of requests that Apache Kafka 4 has removed and old clients still send, written byte by byte.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::tests::kafka::{KafkaClient, start_kafka};
use crate::tests::{DEADLINE, stop};

/// The API keys and versions that this file tries.
pub(crate) const OLD_VERSIONS: [(i16, i16); 14] = [
    (0, 0),
    (0, 1),
    (0, 2),
    (1, 0),
    (1, 1),
    (1, 2),
    (1, 3),
    (2, 0),
    (8, 0),
    (8, 1),
    (9, 0),
    (19, 0),
    (19, 1),
    (20, 0),
];

/// Sends a request and returns the body of its response.
async fn call(stream: &mut TcpStream, (key, version): (i16, i16), body: &[u8]) -> Bytes {
    assert!(OLD_VERSIONS.contains(&(key, version)));
    let mut request = BytesMut::new();
    request.put_i32(i32::try_from(body.len()).unwrap() + 10);
    request.put_i16(key);
    request.put_i16(version);
    request.put_i32(7);
    request.put_i16(-1);
    request.put_slice(body);
    stream.write_all(&request).await.unwrap();
    let receive = async {
        let size = stream.read_i32().await.unwrap();
        let mut response = vec![0; usize::try_from(size).unwrap()];
        stream.read_exact(&mut response).await.unwrap();
        Bytes::from(response)
    };
    let mut response = timeout(DEADLINE, receive).await.unwrap();
    assert_eq!(response.get_i32(), 7, "API {key} version {version}");
    response
}

fn text(body: &mut BytesMut, text: &str) {
    body.put_i16(i16::try_from(text.len()).unwrap());
    body.put_slice(text.as_bytes());
}

/// One topic `t` with partition 0, after `head`.
fn partition(head: &[u8]) -> BytesMut {
    let mut body = BytesMut::from(head);
    body.put_i32(1);
    text(&mut body, "t");
    body.put_i32(1);
    body.put_i32(0);
    body
}

/// What follows the same in a response.
fn of_partition(response: &mut Bytes) {
    response.advance(4 + 3 + 4 + 4);
}

/// A message with the value `v`, in this format.
fn message(offset: i64, format: u8) -> Vec<u8> {
    let mut body = vec![format, 0];
    if format == 1 {
        body.put_i64(5);
    }
    body.put_i32(-1);
    body.put_i32(1);
    body.put_u8(b'v');
    let crc = crc_fast::checksum(crc_fast::CrcAlgorithm::Crc32IsoHdlc, &body) as u32;
    let mut message = Vec::new();
    message.put_i64(offset);
    message.put_i32(i32::try_from(body.len()).unwrap() + 4);
    message.put_u32(crc);
    message.extend(body);
    message
}

/// Fetches as little as possible in message format 1. Returns the offset of the first message, if there is one.
pub(crate) async fn first_message(
    stream: &mut TcpStream,
    offset: i64,
    wait_ms: i32,
) -> Option<i64> {
    let mut head = vec![0xff; 4];
    head.put_i32(wait_ms);
    head.put_i32(1);
    let mut body = partition(&head);
    body.put_i64(offset);
    body.put_i32(1);

    let mut fetched = call(stream, (1, 2), &body).await;
    let _throttle_time = fetched.get_i32();
    of_partition(&mut fetched);
    assert_eq!(fetched.get_i16(), 0);
    let _high_watermark = fetched.get_i64();
    (fetched.get_i32() > 0).then(|| fetched.get_i64())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_clients_write_and_read_their_message_formats() {
    let root = tempfile::tempdir().unwrap();
    let (running, at, _) = start_kafka(root.path()).await;
    let mut stream = KafkaClient::connect(&at).await.stream;
    for version in 0..=2 {
        let set = message(0, u8::from(version == 2));
        let mut body = partition(&[0xff, 0xff, 0, 0, 0x27, 0x10]);
        body.put_i32(i32::try_from(set.len()).unwrap());
        body.put_slice(&set);
        let mut produced = call(&mut stream, (0, version), &body).await;
        of_partition(&mut produced);
        assert_eq!(
            (produced.get_i16(), produced.get_i64()),
            (0, version.into())
        );
        let rest = [0, 4, 12][usize::try_from(version).unwrap()];
        assert_eq!(produced.len(), rest);
    }
    for version in 0..=3 {
        // Any replica, 100 ms, one byte.
        let mut head = vec![0xff; 4];
        head.extend([0, 0, 0, 100, 0, 0, 0, 1]);
        if version == 3 {
            head.extend([0, 1, 0, 0]);
        }
        let mut body = partition(&head);
        body.put_i64(2);
        body.put_i32(1 << 20);
        let mut fetched = call(&mut stream, (1, version), &body).await;
        if version >= 1 {
            assert_eq!(fetched.get_i32(), 0, "no throttling");
        }
        of_partition(&mut fetched);
        assert_eq!((fetched.get_i16(), fetched.get_i64()), (0, 3));
        let set = message(2, u8::from(version >= 2));
        assert_eq!(fetched.get_i32(), i32::try_from(set.len()).unwrap());
        assert_eq!(fetched[..], set, "version {version}");
    }
    let mut body = partition(&[0xff; 4]);
    body.put_i64(-1);
    body.put_i32(1);
    let mut answer = call(&mut stream, (2, 0), &body).await;
    of_partition(&mut answer);
    let listed = (answer.get_i16(), answer.get_i32(), answer.get_i64());
    assert_eq!(listed, (0, 1, 3));
    stop(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_clients_commit_offsets_and_change_topics() {
    let root = tempfile::tempdir().unwrap();
    let (running, at, _) = start_kafka(root.path()).await;
    let mut stream = KafkaClient::connect(&at).await.stream;
    for version in 0..=1 {
        let mut head = BytesMut::new();
        text(&mut head, "g");
        if version == 1 {
            head.put_i32(-1);
            text(&mut head, "");
        }
        let mut body = partition(&head);
        body.put_i64(5 + i64::from(version));
        if version == 1 {
            body.put_i64(-1);
        }
        text(&mut body, "note");
        let mut committed = call(&mut stream, (8, version), &body).await;
        of_partition(&mut committed);
        assert_eq!((committed.get_i16(), committed.len()), (0, 0));
    }
    let fetched = call(&mut stream, (9, 0), &partition(&[0, 1, b'g'])).await;
    let mut expected = partition(&[]);
    expected.put_i64(6);
    text(&mut expected, "note");
    expected.put_i16(0);
    assert_eq!(fetched, expected);
    for version in 0..=1 {
        let mut body = BytesMut::new();
        body.put_i32(1);
        text(&mut body, "new");
        body.put_i32(1);
        body.put_i16(1);
        body.put_i32(0);
        body.put_i32(0);
        body.put_i32(10_000);
        if version == 1 {
            body.put_u8(0);
        }
        let created = call(&mut stream, (19, version), &body).await;
        let nothing = if version == 1 { &[0xff, 0xff][..] } else { &[] };
        let expected = [&[0, 0, 0, 1, 0, 3, b'n', b'e', b'w', 0, 0][..], nothing].concat();
        assert_eq!(created[..], expected);
        let mut body = BytesMut::new();
        body.put_i32(1);
        text(&mut body, "new");
        body.put_i32(10_000);
        let deleted = call(&mut stream, (20, 0), &body).await;
        assert_eq!(deleted[..], [0, 0, 0, 1, 0, 3, b'n', b'e', b'w', 0, 0]);
    }
    stop(running).await;
}
