//! The names in a directory: as processes see them, as they are on the disk, and the changes between.
//!
//! Only a sync of the directory makes a new, renamed or removed name durable. A rename is atomic. Names keep their
//! case, but are compared without it, as on macOS.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};

use rand::RngExt;
use rand::rngs::StdRng;

use super::Fate;
use super::unsynced::Unsynced;

#[derive(Debug)]
enum Edit {
    Put(OsString, u64),
    Remove(OsString),
    Rename(OsString, OsString, u64),
}

type Entries = BTreeMap<OsString, u64>;

/// The names in a directory, with their inode numbers.
#[derive(Debug, Default)]
pub(super) struct Names {
    now: Entries,
    durable: Entries,
    unsynced: Unsynced<Edit>,
}

fn apply(entries: &mut Entries, edit: &Edit) {
    match edit {
        Edit::Put(name, number) => {
            entries.insert(name.clone(), *number);
        }
        Edit::Remove(name) => {
            entries.remove(name);
        }
        Edit::Rename(from, to, number) => {
            entries.remove(from);
            entries.insert(to.clone(), *number);
        }
    }
}

impl Names {
    /// The name of the entry that equals `name` except for case, or `name` itself if there is none.
    fn stored_name(&self, name: &OsStr) -> OsString {
        let mut names = self.now.keys().map(OsString::as_os_str);
        let stored_name = names.find(|stored| stored.eq_ignore_ascii_case(name));
        stored_name.unwrap_or(name).to_owned()
    }

    pub(super) fn get(&self, name: &OsStr) -> Option<u64> {
        self.now.get(&self.stored_name(name)).copied()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.now.is_empty()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&OsString, u64)> {
        self.now.iter().map(|(name, number)| (name, *number))
    }

    pub(super) fn put(&mut self, name: &OsStr, number: u64) {
        self.edit(Edit::Put(name.to_owned(), number));
    }

    pub(super) fn remove(&mut self, name: &OsStr) {
        self.edit(Edit::Remove(self.stored_name(name)));
    }

    /// Replaces the entry with the new name, if there is one.
    pub(super) fn rename(&mut self, from: &OsStr, to: &OsStr) -> Option<()> {
        let number = self.get(from)?;
        self.edit(Edit::Rename(
            self.stored_name(from),
            self.stored_name(to),
            number,
        ));
        Some(())
    }

    fn edit(&mut self, edit: Edit) {
        apply(&mut self.now, &edit);
        self.unsynced.push(edit);
    }

    pub(super) fn mark(&self) -> u64 {
        self.unsynced.mark()
    }

    /// Makes the changes before `mark` durable.
    pub(super) fn sync(&mut self, mark: u64) {
        for edit in self.unsynced.synced(mark) {
            apply(&mut self.durable, &edit);
        }
    }

    /// Processes see the names that are on the disk after a power loss. Returns how many edits are undone.
    pub(super) fn lose_power(&mut self, fate: Fate, random: &mut StdRng) -> u64 {
        let edits = self.unsynced.take();
        // A file system with a journal keeps the order of edits; another may write any of them.
        let journal = random
            .random_bool(0.5)
            .then(|| random.random_range(0..=edits.len()));
        let mut undone = 0;
        for (at, edit) in edits.iter().enumerate() {
            let kept = match (fate, journal) {
                (Fate::Nothing, _) => false,
                (Fate::Everything, _) => true,
                (Fate::Some, Some(written)) => at < written,
                (Fate::Some, None) => random.random_bool(0.5),
            };
            if kept {
                apply(&mut self.durable, edit);
            } else {
                undone += 1;
            }
        }
        self.now.clone_from(&self.durable);
        undone
    }

    /// The inode numbers that have a name.
    pub(super) fn named(&self) -> impl Iterator<Item = u64> {
        self.now.values().copied()
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    fn shown(names: &Names) -> Vec<(&str, u64)> {
        let all = names.iter();
        all.map(|(name, number)| (name.to_str().unwrap_or_default(), number))
            .collect()
    }

    /// `a` was made and synced; then `b` was made, and renamed to `a`.
    fn replaced() -> Names {
        let mut names = Names::default();
        names.put(OsStr::new("a"), 1);
        names.sync(names.mark());
        names.put(OsStr::new("b"), 2);
        names.rename(OsStr::new("b"), OsStr::new("a"));
        names
    }

    #[test]
    fn a_rename_that_was_not_synced_is_undone_and_one_that_was_stays() {
        let mut random = StdRng::seed_from_u64(1);
        let mut names = replaced();
        assert_eq!(shown(&names), [("a", 2)]);
        assert_eq!(names.lose_power(Fate::Nothing, &mut random), 2);
        assert_eq!(shown(&names), [("a", 1)]);
        let mut names = replaced();
        names.sync(names.mark());
        assert_eq!(names.lose_power(Fate::Nothing, &mut random), 0);
        assert_eq!(shown(&names), [("a", 2)]);
    }

    #[test]
    fn any_of_the_steps_may_have_been_written() {
        let mut seen = std::collections::BTreeSet::new();
        for seed in 0..100 {
            let mut names = replaced();
            names.lose_power(Fate::Some, &mut StdRng::seed_from_u64(seed));
            seen.insert(format!("{:?}", shown(&names)));
        }
        let expected = [vec![("a", 1)], vec![("a", 1), ("b", 2)], vec![("a", 2)]];
        assert_eq!(seen, expected.map(|names| format!("{names:?}")).into());
    }
}
