//! Fuzz target for the responses that a link receives from its source.

#[allow(dead_code, reason = "the target needs a part")]
#[path = "../../../src/kafka/src/link/responses.rs"]
mod decoders;

use bytes::{BufMut, Bytes};
use quorate_link::{SourcePartition, SourceResult};
use quorate_types::{LeaderEpoch, Offset, PartitionId, TopicId, TopicName};

use super::reader::{Decoded, Encoding, Reader};

const TOPIC_ID: [u8; 16] = [9; 16];

/// The first byte selects the request and the encoding. The rest is a response from after its throttle time.
///
/// # Panics
/// If a result is missing, or if the text of an error is not safe to print.
pub fn responses(bytes: &[u8]) {
    let _malformed = decode(bytes);
}

fn decode(bytes: &[u8]) -> Decoded<()> {
    let Some((&first, rest)) = bytes.split_first() else {
        return Ok(());
    };
    let frame = Bytes::copy_from_slice(rest);
    let is_flexible = first & 1 != 0;
    let encoding = [Encoding::Classic, Encoding::Flexible][usize::from(is_flexible)];
    let version = |classic, flexible| if is_flexible { flexible } else { classic };

    let partitions = [0, 1].map(|index| SourcePartition {
        topic: TopicName::new("t").expect("a valid name"),
        topic_id: Some(TopicId::from_bytes(TOPIC_ID)),
        partition: PartitionId::new(index),
        leader_epoch: None,
    });
    let positions = partitions
        .clone()
        .map(|partition| (partition, Offset::ZERO));
    let epochs = partitions
        .clone()
        .map(|partition| (partition, LeaderEpoch::ZERO));

    let reader = &mut Reader::for_response(&frame, encoding);
    match first / 2 % 14 {
        0 => {
            let metadata = check(decoders::metadata(reader, version(8, 10))?);
            for topic in metadata.unwrap_or_default().topics.into_values() {
                assert!(check(topic).is_none_or(|topic| !topic.partitions.is_empty()));
            }
        }
        1 => {
            if let Some(results) = check(decoders::fetch(
                reader,
                version(11, 13),
                &frame,
                &positions,
            )?) {
                check_two(results);
            }
        }
        2 => check_two(decoders::list_offsets(reader, &partitions)?),
        3 => check_two(decoders::end_of_epochs(reader, &epochs)?),
        4 => check_two(decoders::describe_configs(
            reader,
            &["t", "u"],
            decoders::Selection::BrokerOverrides,
        )?),
        5 => drop(check(decoders::list_groups(reader, version(2, 5))?)),
        6 => drop(check(decoders::offset_fetch(reader)?)),
        7 => drop(check(decoders::share_group_offsets(reader)?)),
        8 => {
            for acl in check(decoders::describe_acls(reader)?).unwrap_or_default() {
                match acl {
                    Ok(acl) => assert_eq!(acl.check(), Ok(())),
                    Err(rejected) => check_text(&(rejected.acl + &rejected.reason)),
                }
            }
        }
        9 => drop(check(decoders::describe_users(reader)?)),
        10 => drop(decoders::describe_log_dirs(reader)?),
        11 => drop(check(decoders::api_versions(reader)?)),
        12 => drop(check(decoders::sasl_handshake(reader)?)),
        _ => drop(check(decoders::sasl_authenticate(reader)?)),
    }
    Ok(())
}

fn check_text(text: &str) {
    assert!(
        text.chars().count() < 1_000 && !text.contains(char::is_control),
        "{text:?}"
    );
}

fn check<T>(result: SourceResult<T>) -> Option<T> {
    result.inspect_err(|error| check_text(&error.message)).ok()
}

fn check_two<T>(results: Vec<SourceResult<T>>) {
    assert_eq!(results.len(), 2);
    results.into_iter().for_each(|result| drop(check(result)));
}

