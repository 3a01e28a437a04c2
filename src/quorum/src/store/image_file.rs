//! The file format that snapshots and backups share: a magic number, the length of the header, the header as JSON, the
//! length of the image, the encoded image, and the XXH3-64 of everything before it. Numbers are big-endian.

use std::io::{self, Write};

use serde::Serialize;
use serde::de::DeserializeOwned;
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use crate::codec;

pub(crate) fn write(
    out: &mut impl Write,
    magic: &[u8; 8],
    header: &impl Serialize,
    image: &[u8],
) -> io::Result<()> {
    let header = codec::to_json(header);
    let parts: [&[u8]; 5] = [
        magic,
        &(header.len() as u64).to_be_bytes(),
        &header,
        &(image.len() as u64).to_be_bytes(),
        image,
    ];

    let mut checksum = Xxh3::new();
    for part in parts {
        checksum.update(part);
        out.write_all(part)?;
    }
    out.write_all(&checksum.digest().to_be_bytes())
}

/// Verifies the checksum, and returns the header and the encoded image.
pub(crate) fn parse<'a, H: DeserializeOwned>(
    bytes: &'a [u8],
    magic: &[u8; 8],
) -> io::Result<(H, &'a [u8])> {
    let torn = || io::Error::new(io::ErrorKind::InvalidData, "it is damaged or incomplete");
    let (body, checksum) = bytes.split_last_chunk::<8>().ok_or_else(torn)?;
    if xxh3_64(body) != u64::from_be_bytes(*checksum) {
        return Err(torn());
    }

    let parts = body.strip_prefix(magic).ok_or_else(torn)?;
    let (header, after_header) = split_part(parts).ok_or_else(torn)?;
    let (image, rest) = split_part(after_header).ok_or_else(torn)?;
    if !rest.is_empty() {
        return Err(torn());
    }
    Ok((codec::from_json(header)?, image))
}

fn split_part(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_first_chunk::<8>()?;
    rest.split_at_checked(usize::try_from(u64::from_be_bytes(*length)).ok()?)
}
