//! Damages the journal of a stopped process. This module parses the frames itself, because the journal's replay is
//! under test.

use bytes::Buf;
use rand::RngExt;
use rand::rngs::StdRng;

use crate::environment::disk::{JOURNAL_BLOCK, SimDisk};

const HEADER_LEN: usize = 36;

/// What a flipped bit has damaged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Corruption {
    /// The newest frame, which has appends. That looks like a torn write, so they are lost silently (J9).
    NewestAppends,
    Other,
}

/// Flips a bit of the journal, half of the time in its newest frame. The journal must not have a torn frame.
pub(super) fn flip_bit(disk: &SimDisk, rng: &mut StdRng) -> Option<Corruption> {
    let key_file = disk.bytes_of("journal-key");
    let secret = key_file.get(4..20)?;
    let journal = disk.bytes_of("journal");
    let frames = (0..journal.len())
        .step_by(JOURNAL_BLOCK)
        .filter_map(|start| {
            let mut header = journal[start..].strip_prefix(secret)?;
            let number = header.get_u64();
            let _oldest_needed = header.get_u64();
            Some((number, start, header.get_u32() as usize))
        });
    let (_, start, entries_len) = frames.max()?;

    let newest = start..start + HEADER_LEN + entries_len + 4;
    let has_appends = entries_len > 0 && journal[start + HEADER_LEN] == 0;
    let position = if rng.random_bool(0.5) {
        rng.random_range(newest.clone())
    } else {
        rng.random_range(0..journal.len())
    };
    disk.flip("journal", position, rng.random_range(0..8));
    disk.forget_bit_rot();

    if has_appends && newest.contains(&position) {
        Some(Corruption::NewestAppends)
    } else {
        Some(Corruption::Other)
    }
}
