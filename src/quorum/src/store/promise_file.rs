//! The file `promised` records the vote and the last entry as of the last sync of the Raft log. Together they are the
//! member's *promise*, because other members rely on both. The file is compared with the log at startup, because sled
//! silently drops everything after a corrupt byte and does not notice a truncated file (M13).
//!
//! The file has two records of [`RECORD_BYTES`], which are written alternately. The newer intact one is used. A
//! record consists of a magic number, a sequence number, a length, JSON, a CRC-32 of all that, and zero padding.
//!
//! Invariant: the file never promises more than sled holds durably.
//! - When the promise advances, the file is written after sled's sync and is not synced itself. A power failure may
//!   therefore leave an older promise, but a killed process does not.
//! - Before the log is truncated, the lowered promise is written and synced.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::codec;
use crate::codec::raft_json::{AsJson, LogIdJson, VoteJson};
use crate::ids::{RaftLogId, Vote};

pub(crate) const PROMISE_FILE: &str = "promised";
const MAGIC: &[u8; 4] = b"QRP\x01";
const RECORD_BYTES: usize = 1024;
const HEADER_BYTES: usize = 16;

/// The vote and the last entry on which other members rely.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Promise {
    pub(crate) vote: Option<Vote>,
    pub(crate) last: Option<RaftLogId>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct PromiseJson {
    vote: Option<VoteJson>,
    last: Option<LogIdJson>,
}

impl AsJson for Promise {
    type Json = PromiseJson;

    fn to_json(&self) -> PromiseJson {
        PromiseJson {
            vote: self.vote.to_json(),
            last: self.last.to_json(),
        }
    }

    fn from_json(json: PromiseJson) -> io::Result<Self> {
        Ok(Self {
            vote: AsJson::from_json(json.vote)?,
            last: AsJson::from_json(json.last)?,
        })
    }
}

pub(crate) struct PromiseFile {
    file: File,
    /// The sequence number of the record that was written last.
    number: u64,
    /// The promise that the file contains.
    written: Promise,
    /// The promise that becomes durable with sled's next sync, and is written to the file after that.
    pending: Promise,
}

fn crc(bytes: &[u8]) -> [u8; 4] {
    let crc = crc_fast::checksum(crc_fast::CrcAlgorithm::Crc32Iscsi, bytes) as u32;
    crc.to_be_bytes()
}

fn encode(number: u64, promise: &Promise) -> io::Result<[u8; RECORD_BYTES]> {
    let json = codec::to_json(promise);
    let mut out = [0; RECORD_BYTES];
    if HEADER_BYTES + json.len() + 4 > RECORD_BYTES {
        let what = format!(
            "a promise of {} bytes does not fit into its record",
            json.len()
        );
        return Err(io::Error::other(what));
    }

    out[..4].copy_from_slice(MAGIC);
    out[4..12].copy_from_slice(&number.to_be_bytes());
    out[12..HEADER_BYTES].copy_from_slice(&(json.len() as u32).to_be_bytes());
    let end = HEADER_BYTES + json.len();
    out[HEADER_BYTES..end].copy_from_slice(&json);
    let crc = crc(&out[..end]);
    out[end..end + 4].copy_from_slice(&crc);
    Ok(out)
}

fn decode(slot: &[u8]) -> Option<(u64, Promise)> {
    let (number, after_number) = slot.strip_prefix(MAGIC)?.split_first_chunk::<8>()?;
    let (length_bytes, after_length) = after_number.split_first_chunk::<4>()?;
    let length = usize::try_from(u32::from_be_bytes(*length_bytes)).ok()?;
    let (json, after_json) = after_length.split_at_checked(length)?;
    let (stored_crc, zeros) = after_json.split_first_chunk::<4>()?;
    if *stored_crc != crc(&slot[..HEADER_BYTES + length]) || zeros.iter().any(|byte| *byte != 0) {
        return None;
    }
    Some((u64::from_be_bytes(*number), codec::from_json(json).ok()?))
}

/// Returns the position of the first damaged record and a description of the damage.
pub(crate) fn find_damage(file: &[u8]) -> Option<(u64, String)> {
    let damaged_slot = (0..2).find(|number| {
        let slot = file.get(number * RECORD_BYTES..(number + 1) * RECORD_BYTES);
        slot.and_then(decode).is_none()
    })?;
    let what = "one of the two copies of the last vote and entry is damaged";
    Some((
        (damaged_slot * RECORD_BYTES).min(file.len()) as u64,
        what.to_owned(),
    ))
}

