//! The formats of the small files that recovery relies on. Each has a format version and a CRC.
//!
//! The `checkpoint` file is a sequence of records, which are appended as the log advances, and the last intact record
//! is the valid one. A checkpoint therefore needs no sync of its own, because the next flush covers it. All other files
//! are replaced as a whole.

use quorate_types::{Offset, StoredFormat, UnsupportedFormat};

pub(crate) const CHECKPOINT_FILE: &str = "checkpoint";

/// A new version also needs a new format of the directory, so a node never meets one that it does not know.
const VERSION: u8 = 1;
const FORMAT: StoredFormat = StoredFormat {
    name: "checkpoint",
    oldest: 1,
    newest: VERSION as u32,
};

/// The size in bytes of one record in the `checkpoint` file.
pub(crate) const POSITIONS_LEN: usize = 32;

/// The offsets of a log that a checkpoint records.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Positions {
    pub(crate) high_watermark: Offset,
    pub(crate) recovery_point: Offset,
    pub(crate) log_start: Offset,
}

impl Positions {
    /// The positions of an empty log that begins at `start`.
    pub(crate) fn empty_at(start: Offset) -> Self {
        Self {
            high_watermark: start,
            recovery_point: start,
            log_start: start,
        }
    }

    pub(crate) fn encode(self) -> [u8; POSITIONS_LEN] {
        let mut out = [0; POSITIONS_LEN];
        out[0] = VERSION;
        out[4..12].copy_from_slice(&self.high_watermark.get().to_be_bytes());
        out[12..20].copy_from_slice(&self.recovery_point.get().to_be_bytes());
        out[20..28].copy_from_slice(&self.log_start.get().to_be_bytes());
        let crc = crc(&out[..28]);
        out[28..].copy_from_slice(&crc.to_be_bytes());
        out
    }

    pub(crate) fn decode(record: &[u8]) -> Option<Self> {
        let (body, checksum) = record.split_at_checked(28)?;
        if checksum != crc(body).to_be_bytes() || body[0] != VERSION {
            return None;
        }

        let read_u64 = |at: usize| {
            body[at..at + 8]
                .iter()
                .fold(0_u64, |sum, byte| sum << 8 | u64::from(*byte))
        };
        Some(Self {
            high_watermark: Offset::new(read_u64(4)),
            recovery_point: Offset::new(read_u64(12)),
            log_start: Offset::new(read_u64(20)),
        })
    }

    /// The last intact record of a `checkpoint` file.
    pub(crate) fn last_of(file: &[u8]) -> Option<Self> {
        let (records, _) = file.as_chunks::<POSITIONS_LEN>();
        records.iter().rev().find_map(|record| Self::decode(record))
    }

    /// Fails if a `checkpoint` file has an intact record of another build.
    pub(crate) fn check_format(file: &[u8]) -> Result<(), UnsupportedFormat> {
        let (records, _) = file.as_chunks::<POSITIONS_LEN>();
        records
            .iter()
            .filter(|record| record[28..] == crc(&record[..28]).to_be_bytes())
            .try_for_each(|record| FORMAT.check(u32::from(record[0])))
    }

    /// Whether a `checkpoint` file has a record that is not intact. A power loss can preserve the file's length without
    /// its content, and later records without earlier ones.
    pub(crate) fn has_torn_record(file: &[u8]) -> bool {
        file.chunks(POSITIONS_LEN)
            .any(|record| Self::decode(record).is_none())
    }
}

pub(crate) fn crc(bytes: &[u8]) -> u32 {
    crc_fast::checksum(crc_fast::CrcAlgorithm::Crc32Iscsi, bytes) as u32
}

/// Wraps a body in a version and a CRC.
pub(crate) fn frame(body: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(body.len() + 8);
    out.extend_from_slice(&[VERSION, 0, 0, 0]);
    out.extend_from_slice(body);
    let crc = crc(&out);
    out.extend_from_slice(&crc.to_be_bytes());
    out
}

/// The body of a framed file; `None` if the file is torn, corrupt or has another version.
pub(crate) fn unframe(file: &[u8]) -> Option<&[u8]> {
    let (framed, checksum) = file.split_last_chunk::<4>()?;
    let (version_bytes, body) = framed.split_first_chunk::<4>()?;
    (u32::from_be_bytes(*checksum) == crc(framed) && version_bytes[0] == VERSION).then_some(body)
}

/// The position and description of the defect in a framed file, or `None` if it is intact. A wrong checksum is reported
/// at position 0, because any byte may have changed.
pub(crate) fn frame_defect(file: &[u8]) -> Option<(u64, String)> {
    if unframe(file).is_some() {
        return None;
    }

    let Some((framed, checksum)) = file
        .split_last_chunk::<4>()
        .filter(|(framed, _)| framed.len() >= 4)
    else {
        let message = format!(
            "{} bytes, but at least 8 are expected: the file was truncated",
            file.len()
        );
        return Some((file.len() as u64, message));
    };

    let stored_crc = u32::from_be_bytes(*checksum);
    let computed = crc(framed);
    Some(if stored_crc == computed {
        (0, format!("unknown format version {}", framed[0]))
    } else {
        let message = format!("the CRC-32C is {computed:08x}, but the file has {stored_crc:08x}");
        (0, message)
    })
}
