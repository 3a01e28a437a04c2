//! Finds data that sled silently ignores. When sled opens a file, it ends its log at the first message with a bad
//! checksum and zeroes the rest. It cannot distinguish a torn write at the end from corruption in the middle, so this
//! module searches the original file for intact messages after that point.
//!
//! It reads the file format of sled 0.34. A segment has a header of 20 bytes, then messages with a
//! CRC-32 each. A message's log sequence number (LSN) is its segment's number times the segment's
//! size, plus its position in the segment.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

pub(crate) const SEGMENT: usize = 2 << 20;
/// The file with sled's settings.
pub(crate) const CONF: &str = "conf";
const SEGMENT_HEADER: usize = 20;
const MAX_MESSAGE_HEADER: usize = 32;
/// Message kinds. A `CAP` message pads the rest of a segment.
const CAP: u8 = 2;
const BATCH_MANIFEST: u8 = 3;
const MAX_MESSAGE_KIND: u8 = 12;
/// The file name prefix of a page table.
const SNAPSHOT: &str = "snap.";
/// The file name suffix of a page table that is still being written.
const UNFINISHED: &str = ".generating";
/// If `conf` has at most this many bytes, sled treats it as missing and writes it again.
const MAX_EMPTY_CONF: usize = 8;

/// Data after the end of sled's log.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Tail {
    /// Where sled's log ends, in bytes from the start of the file.
    pub(crate) position: u64,
    pub(crate) kind: TailKind,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum TailKind {
    /// An intact message follows at this position, and sled drops it.
    Dropped(u64),
    /// Some messages of the last batch are missing.
    UnfinishedBatch,
    /// The last message is incomplete.
    Unfinished,
}

struct Message {
    kind: u8,
    segment: u64,
    size: usize,
    intact: bool,
}

/// Decodes sled's variable-length integer. Values up to 240 take one byte; otherwise the first byte encodes the
/// length.
fn read_number(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let (first, following) = bytes.split_first()?;
    match *first {
        0..=240 => Some((u64::from(*first), following)),
        241..=248 => {
            let (next, rest) = following.split_first()?;
            let high = 256 * (u64::from(*first) - 241);
            Some((240 + high + u64::from(*next), rest))
        }
        249 => {
            let (next, rest) = following.split_first_chunk::<2>()?;
            Some((2288 + 256 * u64::from(next[0]) + u64::from(next[1]), rest))
        }
        tag => {
            let (next, rest) = following.split_at_checked(usize::from(tag) - 247)?;
            let value = next
                .iter()
                .rev()
                .fold(0_u64, |sum, byte| sum << 8 | u64::from(*byte));
            Some((value, rest))
        }
    }
}

fn crc32(parts: [&[u8]; 2]) -> u32 {
    let mut digest = crc_fast::Digest::new(crc_fast::CrcAlgorithm::Crc32IsoHdlc);
    for part in parts {
        digest.update(part);
    }
    digest.finalize() as u32
}

/// Reads the message at the start of `bytes`. Returns `None` if they do not start with a plausible header.
fn read_message(bytes: &[u8]) -> Option<Message> {
    let header = &bytes[..bytes.len().min(MAX_MESSAGE_HEADER)];
    let (stored_crc, after_checksum) = header.split_first_chunk::<4>()?;
    let (&kind, after_kind) = after_checksum.split_first()?;
    if kind == 0 || kind > MAX_MESSAGE_KIND {
        return None;
    }

    let (length, after_length) = read_number(after_kind)?;
    let (segment, after_segment) = read_number(after_length)?;
    let (_page, rest) = read_number(after_segment)?;
    let body_start = header.len() - rest.len();
    let size = body_start.checked_add(usize::try_from(length).ok()?)?;
    if size > SEGMENT {
        return None;
    }

    let intact = bytes.get(body_start..size).is_some_and(|body| {
        let computed_crc = crc32([body, &bytes[4..body_start]]) ^ u32::MAX;
        computed_crc == u32::from_le_bytes(*stored_crc)
    });
    Some(Message {
        kind,
        segment,
        size,
        intact,
    })
}

/// The LSN of a segment, or `None` if its header is damaged.
pub(super) fn header_lsn(segment: &[u8]) -> Option<u64> {
    let header = segment.get(..SEGMENT_HEADER)?;
    let stored_crc = u32::from_le_bytes(header[..4].try_into().ok()?) ^ u32::MAX;
    let lsn = i64::from_le_bytes(header[4..12].try_into().ok()?) ^ i64::MAX;
    (stored_crc == crc32([&header[4..], &[]]))
        .then(|| u64::try_from(lsn).ok())
        .flatten()
}

/// Whether a file is a page table that was still being written when the process exited.
pub(crate) fn is_unfinished(name: &str) -> bool {
    name.starts_with(SNAPSHOT) && name.ends_with(UNFINISHED)
}

