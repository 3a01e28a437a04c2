//! I17 for controlled shutdowns (OPS-27): unless its broker insists, a shutdown does not make a writable partition refuse
//! writes while a replica on a running broker is catching up.
//!
//! The controller decides on an image that may be outdated by the time its proposal is applied. A shutdown is therefore
//! checked only if nothing but other such shutdowns has changed the partition since that image.
//!
//! Not verified: the wait for voters, because Raft is not simulated.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_metadata::{BrokerState, Command, DiskState, MetadataImage};
use quorate_types::{BrokerEpoch, NodeId, TopicPartition};

use crate::invariants::i17_move_safety::is_writable;
use crate::invariants::{AppliedEntry, Violation};

/// The controlled shutdowns of a run, by the broker's epoch, which no other registration has.
#[derive(Default)]
pub(crate) struct Shutdowns {
    /// For each broker that wants to stop, the time from which it insists.
    insists_at: BTreeMap<BrokerEpoch, Duration>,
    /// The index of the image on which a controller first proposed the shutdown.
    proposed_at: BTreeMap<BrokerEpoch, usize>,
    /// The indexes of the entries that began a shutdown on which the broker had not insisted.
    voluntary_entries: Vec<usize>,
}

impl Shutdowns {
    pub(crate) fn on_request(&mut self, epoch: BrokerEpoch, insists_at: Duration) {
        self.insists_at.entry(epoch).or_insert(insists_at);
    }

    pub(crate) fn insists(&self, epoch: BrokerEpoch, now: Duration) -> bool {
        self.insists_at.get(&epoch).is_some_and(|at| *at <= now)
    }

    pub(crate) fn on_proposal(&mut self, command: &Command, image: usize) {
        if let Command::BeginControlledShutdown { epoch, .. } = command {
            let first = self.proposed_at.entry(*epoch).or_insert(image);
            *first = image.min(*first);
        }
    }

    /// Checks an entry. `images` are all images before it.
    pub(crate) fn check_entry(
        &mut self,
        entry: &AppliedEntry<'_>,
        images: &[Arc<MetadataImage>],
        now: Duration,
    ) -> Result<(), Violation> {
        let Command::BeginControlledShutdown { node, epoch } = entry.envelope.commands[0] else {
            return Ok(());
        };
        let Some(first) = self.proposed_at.get(&epoch).copied() else {
            return Ok(());
        };
        if self.insists(epoch, now) {
            return Ok(());
        }
        self.voluntary_entries.push(images.len());

        for (id, before) in entry.before.partitions() {
            let (Some(after), Some(topic)) =
                (entry.after.partition(id), entry.after.topic(id.topic_id))
            else {
                continue;
            };
            let became_unwritable =
                is_writable(before, &topic.settings) && !is_writable(after, &topic.settings);
            if !became_unwritable || !self.is_changed_only_by_shutdowns(id, images, first) {
                continue;
            }

            let was_running = |other: &NodeId| {
                images[first..]
                    .iter()
                    .all(|image| self.can_catch_up(image, *other))
            };
            let proposed_on = images[first].partition(id);
            if let Some(other) =
                proposed_on.and_then(|partition| partition.out_of_sync().find(was_running))
            {
                let reason = format!(
                    "I17 controlled shutdowns are safe: node {node} did not wait for node {other}, and the partition refuses \
                     writes: {before:?} became {after:?}"
                );
                return Err((Some(*id), reason));
            }
        }
        Ok(())
    }

    fn is_changed_only_by_shutdowns(
        &self,
        id: &TopicPartition,
        images: &[Arc<MetadataImage>],
        first: usize,
    ) -> bool {
        let state = |index: usize| {
            let image = &images[index];
            let topic = image.topic(id.topic_id);
            (
                image.partition(id),
                topic.map(|topic| topic.settings.min_insync_replicas),
            )
        };
        (first + 1..images.len()).all(|index| {
            state(index - 1) == state(index) || self.voluntary_entries.contains(&index)
        })
    }

    fn can_catch_up(&self, image: &MetadataImage, node: NodeId) -> bool {
        image.broker(node).is_some_and(|broker| {
            (broker.state == BrokerState::Active || broker.starting)
                && broker.disk != DiskState::Full
                && !self.insists_at.contains_key(&broker.epoch)
        })
    }
}
