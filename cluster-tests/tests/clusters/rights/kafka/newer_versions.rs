//! Converts between the newest versions of APIs that `kafka-protocol` has, and the ones after them.

use bytes::{Buf, Bytes};
use kafka_protocol::messages::ApiKey;
use prost::encoding::decode_varint;

/// Reads the length of a compact string or array, which is 0 for null.
fn length(bytes: &mut &[u8]) -> usize {
    (decode_varint(bytes).unwrap() as usize).saturating_sub(1)
}

fn skip_string(bytes: &mut &[u8]) {
    let length = length(bytes);
    bytes.advance(length);
}

/// Adds the fields of the newer version to the body of a request, with zeros as their values.
pub fn upgrade_request(key: i16, version: i16, body: &mut Vec<u8>) {
    if (key, version) == (ApiKey::WriteTxnMarkers as i16, 2) {
        // The transaction version comes before the tagged fields of the only marker and of the request.
        body.insert(body.len() - 2, 0);
    }

    // The bytes between the member ID and the new fields, and the size of those.
    let (before, added) = match (ApiKey::try_from(key).unwrap(), version) {
        (ApiKey::ShareFetch, 2) => (24, 2),
        (ApiKey::ShareAcknowledge, 2) => (4, 1),
        _ => return,
    };

    let mut rest = &body[..];
    skip_string(&mut rest);
    skip_string(&mut rest);
    let position = body.len() - rest.len() + before;
    body.splice(position..position, vec![0; added]);
}

/// Removes the fields of the newer version from the body of a response.
pub fn downgrade_response(key: i16, version: i16, body: Bytes) -> Bytes {
    let mut rest = &body[..];
    let mut added_fields = Vec::new();
    let mut remove = |rest: &mut &[u8], size: usize| {
        let position = body.len() - rest.len();
        added_fields.push(position..position + size);
        rest.advance(size);
    };

    match (ApiKey::try_from(key).unwrap(), version) {
        (ApiKey::ShareAcknowledge, 2) => {
            // The throttle time and the error come before the lock duration.
            rest.advance(6);
            skip_string(&mut rest);
            remove(&mut rest, 4);
        }
        (ApiKey::DescribeLogDirs, 5) => {
            rest.advance(6);
            if length(&mut rest) == 1 {
                // The flag for a cordoned directory comes before its tagged fields and those of the response.
                rest.advance(rest.len() - 3);
                remove(&mut rest, 1);
            }
        }
        (ApiKey::DescribeShareGroupOffsets, 1) => {
            rest.advance(4);
            assert_eq!(length(&mut rest), 1, "the response has one group");
            skip_string(&mut rest);
            for _topic in 0..length(&mut rest) {
                skip_string(&mut rest);
                rest.advance(16);
                for _partition in 0..length(&mut rest) {
                    // The index, the offset and the epoch come before the lag, and the error after it.
                    rest.advance(16);
                    remove(&mut rest, 8);
                    rest.advance(2);
                    skip_string(&mut rest);
                    assert_eq!(rest.get_u8(), 0, "a partition has no tagged fields");
                }
                assert_eq!(rest.get_u8(), 0, "a topic has no tagged fields");
            }
        }
        _ => {}
    }

    let mut older = body.to_vec();
    for range in added_fields.into_iter().rev() {
        older.drain(range);
    }
    older.into()
}
