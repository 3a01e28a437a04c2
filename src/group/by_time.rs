//! Groups in the order of a time: when each must be looked at again, or since when it has had no members.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_types::GroupId;

/// At most one time for each group.
#[derive(Debug)]
pub(crate) struct ByTime<T = Duration> {
    by_time: BTreeSet<(T, GroupId)>,
    times: BTreeMap<GroupId, T>,
}

impl<T> Default for ByTime<T> {
    fn default() -> Self {
        Self {
            by_time: BTreeSet::new(),
            times: BTreeMap::new(),
        }
    }
}

impl<T: Copy + Ord> ByTime<T> {
    /// Replaces the group's time; `None` removes it.
    pub(crate) fn set(&mut self, id: &GroupId, replacement: Option<T>) {
        if let Some(before) = self.times.remove(id) {
            self.by_time.remove(&(before, id.clone()));
        }
        if let Some(time) = replacement {
            self.times.insert(id.clone(), time);
            self.by_time.insert((time, id.clone()));
        }
    }

    pub(crate) fn first(&self) -> Option<T> {
        self.by_time.first().map(|(at, _)| *at)
    }

    /// All groups, the earliest first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &(T, GroupId)> {
        self.by_time.iter()
    }

    /// Removes and returns a group whose time has come.
    pub(crate) fn pop_due(&mut self, now: T) -> Option<GroupId> {
        let (at, id) = self.by_time.first().cloned()?;
        (at <= now).then(|| {
            self.set(&id, None);
            id
        })
    }
}
