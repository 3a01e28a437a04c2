//! I20: no log index, epoch or producer ID is issued twice. Each new number must be above all earlier ones of its kind,
//! including those in entries that a recovery has lost.
//!
//! Not verified: producer epochs, which no simulated client takes from the quorum.

use std::collections::BTreeMap;

use quorate_metadata::MetadataImage;
use quorate_types::{GroupId, GroupShard, ProducerId, TopicPartition};

/// A sequence of numbers.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Counter {
    /// Also the source of broker epochs.
    LogIndex,
    LeaderEpoch(TopicPartition),
    PartitionEpoch(TopicPartition),
    CoordinatorEpoch(GroupShard),
    GroupEpoch(GroupId),
    ProducerId,
    TransactionalProducer,
}

/// The highest number of each counter so far.
#[derive(Default)]
pub(super) struct IssuedNumbers(BTreeMap<Counter, u64>);

impl IssuedNumbers {
    fn issue(&mut self, counter: Counter, number: u64) -> Result<(), String> {
        match self.0.insert(counter.clone(), number) {
            Some(highest) if highest >= number => Err(format!(
                "I20 no number is issued twice: {counter:?} is {number}, and has been {highest}"
            )),
            _ => Ok(()),
        }
    }

    fn issue_if_changed(
        &mut self,
        counter: Counter,
        old: Option<u32>,
        new: u32,
    ) -> Result<(), String> {
        if old == Some(new) {
            return Ok(());
        }
        self.issue(counter, new.into())
    }

    pub(super) fn on_producer_ids(&mut self, first: ProducerId, count: u32) -> Result<(), String> {
        let mut ids = first.get()..first.get() + u64::from(count);
        ids.try_for_each(|id| self.issue(Counter::ProducerId, id))
    }

    pub(super) fn on_image(
        &mut self,
        before: &MetadataImage,
        after: &MetadataImage,
    ) -> Result<(), String> {
        self.issue(Counter::LogIndex, after.applied().index.get())?;

        for (id, new) in after.partitions() {
            let old = before.partition(id);
            let old_epoch = old.map(|old| old.leader_epoch.get());
            self.issue_if_changed(Counter::LeaderEpoch(*id), old_epoch, new.leader_epoch.get())?;
            let old_epoch = old.map(|old| old.partition_epoch.get());
            let counter = Counter::PartitionEpoch(*id);
            self.issue_if_changed(counter, old_epoch, new.partition_epoch.get())?;
        }

        if !before.shards().ptr_eq(after.shards()) {
            for (id, new) in after.shards() {
                let old_epoch = Some(before.shard(*id).epoch.get());
                self.issue_if_changed(Counter::CoordinatorEpoch(*id), old_epoch, new.epoch.get())?;
            }
        }

        for (id, new) in after.groups() {
            let old_epoch = before.group(id).map(|old| old.epoch.get());
            self.issue_if_changed(Counter::GroupEpoch(id.clone()), old_epoch, new.epoch.get())?;
        }

        for (name, new) in after.transactions().iter() {
            let id = new.open.producer();
            let old = before.transactions().by_name(name);
            if old.is_none_or(|old| old.open.producer() != id) {
                self.issue(Counter::TransactionalProducer, id.get())?;
            }
        }
        Ok(())
    }
}
