//! Chooses the transactional ID that expires early when the cluster has too many (TX-1). This concerns only the IDs of super
//! users and of clusters that do not enforce ACLs.
//!
//! Some programs, such as Apache Flink, take a new ID for every transaction. Their IDs must not push out those of other
//! programs. A client does not say which program it belongs to, and Java derives even its client ID from the transactional
//! ID. However, generated IDs differ only in their counters and UUIDs. IDs that are otherwise equal form a *family*, and an
//! ID is evicted from the largest family.

use imbl::{OrdMap, OrdSet};
use quorate_types::{ProducerId, RaftIndex, TransactionalId};
use xxhash_rust::xxh3::xxh3_64;

/// A word of at least this many bytes is assumed to be generated, even if it contains no digit.
const GENERATED_WORD_BYTES: usize = 16;

/// The hash of an ID without its generated words.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Family(u64);

impl Family {
    fn of(name: &TransactionalId) -> Self {
        let is_generated = |word: &str| {
            word.len() >= GENERATED_WORD_BYTES || word.bytes().any(|byte| byte.is_ascii_digit())
        };

        let mut pattern = String::with_capacity(name.as_str().len() + 1);
        for word in name.as_str().split(|c: char| !c.is_alphanumeric()) {
            pattern.push_str(if is_generated(word) { "#" } else { word });
            pattern.push('-');
        }
        Self(xxh3_64(pattern.as_bytes()))
    }
}

/// The eviction key of an ID. Within a family, the lowest key expires first: the least recently used ID that has no
/// ongoing transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct IdUse {
    pub(crate) is_ongoing: bool,
    pub(crate) used_at: RaftIndex,
    pub(crate) producer: ProducerId,
}

/// All transactional IDs that have not expired, by family. Every operation takes logarithmic time.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct IdFamilies {
    ids: OrdSet<(Family, IdUse)>,
    sizes: OrdMap<Family, usize>,
    by_size: OrdSet<(usize, Family)>,
}

impl IdFamilies {
    pub(crate) fn insert(&mut self, name: &TransactionalId, id_use: IdUse) {
        let family = Family::of(name);
        self.ids.insert((family, id_use));
        self.resize(family, |size| size + 1);
    }

    pub(crate) fn remove(&mut self, name: &TransactionalId, id_use: IdUse) {
        let family = Family::of(name);
        self.ids.remove(&(family, id_use));
        self.resize(family, |size| size - 1);
    }

    pub(crate) fn update(&mut self, name: &TransactionalId, old: IdUse, new: IdUse) {
        let family = Family::of(name);
        self.ids.remove(&(family, old));
        self.ids.insert((family, new));
    }

    /// The ID with the lowest eviction key in the largest family. `None` if there are no IDs.
    pub(crate) fn eviction_candidate(&self) -> Option<ProducerId> {
        let (_, family) = self.by_size.get_max()?;
        let lowest = IdUse {
            is_ongoing: false,
            used_at: RaftIndex::ZERO,
            producer: ProducerId::ZERO,
        };
        let (_, id_use) = self.ids.get_next(&(*family, lowest))?;
        Some(id_use.producer)
    }

    fn resize(&mut self, family: Family, change: impl FnOnce(usize) -> usize) {
        let old = self.sizes.remove(&family).unwrap_or(0);
        self.by_size.remove(&(old, family));

        let new = change(old);
        if new > 0 {
            self.sizes.insert(family, new);
            self.by_size.insert((new, family));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn family(name: &str) -> Family {
        Family::of(&TransactionalId::new(name).unwrap())
    }

    #[test]
    fn ids_that_differ_only_in_generated_words_are_one_family() {
        assert_eq!(family("job-0-7"), family("job-12-40000"));
        assert_eq!(
            family("app-0b5c8a1e-77d2-4c1f-9e3a-5d41f0c2b7aa-1"),
            family("app-f3e9d204-1a6b-48e7-b0c5-29ac7e6d1f83-2")
        );
        assert_eq!(family("tx.qWeRtYuIoPaSdFgH"), family("tx.zXcVbNmLkJhGfDsA"));
        assert_ne!(family("shop-billing-1"), family("shop-job-1"));
    }
}
