//! The content of a file: as processes see it, as it is on the disk, and the changes between.
//!
//! Before a sync, the kernel may write any dirty page at any time, and a power loss may tear a page
//! between two sectors. The length is written independently: if it reaches the disk before the pages,
//! they read as zeros.

use rand::RngExt;
use rand::rngs::StdRng;

use super::Fate;
use super::unsynced::Unsynced;

const PAGE: usize = 4096;
const SECTOR: usize = 512;
/// The most unsynced changes. Older ones are written back, as the kernel does within 30 s.
const UNSYNCED: usize = 4096;

#[derive(Debug)]
enum Change {
    Write(usize, Vec<u8>),
    /// The file was truncated or extended to this length.
    Length(usize),
}

#[derive(Debug, Default)]
pub(super) struct Content {
    now: Vec<u8>,
    durable: Vec<u8>,
    unsynced: Unsynced<Change>,
}

fn apply(bytes: &mut Vec<u8>, change: &Change) {
    match change {
        Change::Write(at, written) => {
            let end = at + written.len();
            if bytes.len() < end {
                bytes.resize(end, 0);
            }
            bytes[*at..end].copy_from_slice(written);
        }
        Change::Length(length) => bytes.resize(*length, 0),
    }
}

impl Content {
    pub(super) fn len(&self) -> usize {
        self.now.len()
    }

    pub(super) fn read(&self, at: usize, length: usize) -> &[u8] {
        let end = at.saturating_add(length).min(self.now.len());
        self.now.get(at..end).unwrap_or_default()
    }

    pub(super) fn write(&mut self, at: usize, bytes: &[u8]) {
        self.change(Change::Write(at, bytes.to_vec()));
    }

    pub(super) fn set_len(&mut self, length: usize) {
        self.change(Change::Length(length));
    }

    fn change(&mut self, change: Change) {
        apply(&mut self.now, &change);
        self.unsynced.push(change);
        if self.unsynced.len() > UNSYNCED {
            self.sync(self.unsynced.mark() - UNSYNCED as u64 / 2);
        }
    }

    /// The current position among the changes, for a [`sync`](Self::sync) that begins now.
    pub(super) fn mark(&self) -> u64 {
        self.unsynced.mark()
    }

    /// Makes the changes before `mark` durable.
    pub(super) fn sync(&mut self, mark: u64) {
        for change in self.unsynced.synced(mark) {
            apply(&mut self.durable, &change);
        }
    }

    /// Processes see what is on the disk after a power loss. Returns the number of bytes that have changed.
    pub(super) fn lose_power(&mut self, fate: Fate, random: &mut StdRng) -> u64 {
        let changes = self.unsynced.take();
        if changes.is_empty() {
            return 0;
        }
        let left = match fate {
            Fate::Nothing => std::mem::take(&mut self.durable),
            Fate::Everything => self.now.clone(),
            Fate::Some => self.partly_written(&changes, random),
        };
        let differing = self.now.iter().zip(&left).filter(|(was, is)| was != is);
        let lost = differing.count() + self.now.len().abs_diff(left.len());
        self.durable.clone_from(&left);
        self.now = left;
        lost as u64
    }

    /// The content after a power loss if each dirty page and the length were written at different times.
    fn partly_written(&self, changes: &[Change], random: &mut StdRng) -> Vec<u8> {
        let mut left = self.durable.clone();
        left.resize(left.len().max(self.now.len()), 0);
        let mut pages: Vec<usize> = changes.iter().flat_map(pages_of).collect();
        pages.sort_unstable();
        pages.dedup();
        for page in pages {
            let early = random.random_range(0..=changes.len());
            let late = random.random_range(early..=changes.len());
            let versions = [early, late].map(|done| self.page(page, &changes[..done]));
            let torn = random.random_bool(0.5);
            for sector in (0..PAGE).step_by(SECTOR) {
                let version = &versions[usize::from(torn && random.random_bool(0.5))];
                let start = page * PAGE + sector;
                let end = (start + SECTOR).min(left.len());
                if start < end {
                    left[start..end].copy_from_slice(&version[sector..sector + end - start]);
                }
            }
        }
        let done = random.random_range(0..=changes.len());
        let length = changes[..done]
            .iter()
            .fold(self.durable.len(), length_after);
        left.resize(length, 0);
        left
    }