/// A field of a sample.
#[derive(Clone, Copy)]
enum Field {
    I8(i8),
    I16(i16),
    I32(i32),
    I64(i64),
    Text(&'static str),
    Data(&'static [u8]),
    /// The length of an array.
    Count(u8),
    /// The topic, by its ID in the flexible encoding and otherwise by its name.
    Topic,
    /// The topic's ID, which only the flexible encoding has.
    Id,
    /// The end of a structure.
    End,
}

fn encode(selector: u8, fields: &[Field]) -> Vec<u8> {
    let is_flexible = selector & 1 != 0;
    let mut out = vec![selector];
    let length = |out: &mut Vec<u8>, length: usize, width| {
        if is_flexible {
            out.put_u8(length as u8 + 1);
        } else {
            out.put_uint(length as u64, width);
        }
    };

    for field in fields {
        match *field {
            Field::I8(number) => out.put_i8(number),
            Field::I16(number) => out.put_i16(number),
            Field::I32(number) => out.put_i32(number),
            Field::I64(number) => out.put_i64(number),
            Field::Text(text) => {
                length(&mut out, text.len(), 2);
                out.put_slice(text.as_bytes());
            }
            Field::Data(data) => {
                length(&mut out, data.len(), 4);
                out.put_slice(data);
            }
            Field::Count(count) => length(&mut out, count.into(), 4),
            Field::Topic | Field::Id if is_flexible => out.put_slice(&TOPIC_ID),
            Field::Topic => out.put_slice(b"\0\x01t"),
            Field::End if is_flexible => out.put_u8(0),
            Field::Id | Field::End => {}
        }
    }
    out
}

/// A valid response to each request, in both encodings.
#[rustfmt::skip]
pub(super) fn samples() -> Vec<Vec<u8>> {
    use Field::{Count, Data, End, I8, I16, I32, I64, Id, Text, Topic};

    let one = Count(1);
    let ok = I16(0);
    let responses: [&[Field]; 14] = [
        &[one, I32(1), Text("host"), I32(9092), Text("rack"), End, Text("cluster"), I32(1), one, ok, Text("t"), Id, I8(0),
          one, ok, I32(0), I32(1), I32(7), one, I32(1), one, I32(1), Count(0), End, I32(0), End],
        &[ok, I32(0), one, Topic, one, I32(0), ok, I64(9), I64(8), I64(2), one, I64(5), I64(3), End, I32(-1), Data(b"batch"), End, End],
        &[one, Text("t"), one, I32(0), ok, I64(-1), I64(42), I32(7), End, End],
        &[one, Text("t"), one, ok, I32(0), I32(7), I64(42), End, End],
        &[one, ok, Text(""), I8(2), Text("t"), one, Text("key"), Text("1"), I8(0), I8(1), I8(0), one, Text("key"), Text("2"), I8(5), End, End, End],
        &[ok, one, Text("group"), Text("share"), Text("Empty"), Text("Share"), End],
        &[one, Text("t"), one, I32(0), I64(42), I32(7), Text("note"), ok, End, End, ok],
        &[one, Text("group"), one, Text("t"), I64(9), I64(9), one, I32(0), I64(42), I32(7), ok, Text(""), End, End, ok, Text(""), End],
        &[ok, Text(""), one, I8(2), Text("t"), I8(3), one, Text("User:CN=eve"), Text("10.0.0.0/8"), I8(3), I8(2), End, End],
        &[ok, Text(""), one, Text("alice"), ok, Text(""), one, I8(1), I32(4096), End, End],
        &[one, ok, Text("/data"), one, Text("t"), one, I32(0), I64(1000), I64(0), I8(0), End, End, End],
        &[ok, one, I16(1), I16(4), I16(17), End],
        &[I16(33), one, Text("PLAIN")],
        &[I16(58), Text("wrong password"), Data(b"v=AAAA"), I64(1000)],
    ];

    let samples: Vec<_> = (0..28).map(|selector| encode(selector, responses[usize::from(selector / 2)])).collect();
    for sample in &samples {
        assert_eq!(decode(sample), Ok(()), "sample {}", sample[0]);
    }
    samples
}
