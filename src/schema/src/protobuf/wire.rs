//! Splits encoded messages into fields, without knowing their schema.

use prost::encoding::{WireType, decode_key, decode_varint};

use crate::MAX_DEPTH;
use crate::error::DecodeError;

/// The value of one field as it is encoded.
#[derive(Clone, Copy)]
pub(super) enum Raw<'a> {
    Varint(u64),
    Fixed32(u32),
    Fixed64(u64),
    Bytes(&'a [u8]),
    /// The fields between the start and the end of a group.
    Group(&'a [u8]),
}

impl<'a> Raw<'a> {
    pub(super) fn wire_type(self) -> WireType {
        match self {
            Self::Varint(_) => WireType::Varint,
            Self::Fixed32(_) => WireType::ThirtyTwoBit,
            Self::Fixed64(_) => WireType::SixtyFourBit,
            Self::Bytes(_) => WireType::LengthDelimited,
            Self::Group(_) => WireType::StartGroup,
        }
    }

    pub(super) fn bits(self) -> u64 {
        match self {
            Self::Varint(bits) | Self::Fixed64(bits) => bits,
            Self::Fixed32(bits) => bits.into(),
            Self::Bytes(_) | Self::Group(_) => 0,
        }
    }

    pub(super) fn bytes(self) -> &'a [u8] {
        match self {
            Self::Bytes(bytes) | Self::Group(bytes) => bytes,
            Self::Varint(_) | Self::Fixed32(_) | Self::Fixed64(_) => &[],
        }
    }
}

/// Takes the number and the value of the next field of a message at level `depth`.
pub(super) fn take_field<'a>(
    bytes: &mut &'a [u8],
    depth: usize,
) -> Result<(u32, Raw<'a>), DecodeError> {
    let (number, wire_type) = decode_key(bytes).map_err(|_| malformed())?;
    let value = match wire_type {
        WireType::StartGroup => Raw::Group(take_group(bytes, number, depth)?),
        _ => take_value(bytes, wire_type)?,
    };
    Ok((number, value))
}

/// Takes a value that is not a group.
pub(super) fn take_value<'a>(
    bytes: &mut &'a [u8],
    wire_type: WireType,
) -> Result<Raw<'a>, DecodeError> {
    let value = match wire_type {
        WireType::Varint => decode_varint(bytes).ok().map(Raw::Varint),
        WireType::ThirtyTwoBit => take_array(bytes).map(u32::from_le_bytes).map(Raw::Fixed32),
        WireType::SixtyFourBit => take_array(bytes).map(u64::from_le_bytes).map(Raw::Fixed64),
        WireType::LengthDelimited => take_delimited(bytes).map(Raw::Bytes),
        WireType::StartGroup | WireType::EndGroup => None,
    };
    value.ok_or_else(malformed)
}

fn take_array<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    bytes.split_off(..N)?.try_into().ok()
}

fn take_delimited<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = usize::try_from(decode_varint(bytes).ok()?).ok()?;
    bytes.split_off(..length)
}

/// A group has no length, so a byte is read once for each group around it, which is at most `MAX_DEPTH` times.
fn take_group<'a>(
    bytes: &mut &'a [u8],
    number: u32,
    depth: usize,
) -> Result<&'a [u8], DecodeError> {
    if depth >= MAX_DEPTH {
        return Err(DecodeError::TooComplex);
    }

    let start = *bytes;
    loop {
        let length = start.len() - bytes.len();
        match decode_key(bytes).map_err(|_| malformed())? {
            (end, WireType::EndGroup) if end == number => return Ok(&start[..length]),
            (inner, WireType::StartGroup) => _ = take_group(bytes, inner, depth + 1)?,
            (_, wire_type) => _ = take_value(bytes, wire_type)?,
        }
    }
}

fn malformed() -> DecodeError {
    DecodeError::Mismatch("it is truncated or is not Protobuf".to_owned())
}
