//! The format of a frame, which is what the journal writes for one group of flushes (J2). Integers are big-endian.
//!
//! ```text
//! frame    secret (16) | number (8) | oldest needed frame (8) | size of the entries (4) | entries | CRC-32C (4) | zeros
//! append   0 (1) | size of the path (2) | path | position in the file (8) | size of the data (4) | data
//! release  1 (1) | size of the path (2) | path
//! ```

use bytes::{Buf, BufMut, Bytes};

use crate::journal::key::JournalKey;
use crate::partition::checkpoint::crc;

const HEADER_LEN: usize = 36;
const CRC_LEN: usize = 4;
const APPEND: u8 = 0;
const RELEASE: u8 = 1;

/// The start of a frame. Nothing in it can be trusted until [`decode_entries`] has accepted the frame.
#[derive(Debug, Clone, Copy)]
pub(super) struct FrameHeader {
    pub(super) number: u64,
    /// Replay needs this frame and all later ones.
    pub(super) oldest_needed: u64,
    /// The size of the frame without its padding.
    pub(super) size: u64,
}

impl FrameHeader {
    /// Returns `None` unless `block` starts with a header that has this key.
    pub(super) fn decode(block: &[u8], key: JournalKey) -> Option<Self> {
        let mut header = block.get(..HEADER_LEN)?;
        if header.get_u128() != key.secret {
            return None;
        }
        Some(Self {
            number: header.get_u64(),
            oldest_needed: header.get_u64(),
            size: u64::from(header.get_u32()) + (HEADER_LEN + CRC_LEN) as u64,
        })
    }
}

pub(super) enum FrameEntry<'a> {
    Append {
        path: &'a str,
        position: u64,
        data: &'a [u8],
    },
    /// All earlier entries for this path must be skipped (J5).
    Release { path: &'a str },
}

/// The entries of a frame without its padding, or `None` if the frame is torn or damaged.
pub(super) fn decode_entries(frame: &[u8]) -> Option<Vec<FrameEntry<'_>>> {
    let (content, checksum) = frame.split_last_chunk::<CRC_LEN>()?;
    if u32::from_be_bytes(*checksum) != crc(content) {
        return None;
    }

    let mut rest = content.get(HEADER_LEN..)?;
    let mut entries = Vec::new();
    while let Ok(kind) = rest.try_get_u8() {
        let path_len = usize::from(rest.try_get_u16().ok()?);
        let path = std::str::from_utf8(rest.split_off(..path_len)?).ok()?;
        entries.push(match kind {
            APPEND => {
                let position = rest.try_get_u64().ok()?;
                let data_len = rest.try_get_u32().ok()? as usize;
                let data = rest.split_off(..data_len)?;
                FrameEntry::Append {
                    path,
                    position,
                    data,
                }
            }
            RELEASE => FrameEntry::Release { path },
            _ => return None,
        });
    }
    Some(entries)
}

/// Collects the entries of a frame.
pub(super) struct FrameBuilder {
    bytes: Vec<u8>,
}

impl FrameBuilder {
    /// Reuses the allocation of `bytes`.
    pub(super) fn new(mut bytes: Vec<u8>) -> Self {
        bytes.clear();
        bytes.resize(HEADER_LEN, 0);
        Self { bytes }
    }

    pub(super) fn len(&self) -> usize {
        self.bytes.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.bytes.len() == HEADER_LEN
    }

    pub(super) fn add_append(&mut self, path: &str, position: u64, parts: &[Bytes]) {
        self.begin_entry(APPEND, path);
        self.bytes.put_u64(position);
        let data_len: usize = parts.iter().map(|part| part.len()).sum();
        self.bytes.put_u32(data_len as u32);
        for part in parts {
            self.bytes.put_slice(part);
        }
    }

    pub(super) fn add_release(&mut self, path: &str) {
        self.begin_entry(RELEASE, path);
    }

    fn begin_entry(&mut self, kind: u8, path: &str) {
        let path_len = u16::try_from(path.len()).expect("no file has such a long path");
        self.bytes.put_u8(kind);
        self.bytes.put_u16(path_len);
        self.bytes.put_slice(path.as_bytes());
    }

    /// The finished frame, padded to whole blocks.
    pub(super) fn finish(self, key: JournalKey, number: u64, oldest_needed: u64) -> Vec<u8> {
        let mut bytes = self.bytes;
        let entries_len = (bytes.len() - HEADER_LEN) as u32;
        let mut header = &mut bytes[..HEADER_LEN];
        header.put_u128(key.secret);
        header.put_u64(number);
        header.put_u64(oldest_needed);
        header.put_u32(entries_len);

        bytes.put_u32(crc(&bytes));
        bytes.resize(bytes.len().next_multiple_of(key.block_bytes as usize), 0);
        bytes
    }
}
