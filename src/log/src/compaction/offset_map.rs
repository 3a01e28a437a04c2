//! The last offset of each key, for compaction.

use std::collections::HashMap;
use std::hash::{BuildHasher, BuildHasherDefault, Hash, Hasher, RandomState};

use quorate_types::Offset;

/// A 96-bit keyed hash, so that a producer cannot construct colliding keys. It consists of `u32`s to avoid alignment
/// padding.
#[derive(Clone, Copy, PartialEq, Eq)]
struct KeyHash([u32; 3]);

impl Hash for KeyHash {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u64(u64::from(self.0[0]) << 32 | u64::from(self.0[1]));
    }
}

/// A hasher that passes through a value that is already a hash.
#[derive(Default)]
struct Identity(u64);

impl Hasher for Identity {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, _bytes: &[u8]) {
        unreachable!("hashes of keys are numbers");
    }

    fn write_u64(&mut self, number: u64) {
        self.0 ^= number;
    }
}

/// A map that is to hold the keys of more records than this allocates its full capacity at once. The allocator returns
/// freed blocks to the system only if they exceed 32 MiB, so a map that grew gradually would leave much memory behind.
const PREALLOCATE_ABOVE: usize = 50_000;

/// The last offset of each key, in about 20 bytes per key.
pub struct OffsetMap {
    /// The offsets, relative to `first`.
    offsets: HashMap<KeyHash, u32, BuildHasherDefault<Identity>>,
    first: Offset,
    hashers: [RandomState; 2],
    /// The maximum number of keys.
    max_keys: usize,
}

impl OffsetMap {
    /// Creates a map for at most `max_keys` keys. It always accepts the keys of one batch, even if there are more.
    pub fn new(max_keys: usize) -> Self {
        Self {
            offsets: HashMap::default(),
            first: Offset::ZERO,
            hashers: [RandomState::new(), RandomState::new()],
            max_keys,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.offsets.is_empty()
    }

    /// Reserves memory for the keys of this many records.
    pub(crate) fn reserve(&mut self, records: u64) {
        if records > PREALLOCATE_ABOVE as u64 {
            self.offsets.reserve(self.max_keys);
        }
    }

    fn hash(&self, key: &[u8]) -> KeyHash {
        let hashes = self.hashers.each_ref().map(|hasher| hasher.hash_one(key));
        let [first, second] = hashes;
        KeyHash([(first >> 32) as u32, first as u32, second as u32])
    }

    /// The offset relative to the first one, or `None` if that does not fit into 32 bits.
    fn distance(&self, offset: Offset) -> Option<u32> {
        u32::try_from(offset.get().checked_sub(self.first.get())?).ok()
    }

    /// Whether there is room for this many additional keys, with offsets below `end`. An empty map accepts any number,
    /// so that every pass makes progress.
    pub(crate) fn has_room(&self, keys: usize, end: Offset) -> bool {
        let has_room =
            || self.offsets.len() + keys <= self.max_keys && self.distance(end).is_some();
        self.offsets.is_empty() || has_room()
    }

    /// Records a later offset for a key. The caller must have checked [`Self::has_room`].
    pub(crate) fn insert(&mut self, key: &[u8], offset: Offset) {
        if self.offsets.is_empty() {
            self.first = offset;
        }
        if let Some(distance) = self.distance(offset) {
            self.offsets.insert(self.hash(key), distance);
        }
    }

    /// The last offset of a key.
    pub(crate) fn last(&self, key: &[u8]) -> Option<Offset> {
        let distance = self.offsets.get(&self.hash(key))?;
        Some(self.first.plus(u64::from(*distance)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_map_ends_where_its_numbers_do() {
        let mut map = OffsetMap::new(10);
        let first = Offset::new(1 << 40);
        assert!(map.has_room(100, first), "it is empty");
        map.insert(b"a", first);
        let last = first.plus(u64::from(u32::MAX));
        assert!(map.has_room(9, last));
        assert!(!map.has_room(10, last));
        assert!(!map.has_room(9, last.plus(1)));
        map.insert(b"b", last);
        assert_eq!((map.last(b"a"), map.last(b"b")), (Some(first), Some(last)));
        assert_eq!(map.last(b"c"), None);
    }
}
