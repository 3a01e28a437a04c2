//! Encodes and decodes envelopes, outcomes and images: a version byte, then JSON.
//!
//! Decoding fails on any field or command that this version does not know. If a node ignored it,
//! its image would differ from those of newer nodes.

pub(crate) mod base64_bytes;
pub(crate) mod code_by_name;
pub(crate) mod offset_metadata;
pub(crate) mod stored_image;
#[cfg(test)]
mod tests;

use quorate_types::{StoredFormat, UnsupportedFormat};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use xxhash_rust::xxh3::xxh3_64;

use crate::codec::stored_image::StoredImage;
use crate::command::{Envelope, Outcome};
use crate::features::added_names::{ADDED_NAMES, find_newer_name};
use crate::features::{MAX_LEVEL, MIN_LEVEL, UnknownLevel, check_level};
use crate::image::MetadataImage;

/// The version byte of envelopes, outcomes and claims. It is the same at all levels, because the rolling hash covers it (M8)
/// and a node stops at the entry that raises the level, before it reads any newer one.
pub(crate) const VERSION: u8 = 16;

/// The version byte of an image. Each level has its own, so that an earlier release calls a snapshot or a backup too new,
/// instead of failing at an unknown field.
const fn image_version(level: u32) -> u8 {
    VERSION + (level - MIN_LEVEL) as u8
}

const FORMAT: StoredFormat = StoredFormat {
    name: "metadata",
    oldest: VERSION as u32,
    newest: image_version(MAX_LEVEL) as u32,
};

/// An error while decoding an envelope or an outcome.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CodecError {
    /// The version byte is that of another build.
    #[error(transparent)]
    Format(#[from] UnsupportedFormat),
    /// The bytes are corrupt, or contain an unknown field or command.
    #[error("metadata entry is not readable: {0}")]
    Malformed(String),
}

/// An error while decoding an image.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ImageError {
    /// The checksum is wrong.
    #[error("metadata snapshot is incomplete or corrupt")]
    Checksum,
    /// The format is unknown or damaged.
    #[error(transparent)]
    Codec(#[from] CodecError),
    /// This binary does not support the image's feature level.
    #[error(transparent)]
    Level(#[from] UnknownLevel),
}

pub(crate) fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    let mut bytes = vec![VERSION];
    serde_json::to_writer(&mut bytes, value).expect("metadata types have string keys only");
    bytes
}

pub(crate) fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, CodecError> {
    let Some((version, body)) = bytes.split_first() else {
        return Err(CodecError::Malformed("it is empty".to_owned()));
    };
    FORMAT.check(u32::from(*version))?;
    serde_json::from_slice(body).map_err(|error| CodecError::Malformed(error.to_string()))
}

impl Envelope {
    /// Encodes the envelope for the metadata log.
    pub fn encode(&self) -> Vec<u8> {
        encode(self)
    }

    /// Decodes an entry of the metadata log.
    ///
    /// # Errors
    /// [`CodecError`]. The node must stop, because it cannot apply the entry.
    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        decode(bytes)
    }
}

impl Outcome {
    /// Encodes the outcome.
    pub fn encode(&self) -> Vec<u8> {
        encode(self)
    }

    /// Decodes an outcome.
    ///
    /// # Errors
    /// [`CodecError`] if the bytes are damaged or from a newer version.
    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        decode(bytes)
    }
}

/// The JSON that [`MetadataImage::encode`] writes.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Snapshot<'a> {
    checksum: u64,
    #[serde(borrow)]
    image: &'a RawValue,
}

impl MetadataImage {
    /// Encodes the whole image, with a checksum. Equal images encode to equal bytes.
    pub fn encode(&self) -> Vec<u8> {
        // The result can have hundreds of megabytes, and a buffer that grows holds them twice for a moment. The accounts
        // overestimate the largest parts, but capacity that is never written takes no memory.
        let capacity = self.group_accounts.bytes.total()
            + self.topic_accounts.bytes.total()
            + self.schemas.used_bytes();
        let mut bytes = Vec::with_capacity(capacity as usize);
        let stored = self.to_stored();
        let level = self.feature_level();
        debug_assert_eq!(
            find_newer_name(&stored, level, ADDED_NAMES),
            None,
            "an image has only the names of its level"
        );
        serde_json::to_writer(&mut bytes, &stored).expect("metadata types have string keys only");
        drop(stored);

        let head = format!(r#"{{"checksum":{},"image":"#, xxh3_64(&bytes));
        let version = image_version(level.min(MAX_LEVEL));
        bytes.splice(..0, [&[version], head.as_bytes()].concat());
        bytes.push(b'}');
        bytes
    }

    /// Decodes an image.
    ///
    /// # Errors
    /// [`ImageError`] if the bytes are damaged, or from a version or feature level that this binary
    /// does not support.
    pub fn decode(bytes: &[u8]) -> Result<Self, ImageError> {
        let snapshot: Snapshot<'_> = decode(bytes)?;
        if xxh3_64(snapshot.image.get().as_bytes()) != snapshot.checksum {
            return Err(ImageError::Checksum);
        }

        let stored: StoredImage = serde_json::from_str(snapshot.image.get())
            .map_err(|error| CodecError::Malformed(error.to_string()))?;
        let image = Self::from_stored(stored);
        check_level(image.feature_level())?;
        Ok(image)
    }
}
