//! The file `journal-key`. Only frames that start with its random secret belong to the journal, so replacing it discards
//! all frames at once, and no client can write a record that looks like a frame (J2).

use std::io;

use crate::fs::{Dir, OpenMode, read_file, replace_file};
use crate::partition::checkpoint::{frame, unframe};

/// The file that holds the frames.
pub(crate) const JOURNAL_FILE: &str = "journal";
pub(crate) const KEY_FILE: &str = "journal-key";
/// The size of an encoded [`JournalKey`].
pub(crate) const KEY_LEN: usize = 20;

const BLOCK_SIZES: std::ops::RangeInclusive<u32> = 64..=1 << 20;

/// The content of [`KEY_FILE`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct JournalKey {
    pub(crate) secret: u128,
    /// Frames start at multiples of this.
    pub(crate) block_bytes: u32,
}

impl JournalKey {
    /// Returns `None` if the file is missing or damaged.
    pub(crate) fn read<D: Dir>(dir: &D) -> io::Result<Option<Self>> {
        let file = read_file(dir, KEY_FILE)?;
        Ok(file.as_deref().and_then(unframe).and_then(Self::decode))
    }

    fn decode(body: &[u8]) -> Option<Self> {
        let (secret, block_bytes) = body.split_first_chunk()?;
        let key = Self {
            secret: u128::from_be_bytes(*secret),
            block_bytes: u32::from_be_bytes(block_bytes.try_into().ok()?),
        };
        key.has_valid_block_size().then_some(key)
    }

    fn has_valid_block_size(self) -> bool {
        self.block_bytes.is_power_of_two() && BLOCK_SIZES.contains(&self.block_bytes)
    }

    /// Atomically and durably replaces the file.
    pub(crate) fn write<D: Dir>(self, dir: &D) -> io::Result<()> {
        assert!(self.has_valid_block_size(), "the block size is invalid");
        let mut body = self.secret.to_be_bytes().to_vec();
        body.extend_from_slice(&self.block_bytes.to_be_bytes());
        replace_file(dir, ".", KEY_FILE, &frame(&body))
    }
}

/// Creates an empty journal, unless there is one. The caller must sync the directory.
pub(crate) fn create_journal_file<D: Dir>(dir: &D) -> io::Result<()> {
    dir.open(JOURNAL_FILE, OpenMode::Append).map(drop)
}
