//! Reads the frames that an earlier process has left, and replays them (J6, J9).

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;

use quorate_types::{Bug, is_injected};

use crate::error::{LogError, at};
use crate::fs::{Dir, DirFile, OpenMode};
use crate::journal::dir::is_journaled;
use crate::journal::frame::{FrameEntry, FrameHeader, decode_entries};
use crate::journal::key::{JOURNAL_FILE, JournalKey, KEY_FILE};
use crate::parallel::parallel_map;
use crate::sync::SYNC_ALL_ABOVE;

/// Bytes to read at a time while looking for frames. It is a multiple of every block size.
const SCAN_BYTES: u64 = 1 << 20;

/// How many files a replay has open at once.
const REPLAY_BATCH: usize = 256;

/// Consecutive bytes of a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Extent {
    /// Their position in the file.
    pub position: u64,
    /// The bytes.
    pub data: Vec<u8>,
}

impl Extent {
    /// The position after the last byte.
    pub fn end(&self) -> u64 {
        self.position.saturating_add(self.data.len() as u64)
    }
}

/// What a start would write to the logs' files.
#[derive(Debug, Default)]
pub struct JournalContents {
    /// The extents by path, in the order in which they must be written.
    pub files: BTreeMap<String, Vec<Extent>>,
    /// The damage, if the journal has lost something that was durable. Any log may then lack records (J9).
    pub loss: Option<String>,
}

impl JournalContents {
    /// Reads the journal of the data directory `dir`, and changes nothing. The result is at most as large as the journal.
    ///
    /// # Errors
    /// A disk error, other than an unreadable sector, which counts as a loss.
    pub fn read<D: Dir>(dir: &D) -> Result<Self, LogError> {
        match Self::read_frames(dir) {
            Err(error) if is_unreadable_sector(&error) => {
                Ok(Self::lost(format!("cannot be read: {error}")))
            }
            result => result.map_err(at(JOURNAL_FILE)),
        }
    }

    fn lost(why: String) -> Self {
        Self {
            files: BTreeMap::new(),
            loss: Some(why),
        }
    }