impl PromiseFile {
    /// The newest promise, or `None` if there is no file.
    ///
    /// # Errors
    /// `InvalidData` if both records are damaged, or an I/O error.
    pub(crate) fn read(path: &Path) -> io::Result<Option<Promise>> {
        let bytes = match fs::read(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            result => result?,
        };

        if let Some((position, why)) = find_damage(&bytes) {
            tracing::warn!(file = %path.display(), position, why, "using the other copy");
        }
        let (records, _) = bytes.as_chunks::<RECORD_BYTES>();
        let newest = records
            .iter()
            .filter_map(|record| decode(record))
            .max_by_key(|(number, _)| *number);
        match newest {
            Some((_, promise)) => Ok(Some(promise)),
            None => Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "both copies of the last vote and entry are damaged",
            )),
        }
    }

    /// Replaces the file. `promise` must already be durable in sled. On return, the file is synced but its directory
    /// is not.
    pub(crate) fn create(path: &Path, promise: Promise) -> io::Result<Self> {
        let temp_path = path.with_extension("tmp");
        let file = File::options()
            .create(true)
            .truncate(true)
            .read(true)
            .write(true)
            .open(&temp_path)?;

        let mut promise_file = Self {
            file,
            number: 0,
            written: promise,
            pending: promise,
        };

        // Fill both records.
        promise_file.write()?;
        promise_file.write()?;
        promise_file.file.sync_all()?;
        fs::rename(&temp_path, path)?;
        Ok(promise_file)
    }

    pub(crate) fn on_vote(&mut self, vote: Vote) {
        self.pending.vote = Some(vote);
    }

    pub(crate) fn on_append(&mut self, last: RaftLogId) {
        self.pending.last = Some(last);
    }

    /// Call this before the log is truncated from index `from` on. `before` is the last entry that will remain.
    pub(crate) fn on_truncate(&mut self, from: u64, before: Option<RaftLogId>) -> io::Result<()> {
        let is_truncated =
            |last: Option<RaftLogId>| last.is_some_and(|log_id| log_id.index >= from);
        if is_truncated(self.pending.last) {
            self.pending.last = before;
        }

        if is_truncated(self.written.last) {
            self.written.last = before;
            self.write()?;
            self.file.sync_data()?;
        }
        Ok(())
    }

    /// Call this after a sync of sled.
    pub(crate) fn on_synced(&mut self) -> io::Result<()> {
        if self.written == self.pending {
            return Ok(());
        }
        self.written = self.pending;
        self.write()
    }

    fn write(&mut self) -> io::Result<()> {
        self.number += 1;
        let position = (self.number % 2) * RECORD_BYTES as u64;
        self.file
            .write_all_at(&encode(self.number, &self.written)?, position)
    }
}

#[cfg(test)]
mod tests {
    use openraft::testing::log_id;
    use tempfile::TempDir;

    use super::*;
    use crate::ids::{RaftId, TypeConfig};

    fn at(index: u64) -> RaftLogId {
        log_id::<TypeConfig>(1, RaftId::from(1), index)
    }

    #[test]
    fn after_a_flipped_bit_one_of_the_last_two_promises_is_read() {
        let dir = TempDir::new().unwrap();
        let path = dir.path().join(PROMISE_FILE);
        let mut promised = PromiseFile::create(&path, Promise::default()).unwrap();
        let mut said = vec![];
        for index in 1..4 {
            promised.on_vote(Vote::new(index, RaftId::from(2)));
            promised.on_append(at(index));
            promised.on_synced().unwrap();
            said.push(PromiseFile::read(&path).unwrap().unwrap());
        }
        assert_eq!(said[2].last, Some(at(3)));
        let whole = fs::read(&path).unwrap();
        assert_eq!(find_damage(&whole), None);
        for position in 0..whole.len() {
            let mut flipped = whole.clone();
            flipped[position] ^= 4;
            fs::write(&path, &flipped).unwrap();
            assert!(find_damage(&flipped).is_some());
            let read = PromiseFile::read(&path).unwrap().unwrap();
            assert!(said[1..].contains(&read), "{position}: {read:?}");
        }
        fs::write(&path, &whole[..100]).unwrap();
        assert!(PromiseFile::read(&path).is_err());
    }

    #[test]
    fn a_cut_is_noted_at_once() {
        let dir = TempDir::new().unwrap();
        let path = dir.path().join(PROMISE_FILE);
        let now = Promise {
            vote: None,
            last: Some(at(9)),
        };
        let mut promised = PromiseFile::create(&path, now).unwrap();
        promised.on_truncate(5, Some(at(4))).unwrap();
        assert_eq!(PromiseFile::read(&path).unwrap().unwrap().last, Some(at(4)));
        promised.on_truncate(8, Some(at(7))).unwrap();
        assert_eq!(PromiseFile::read(&path).unwrap().unwrap().last, Some(at(4)));
    }
}