/// Verifies the checksum of one of sled's small files: its settings (`conf`) or a page table (`snap.*`). Returns a
/// description of the damage. Returns `None` if the file is intact, is of another kind, or would be treated as
/// missing by sled.
pub(crate) fn small_file_damage(name: &str, file: &[u8]) -> Option<String> {
    let trailer_bytes = match name {
        // A power failure soon after the first start may leave this file empty. sled recreates it, and nothing is
        // lost.
        CONF if file.len() <= MAX_EMPTY_CONF => return None,
        CONF => 4,
        _ if is_unfinished(name) => return None,
        _ if name.starts_with(SNAPSHOT) => 12,
        _ => return None,
    };

    let (Some(body), Some(checksum)) = (
        file.len()
            .checked_sub(trailer_bytes)
            .map(|end| &file[..end]),
        file.last_chunk::<4>(),
    ) else {
        return Some(format!("cut off after {} bytes", file.len()));
    };
    let stored_crc = u32::from_le_bytes(*checksum);
    let computed_crc = crc32([body, &[]]);
    (stored_crc != computed_crc)
        .then(|| format!("CRC-32 is {computed_crc:08x} instead of {stored_crc:08x}"))
}

/// The LSN at which sled ended its log when it opened the directory `recovered`. Whenever recovery reads past the
/// last page table, sled writes a new one with that LSN in its name.
fn sled_end(recovered: &Path) -> io::Result<u64> {
    let mut end = 0;
    for entry in std::fs::read_dir(recovered)? {
        let name = entry?.file_name();
        let suffix = name.to_str().and_then(|text| text.strip_prefix(SNAPSHOT));
        if let Some(lsn) = suffix.and_then(|digits| u64::from_str_radix(digits, 16).ok()) {
            end = end.max(lsn);
        }
    }
    Ok(end)
}

/// Finds the data in the file `original` that sled ignored when it opened a copy of it in the
/// directory `recovered`. Only one segment (2 MiB) is in memory at a time.
pub(crate) fn find_ignored_tail(original: &Path, recovered: &Path) -> io::Result<Option<Tail>> {
    let end = sled_end(recovered)?;
    let file = File::open(original)?;
    let length = file.metadata()?.len();
    let segment_size = SEGMENT as u64;

    let mut tail_at_log_end = None;
    let mut search_from = end;
    let mut dropped_position: Option<u64> = None;
    let mut buffer = vec![0; SEGMENT];

    for base in (0..length).step_by(SEGMENT) {
        let segment_bytes = segment_size.min(length - base) as usize;
        let segment = &mut buffer[..segment_bytes];
        file.read_exact_at(segment, base)?;
        let segment = &*segment;

        let lsn = header_lsn(segment);
        if lsn.is_some_and(|start| start.saturating_add(segment_size) <= end) {
            continue;
        }
        let is_segment_with_end = lsn == Some(end / segment_size * segment_size);
        if is_segment_with_end {
            tail_at_log_end = tail_at_end(segment, base, end);
            // Intact messages within an incomplete batch are normal after a crash. Only intact messages after that batch
            // indicate damage.
            if let Some(last) = batch_end(segment, end) {
                search_from = last.saturating_add(1);
            }
        }
        if dropped_position.is_none() {
            dropped_position = first_intact_message(segment, base, search_from);
        }
    }

    Ok(match dropped_position {
        Some(position) => Some(Tail {
            position: tail_at_log_end.map_or(position, |tail| tail.position),
            kind: TailKind::Dropped(position),
        }),
        None => tail_at_log_end,
    })
}

/// Classifies the data after the end of sled's log, in the segment that contains that end.
fn tail_at_end(segment: &[u8], base: u64, end: u64) -> Option<Tail> {
    let offset = (end % SEGMENT as u64) as usize;
    let rest = segment.get(offset.max(SEGMENT_HEADER)..)?;
    let position = base + offset.max(SEGMENT_HEADER) as u64;
    let number = end / SEGMENT as u64;

    let message = read_message(rest).filter(|message| message.segment == number);
    let kind = match message {
        Some(message) if message.kind == CAP && message.intact => return None,
        Some(message) if message.kind == BATCH_MANIFEST && message.intact => {
            TailKind::UnfinishedBatch
        }
        Some(_) => TailKind::Unfinished,
        // Stray bytes indicate a torn write only if the segment was never reused. Otherwise they may be old messages.
        None if base == number * SEGMENT as u64 => {
            let first = rest.iter().position(|byte| *byte != 0)?;
            return Some(Tail {
                position: position + first as u64,
                kind: TailKind::Unfinished,
            });
        }
        None => return None,
    };
    Some(Tail { position, kind })
}

/// If a batch starts where sled's log ends, returns the LSN of its last message.
fn batch_end(segment: &[u8], end: u64) -> Option<u64> {
    let rest = segment.get((end % SEGMENT as u64) as usize..)?;
    let manifest =
        read_message(rest).filter(|message| message.intact && message.kind == BATCH_MANIFEST)?;
    let body = rest[..manifest.size].last_chunk::<8>()?;
    u64::try_from(i64::from_le_bytes(*body)).ok()
}

/// The position in the file of the segment's first intact message with an LSN of at least `end`.
fn first_intact_message(segment: &[u8], base: u64, end: u64) -> Option<u64> {
    let mut offset = SEGMENT_HEADER;
    while offset + 8 < segment.len() {
        match read_message(&segment[offset..]).filter(|message| message.intact) {
            Some(message) => {
                let lsn = message
                    .segment
                    .checked_mul(SEGMENT as u64)?
                    .checked_add(offset as u64)?;
                if lsn >= end && message.kind != CAP {
                    return Some(base + offset as u64);
                }
                offset += message.size;
            }
            None => offset += 1,
        }
    }
    None
}
