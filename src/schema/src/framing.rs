//! The prefix with which a key or value names its schema (SR-16).

use quorate_types::{SchemaGuid, SchemaId, SchemaKey};

use crate::MAX_DEPTH;
use crate::error::DecodeError;

const ID_MAGIC: u8 = 0;
const GUID_MAGIC: u8 = 1;

/// A key or value that names a schema.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Framed<'a> {
    /// The schema that it names.
    pub key: SchemaKey,
    /// What follows the schema's name in a header, if that is where it was found.
    header_rest: Option<&'a [u8]>,
    payload: &'a [u8],
}

impl<'a> Framed<'a> {
    /// Finds the schema of a key or value. `header` is the value of the record's last header with the name
    /// [`RecordPart::schema_header`](quorate_types::RecordPart::schema_header), which takes precedence.
    #[inline]
    pub fn parse(bytes: &'a [u8], header: Option<&'a [u8]>) -> Option<Self> {
        let (key, rest) = split_key(header.unwrap_or(bytes))?;
        Some(Self {
            key,
            header_rest: header.map(|_| rest),
            payload: if header.is_some() { bytes } else { rest },
        })
    }

    /// The encoded data of Avro and JSON Schema.
    pub(crate) fn payload(&self) -> &'a [u8] {
        self.payload
    }

    /// The position of a Protobuf message in its file, with one index for each level of nesting, and the encoded message.
    pub(crate) fn message(&self) -> Result<(Vec<usize>, &'a [u8]), DecodeError> {
        let mut rest = self.header_rest.unwrap_or(self.payload);
        let indexes = take_indexes(&mut rest).ok_or_else(|| {
            DecodeError::Mismatch("it does not say which message of the schema it is".to_owned())
        })?;

        let payload = if self.header_rest.is_some() {
            self.payload
        } else {
            rest
        };
        Ok((indexes, payload))
    }
}

#[inline]
fn split_key(bytes: &[u8]) -> Option<(SchemaKey, &[u8])> {
    match bytes.split_first()? {
        (&ID_MAGIC, rest) => {
            let (id, rest) = rest.split_first_chunk()?;
            Some((SchemaKey::Id(SchemaId::new(u32::from_be_bytes(*id))?), rest))
        }
        (&GUID_MAGIC, rest) => {
            let (guid, rest) = rest.split_first_chunk()?;
            Some((SchemaKey::Guid(SchemaGuid::from_bytes(*guid)), rest))
        }
        _ => None,
    }
}

fn take_indexes(bytes: &mut &[u8]) -> Option<Vec<usize>> {
    let mut take_number = || {
        let zigzag = prost::encoding::decode_varint(bytes).ok()?;
        if zigzag % 2 == 1 {
            return None;
        }
        usize::try_from(zigzag / 2).ok()
    };

    match take_number()? {
        0 => Some(vec![0]),
        count @ ..=MAX_DEPTH => (0..count).map(|_| take_number()).collect(),
        _ => None,
    }
}

/// The prefix for a schema's ID.
pub(crate) fn id_prefix(id: SchemaId) -> Vec<u8> {
    [&[ID_MAGIC], &id.get().to_be_bytes()[..]].concat()
}

/// Appends the position of a Protobuf message.
pub(crate) fn write_indexes(indexes: &[usize], bytes: &mut Vec<u8>) {
    if indexes == [0] {
        bytes.push(0);
        return;
    }

    for number in [indexes.len()].iter().chain(indexes) {
        prost::encoding::encode_varint(*number as u64 * 2, bytes);
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail where it stands")]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_has_an_id_or_a_guid() {
        let framed = Framed::parse(b"\0\0\0\x01\x02abc", None).unwrap();
        assert_eq!(framed.key, SchemaKey::Id(SchemaId::new(258).unwrap()));
        assert_eq!(framed.payload(), b"abc");

        let framed = Framed::parse(&[1; 18], None).unwrap();
        assert_eq!(framed.key, SchemaKey::Guid(SchemaGuid::from_bytes([1; 16])));
        assert_eq!(framed.payload(), [1]);

        for bytes in [
            &b""[..],
            b"\0\0\0\x01",
            b"\0\0\0\0\0",
            b"\0\xff\0\0\0",
            b"{\"a\":1}",
        ] {
            assert_eq!(Framed::parse(bytes, None), None, "{bytes:?}");
        }
    }

    #[test]
    fn a_header_takes_precedence_and_has_the_position_of_the_message() {
        let header = [&[1; 17][..], &[4, 2, 6]].concat();
        let framed = Framed::parse(b"\0\0\0\0\x07", Some(&header)).unwrap();

        assert_eq!(framed.key, SchemaKey::Guid(SchemaGuid::from_bytes([1; 16])));
        assert_eq!(framed.message(), Ok((vec![1, 3], &b"\0\0\0\0\x07"[..])));
    }

    #[test]
    fn positions_survive_encoding() {
        for indexes in [vec![0], vec![1], vec![0, 0], vec![70, 2]] {
            let mut bytes = id_prefix(SchemaId::MIN);
            write_indexes(&indexes, &mut bytes);
            bytes.push(9);

            let framed = Framed::parse(&bytes, None).unwrap();
            assert_eq!(framed.message(), Ok((indexes, &[9][..])));
        }

        let negative = Framed::parse(b"\0\0\0\0\x01\x01", None).unwrap();
        assert!(negative.message().is_err());
    }
}
