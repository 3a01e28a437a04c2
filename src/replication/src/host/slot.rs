//! The host's state for each replica, both while it has the replica and while another thread does.

use std::collections::{BTreeSet, HashMap};
use std::ops::Bound;
use std::time::Duration;

use quorate_log::Dir;
use quorate_types::TopicPartition;

use crate::events::Event;
use crate::replica::Replica;

/// A replica and its published state.
pub(super) struct Slot<D: Dir, P> {
    pub(super) replica: Replica<D>,
    pub(super) published: P,
    /// The number of stream changes (openings and closings) that the replica has been told about.
    pub(super) known_changes: u64,
    /// Whether the replica has handled events but has not settled yet.
    pub(super) is_unsettled: bool,
    /// Whether it has handled events since its state was last published.
    pub(super) is_unpublished: bool,
    /// Its entry in the host's deadlines.
    pub(super) deadline: Option<Duration>,
}

/// The replicas that the host has. Every message needs its replica, and with thousands of them, searching a tree would take
/// much of the loop's time. The hash table is never iterated, because the simulator needs a reproducible order.
pub(super) struct Slots<D: Dir, P> {
    by_partition: HashMap<TopicPartition, Box<Slot<D, P>>>,
    order: BTreeSet<TopicPartition>,
}

impl<D: Dir, P> Slots<D, P> {
    pub(super) fn new() -> Self {
        Self {
            by_partition: HashMap::new(),
            order: BTreeSet::new(),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.order.len()
    }

    pub(super) fn contains_key(&self, id: &TopicPartition) -> bool {
        self.by_partition.contains_key(id)
    }

    pub(super) fn get(&self, id: &TopicPartition) -> Option<&Slot<D, P>> {
        self.by_partition.get(id).map(Box::as_ref)
    }

    pub(super) fn get_mut(&mut self, id: &TopicPartition) -> Option<&mut Slot<D, P>> {
        self.by_partition.get_mut(id).map(Box::as_mut)
    }

    pub(super) fn insert(&mut self, id: TopicPartition, slot: Slot<D, P>) {
        assert!(
            self.order.insert(id),
            "{id} would have two replicas that write to one log"
        );
        self.by_partition.insert(id, Box::new(slot));
    }

    pub(super) fn remove(&mut self, id: &TopicPartition) -> Option<Slot<D, P>> {
        self.order.remove(id);
        self.by_partition.remove(id).map(|slot| *slot)
    }

    /// The partitions from `start` on, in order.
    pub(super) fn partitions_from(
        &self,
        start: Bound<TopicPartition>,
    ) -> impl Iterator<Item = TopicPartition> {
        self.order.range((start, Bound::Unbounded)).copied()
    }

    pub(super) fn into_values(self) -> impl Iterator<Item = Slot<D, P>> {
        let mut by_partition = self.by_partition;
        let ids = self.order.into_iter();
        ids.filter_map(move |id| by_partition.remove(&id).map(|slot| *slot))
    }
}

/// The pending work of a replica while another thread has it, or is opening or deleting its log.
pub(super) struct Absence<P> {
    /// The queued events, in arrival order.
    pub(super) events: Vec<Event>,
    /// The published state of the replica, if another thread has the replica itself.
    pub(super) lent: Option<P>,
    /// If set, the replica is removed for this reason when it returns.
    pub(super) removal: Option<&'static str>,
}

impl<P> Absence<P> {
    pub(super) fn new(lent: Option<P>) -> Self {
        Self {
            events: Vec::new(),
            lent,
            removal: None,
        }
    }
}
