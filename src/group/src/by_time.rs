//! An index of groups ordered by a time, such as their next deadline or the time since which they have been empty.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_types::GroupId;

/// A set of groups, each with one time, that can be iterated in order of those times.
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
    pub(crate) fn set(&mut self, id: &GroupId, time: Option<T>) {
        if let Some(old_time) = self.times.remove(id) {
            self.by_time.remove(&(old_time, id.clone()));
        }
        if let Some(time) = time {
            self.times.insert(id.clone(), time);
            self.by_time.insert((time, id.clone()));
        }
    }

    pub(crate) fn first(&self) -> Option<T> {
        self.by_time.first().map(|(time, _)| *time)
    }

    /// Iterates over all groups, starting with the earliest time.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &(T, GroupId)> {
        self.by_time.iter()
    }

    /// Removes and returns the group with the earliest time, if that time is not after `now`.
    pub(crate) fn pop_due(&mut self, now: T) -> Option<GroupId> {
        let (time, id) = self.by_time.first().cloned()?;
        (time <= now).then(|| {
            self.set(&id, None);
            id
        })
    }
}
