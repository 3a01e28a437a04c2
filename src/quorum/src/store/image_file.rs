//! The file format that snapshots and backups share: a magic number, a version byte, the length of the header, the header
//! as JSON, the length of the image, the encoded image, and the XXH3-64 of everything before it. Numbers are big-endian.
//!
//! Every version ends with that checksum, so that damage is not mistaken for another version.

use std::io::{self, Write};

use quorate_types::{StoredFormat, UnsupportedFormat};
use serde::Serialize;
use serde::de::DeserializeOwned;
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

const VERSION: u8 = 1;
const FORMAT: StoredFormat = StoredFormat {
    name: "metadata file",
    oldest: 1,
    newest: VERSION as u32,
};

/// Why a snapshot or a backup cannot be parsed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ImageFileError {
    #[error("it is damaged or incomplete")]
    Damaged,
    #[error(transparent)]
    Format(#[from] UnsupportedFormat),
    #[error(transparent)]
    Header(#[from] serde_json::Error),
}

pub(crate) fn write(
    out: &mut impl Write,
    magic: &[u8],
    header: &impl Serialize,
    image: &[u8],
) -> io::Result<()> {
    let header = serde_json::to_vec(header)?;
    let parts: [&[u8]; 6] = [
        magic,
        &[VERSION],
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
    magic: &[u8],
) -> Result<(H, &'a [u8]), ImageFileError> {
    use ImageFileError::Damaged;

    let (body, checksum) = bytes.split_last_chunk::<8>().ok_or(Damaged)?;
    if xxh3_64(body) != u64::from_be_bytes(*checksum) {
        return Err(Damaged);
    }
    let Some([version, parts @ ..]) = body.strip_prefix(magic) else {
        return Err(Damaged);
    };
    FORMAT.check(u32::from(*version))?;

    let (header, after_header) = split_part(parts).ok_or(Damaged)?;
    let (image, rest) = split_part(after_header).ok_or(Damaged)?;
    if !rest.is_empty() {
        return Err(Damaged);
    }
    Ok((serde_json::from_slice(header)?, image))
}

fn split_part(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_first_chunk::<8>()?;
    rest.split_at_checked(usize::try_from(u64::from_be_bytes(*length)).ok()?)
}