    /// A page as it is on the disk after these changes.
    fn page(&self, page: usize, changes: &[Change]) -> Vec<u8> {
        let start = page * PAGE;
        let end = (start + PAGE).min(self.durable.len());
        let mut bytes = self.durable.get(start..end).unwrap_or_default().to_vec();
        bytes.resize(PAGE, 0);
        for change in changes {
            match change {
                Change::Write(at, written) => {
                    let (from, to) = (start.max(*at), (start + PAGE).min(at + written.len()));
                    if from < to {
                        bytes[from - start..to - start]
                            .copy_from_slice(&written[from - at..to - at]);
                    }
                }
                Change::Length(length) => {
                    bytes[length.saturating_sub(start).min(PAGE)..].fill(0);
                }
            }
        }
        bytes
    }
}

fn pages_of(change: &Change) -> std::ops::Range<usize> {
    match change {
        Change::Write(at, written) => at / PAGE..(at + written.len()).div_ceil(PAGE),
        Change::Length(length) => length / PAGE..length / PAGE + 1,
    }
}

fn length_after(length: usize, change: &Change) -> usize {
    match change {
        Change::Write(at, written) => length.max(at + written.len()),
        Change::Length(length) => *length,
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    fn written(synced: &[u8], then: &[u8]) -> Content {
        let mut content = Content::default();
        content.write(0, synced);
        content.sync(content.mark());
        content.write(synced.len(), then);
        content
    }

    #[test]
    fn what_was_synced_stays_and_the_rest_goes_or_stays_by_its_fate() {
        let mut random = StdRng::seed_from_u64(1);
        let mut content = written(b"kept", b"lost");
        assert_eq!(content.lose_power(Fate::Nothing, &mut random), 4);
        assert_eq!(content.read(0, 100), b"kept");
        let mut content = written(b"kept", b"lucky");
        assert_eq!(content.lose_power(Fate::Everything, &mut random), 0);
        assert_eq!(content.read(0, 100), b"keptlucky");
        assert_eq!(content.lose_power(Fate::Nothing, &mut random), 0);
        assert_eq!(content.len(), 9);
    }

    #[test]
    fn a_sync_under_way_keeps_nothing_that_came_after_its_beginning() {
        let mut content = written(b"kept", b"too");
        let mark = content.mark();
        content.write(7, b"late");
        content.sync(mark);
        content.lose_power(Fate::Nothing, &mut StdRng::seed_from_u64(1));
        assert_eq!(content.read(0, 100), b"kepttoo");
    }

    #[test]
    fn pages_sectors_and_the_length_are_each_lost_or_kept_but_never_what_was_synced() {
        let (mut holes, mut torn, mut short) = (0, 0, 0);
        for seed in 0..200 {
            let mut random = StdRng::seed_from_u64(seed);
            let mut content = written(&[1; PAGE], &[2; 3 * PAGE]);
            let whole = content.len();
            content.lose_power(Fate::Some, &mut random);
            assert_eq!(content.read(0, PAGE), [1; PAGE]);
            let rest = content.read(PAGE, whole);
            assert!(rest.iter().all(|byte| [0, 2].contains(byte)));
            let pages: Vec<_> = rest.chunks(PAGE).collect();
            let kept = |page: &&[u8]| page.iter().all(|byte| *byte == 2);
            short += usize::from(content.len() < whole);
            let half = |page: &&&[u8]| page.contains(&0) && page.contains(&2);
            torn += pages.iter().filter(half).count();
            let first_lost = pages.iter().position(|page| !kept(page));
            holes += usize::from(first_lost.is_some_and(|at| pages[at..].iter().any(kept)));
        }
        assert!(
            holes > 10 && torn > 10 && short > 10,
            "{holes} {torn} {short}"
        );
    }

    #[test]
    fn a_cut_that_was_not_synced_is_undone() {
        let mut content = written(&[1; 100], b"");
        content.set_len(10);
        content.write(10, &[2; 5]);
        content.lose_power(Fate::Nothing, &mut StdRng::seed_from_u64(1));
        assert_eq!(content.read(0, 200), [1; 100]);
    }
}