    fn read_frames<D: Dir>(dir: &D) -> io::Result<Self> {
        let file = match dir.open(JOURNAL_FILE, OpenMode::Read) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Ok(Self::lost("is missing".to_owned()));
            }
            file => file?,
        };
        if file.is_empty()? {
            return Ok(Self::default());
        }
        let Some(key) = JournalKey::read(dir)? else {
            let why = format!("cannot be used, because {KEY_FILE} is missing or damaged");
            return Ok(Self::lost(why));
        };

        Self::from_file(&file, key)
    }

    pub(super) fn from_file<F: DirFile>(file: &F, key: JournalKey) -> io::Result<Self> {
        let HeaderScan {
            headers,
            mut unreadable,
        } = find_headers(file, key)?;

        // Go backward from the newest intact frame. A frame before a gap must not be replayed, because the gap may have
        // held a release.
        let mut frames = Vec::new();
        let mut missing: Option<Range<u64>> = None;
        let mut may_hide_newer = false;
        for (index, (header, position)) in headers.into_iter().enumerate() {
            if let Some(missing) = &missing
                && missing.clone().next_back() != Some(header.number)
            {
                continue;
            }

            let mut frame = vec![0; header.size as usize];
            if !read_or_zero(file, &mut frame, position)? {
                unreadable.insert(position);
            }
            if decode_entries(&frame).is_none() {
                continue;
            }
            if frames.is_empty() {
                let end = (position + header.size).next_multiple_of(key.block_bytes.into());
                may_hide_newer = index > 0 || unreadable.contains(&end) || unreadable.contains(&0);
            }
            frames.push(frame);
            missing.get_or_insert(header.oldest_needed..0).end = header.number;
        }
        // Unreadable blocks after the newest intact frame may have held both a release and the frame that follows it.
        if may_hide_newer && unreadable.len() > 1 {
            frames.clear();
        }

        let mut contents = Self::default();
        if let Some(position) = unreadable.first() {
            contents.loss = Some(format!("cannot be read at position {position}"));
        } else if let Some(number) = missing.and_then(|mut missing| missing.next_back()) {
            contents.loss = Some(format!("has lost frame {number}"));
        }
        while let Some(frame) = frames.pop() {
            let entries = decode_entries(&frame).into_iter().flatten();
            entries.for_each(|entry| contents.apply(entry));
        }
        Ok(contents)
    }

    fn apply(&mut self, entry: FrameEntry<'_>) {
        match entry {
            FrameEntry::Release { path } => {
                self.files.remove(path);
            }
            FrameEntry::Append {
                path,
                position,
                data,
            } => {
                let last = self.files.get_mut(path).and_then(|file| file.last_mut());
                if let Some(last) = last.filter(|last| last.end() == position) {
                    last.data.extend_from_slice(data);
                } else if is_journaled(path) {
                    let data = data.to_vec();
                    let extents = self.files.entry(path.to_owned()).or_default();
                    extents.push(Extent { position, data });
                }
            }
        }
    }

    /// Writes the extents to their files, and syncs these on up to `threads` threads. Bytes that a file seems to have are
    /// written too, because the kernel considers pages clean after a failed sync (R13). A missing file is not created.
    pub(crate) fn restore<D: Dir>(&self, dir: &D, threads: usize) -> Result<(), LogError> {
        let all_files: Vec<_> = self.files.iter().collect();
        for batch in all_files.chunks(REPLAY_BATCH) {
            let mut files = Vec::with_capacity(batch.len());
            for (path, extents) in batch {
                let file = match dir.open(path, OpenMode::Overwrite) {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                    file => file.map_err(at(path))?,
                };
                for Extent { position, data } in *extents {
                    file.write_at(data, *position).map_err(at(path))?;
                }
                files.push((*path, file));
            }

            if is_injected(Bug::RekeyBeforeSync) {
                let key = JournalKey {
                    secret: 0,
                    block_bytes: 64,
                };
                key.write(dir).map_err(at(KEY_FILE))?;
            }
            let handles: Vec<_> = files.iter().map(|(_, file)| file).collect();
            if files.len() <= SYNC_ALL_ABOVE || !dir.sync_all(&handles) {
                let sync = |(path, file): (&String, D::File)| file.sync_data().map_err(at(path));
                let results = parallel_map(files, threads, sync);
                results.into_iter().collect::<Result<(), _>>()?;
            }
        }
        Ok(())
    }
}

fn is_unreadable_sector(error: &io::Error) -> bool {
    error.raw_os_error() == Some(nix::libc::EIO)
}

/// Fills `buffer` from the file, or with zeros if a sector is unreadable. Returns whether the read succeeded.
fn read_or_zero<F: DirFile>(file: &F, buffer: &mut [u8], position: u64) -> io::Result<bool> {
    match file.read_at(buffer, position) {
        Err(error) if is_unreadable_sector(&error) => {
            buffer.fill(0);
            Ok(false)
        }
        result => result.map(|_| true),
    }
}

#[derive(Default)]
struct HeaderScan {
    /// The headers with the right key and their positions, the highest number first. Their frames may be incomplete.
    headers: Vec<(FrameHeader, u64)>,
    /// The positions of the blocks that cannot be read.
    unreadable: BTreeSet<u64>,
}

fn find_headers<F: DirFile>(file: &F, key: JournalKey) -> io::Result<HeaderScan> {
    let len = file.len()?;
    let block_bytes = key.block_bytes as usize;
    let mut buffer = vec![0; len.min(SCAN_BYTES) as usize];
    let mut scan = HeaderScan::default();
    for start in (0..len).step_by(SCAN_BYTES as usize) {
        let chunk = &mut buffer[..(len - start).min(SCAN_BYTES) as usize];
        let is_read = read_or_zero(file, chunk, start)?;
        for (position, block) in (start..)
            .step_by(block_bytes)
            .zip(chunk.chunks_mut(block_bytes))
        {
            if !is_read && !read_or_zero(file, block, position)? {
                scan.unreadable.insert(position);
            }
            if let Some(header) = FrameHeader::decode(block, key)
                && position + header.size <= len
            {
                scan.headers.push((header, position));
            }
        }
    }

    scan.headers
        .sort_by_key(|(header, _)| Reverse(header.number));
    Ok(scan)
}
