//! The newest epoch of each producer ID (KIP-360). The quorum allocates each epoch to one client
//! only, so that no two clients write with the same ID and epoch.
//!
//! An ID is tracked only once its epoch has been bumped. An untracked ID is at epoch 0, unless it was evicted to bound
//! the memory use, in which case its epoch is unknown (M9). Each ID also encodes its *owner*, the user that obtained it.

use imbl::OrdMap;
use quorate_types::{ProducerEpoch, ProducerId, ProducerOwner};
use serde::{Deserialize, Serialize};

use crate::image::broker::is_zero;

/// The maximum number of tracked IDs. Beyond it, the lowest ID of the owner with the most IDs is evicted (SEC-31).
const MAX_TRACKED_IDS: usize = 100_000;

/// The epoch of an ID that has run out of epochs. No batch can carry it, so every batch with that ID is fenced.
pub(crate) const EXHAUSTED_EPOCH: ProducerEpoch = ProducerEpoch::new(ProducerEpoch::LAST.get() + 1);

/// The newest epoch of each ID for which an epoch above 0 was allocated.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct ProducerEpochs {
    by_id: OrdMap<ProducerId, ProducerEpoch>,
    /// The number of IDs in `by_id`, for each owner that has any.
    counts: OrdMap<ProducerOwner, usize>,
    /// For each owner, the ID just above its highest evicted one. A lower ID that is not in `by_id` may have been
    /// evicted, so its epoch is unknown.
    evicted_below: OrdMap<ProducerOwner, ProducerId>,
    /// The first serial number since the last recovery. The newest epoch of any earlier ID is unknown, because a lost entry
    /// may have allocated it. Its epoch in `by_id` still fences older ones (OPS-33).
    first_known_serial: u64,
}

/// [`ProducerEpochs`] as stored in snapshots.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct StoredProducerEpochs {
    epochs: Vec<(ProducerId, ProducerEpoch)>,
    /// The eviction bound for IDs without an owner.
    evicted_below: ProducerId,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    evicted_by_owner: Vec<(ProducerOwner, ProducerId)>,
    #[serde(default, skip_serializing_if = "is_zero")]
    first_known_serial: u64,
}

impl StoredProducerEpochs {
    pub(crate) fn is_empty(&self) -> bool {
        self.epochs.is_empty()
            && self.evicted_below == ProducerId::ZERO
            && self.evicted_by_owner.is_empty()
            && self.first_known_serial == 0
    }
}

impl From<&ProducerEpochs> for StoredProducerEpochs {
    fn from(epochs: &ProducerEpochs) -> Self {
        let mut by_owner = epochs.evicted_below.clone();

        Self {
            epochs: epochs
                .by_id
                .iter()
                .map(|(id, epoch)| (*id, *epoch))
                .collect(),
            evicted_below: by_owner.remove(&ProducerOwner::NOBODY).unwrap_or_default(),
            evicted_by_owner: by_owner.into_iter().collect(),
            first_known_serial: epochs.first_known_serial,
        }
    }
}

impl From<StoredProducerEpochs> for ProducerEpochs {
    fn from(stored: StoredProducerEpochs) -> Self {
        let mut epochs = Self {
            evicted_below: stored.evicted_by_owner.into_iter().collect(),
            first_known_serial: stored.first_known_serial,
            ..Self::default()
        };
        if stored.evicted_below != ProducerId::ZERO {
            epochs
                .evicted_below
                .insert(ProducerOwner::NOBODY, stored.evicted_below);
        }

        for (id, epoch) in stored.epochs {
            epochs.insert(id, epoch);
        }
        epochs
    }
}

impl ProducerEpochs {
    /// The newest epoch of the ID, or 0 if it is unknown.
    pub(crate) fn of(&self, id: ProducerId) -> ProducerEpoch {
        self.by_id.get(&id).copied().unwrap_or_default()
    }

    /// Treats the newest epochs of all IDs with a lower serial number as unknown.
    pub(crate) fn forget_below(&mut self, serial: u64) {
        self.first_known_serial = serial;
    }

    /// Whether the ID's epoch is unknown, because the ID may have been evicted or is from before a recovery.
    pub(crate) fn is_forgotten(&self, id: ProducerId) -> bool {
        if id.serial() < self.first_known_serial {
            return true;
        }

        let below = id.owner().and_then(|owner| self.evicted_below.get(&owner));
        below.is_some_and(|below| id < *below) && !self.by_id.contains_key(&id)
    }

    pub(crate) fn set(&mut self, id: ProducerId, epoch: ProducerEpoch) {
        assert!(
            epoch > self.of(id),
            "epoch {epoch} of producer {id} must not be allocated twice"
        );

        self.insert(id, epoch);
        if self.by_id.len() > MAX_TRACKED_IDS {
            self.forget_one();
        }
    }

    fn insert(&mut self, id: ProducerId, epoch: ProducerEpoch) {
        if self.by_id.insert(id, epoch).is_none()
            && let Some(owner) = id.owner()
        {
            *self.counts.entry(owner).or_default() += 1;
        }
    }

    /// Evicts the lowest ID of the owner that has the most IDs.
    fn forget_one(&mut self) {
        let Some((&owner, &count)) = self.counts.iter().max_by_key(|(_, count)| **count) else {
            return;
        };
        let Some((&lowest, _)) = self.by_id.range(ProducerId::idempotent(owner, 0)..).next() else {
            return;
        };

        self.by_id.remove(&lowest);
        if count == 1 {
            self.counts.remove(&owner);
        } else {
            self.counts.insert(owner, count - 1);
        }

        let below = self.evicted_below.entry(owner).or_default();
        *below = lowest.next().max(*below);
    }
}

#[cfg(test)]
mod tests {
    use quorate_types::ErrorCode;

    use super::*;
    use crate::test_cluster::Cluster;
    use crate::{Command, MetadataImage, Outcome, Refusal};

    fn bump(cluster: &mut Cluster, id: u64, epoch: u16) -> Result<(u64, u16), ErrorCode> {
        let bump = Command::BumpProducerEpoch {
            id: ProducerId::new(id),
            epoch: ProducerEpoch::new(epoch),
        };
        match cluster.run(bump) {
            Outcome::ProducerEpoch { id, epoch } => Ok((id.get(), epoch.get())),
            Outcome::Refused(Refusal { code, .. }) => Err(code),
            other => panic!("{other:?}"),
        }
    }

    fn newest(image: &MetadataImage, id: u64) -> u16 {
        image.producer_epoch(ProducerId::new(id)).get()
    }

    #[test]
    fn an_epoch_is_allocated_once_to_a_client_that_knows_the_newest_one() {
        let mut cluster = Cluster::default();
        cluster.run(Command::AllocateProducerIds { count: 2 });
        assert_eq!(bump(&mut cluster, 0, 0), Ok((0, 1)));
        for stale_or_invented in [0, 2, 7] {
            let refused = bump(&mut cluster, 0, stale_or_invented);
            assert_eq!(refused, Err(ErrorCode::InvalidProducerEpoch));
        }
        assert_eq!(bump(&mut cluster, 0, 1), Ok((0, 2)));
        assert_eq!(bump(&mut cluster, 2, 0), Err(ErrorCode::UnknownProducerId));
        let read = MetadataImage::decode(&cluster.image.encode()).unwrap();
        assert_eq!((newest(&read, 0), newest(&read, 1)), (2, 0));
    }

    #[test]
    fn an_id_without_epochs_left_is_closed_and_replaced() {
        let mut cluster = Cluster::default();
        cluster.run(Command::AllocateProducerIds { count: 5 });
        for epoch in 0..32_767 {
            assert_eq!(bump(&mut cluster, 3, epoch), Ok((3, epoch + 1)));
        }
        assert_eq!(bump(&mut cluster, 3, 32_767), Ok((5, 0)));
        assert_eq!(newest(&cluster.image, 3), 32_768);
        for epoch in [32_767, 32_768] {
            let refused = bump(&mut cluster, 3, epoch);
            assert_eq!(refused, Err(ErrorCode::InvalidProducerEpoch));
        }
        assert_eq!(bump(&mut cluster, 5, 0), Ok((5, 1)));
    }

    #[test]
    fn an_id_whose_epochs_are_forgotten_is_replaced() {
        let mut cluster = Cluster::default();
        let kept = MAX_TRACKED_IDS as u64;
        cluster.image.next_producer_id = kept + 2;
        let epochs = &mut cluster.image.producer_epochs;
        for id in 1..=kept {
            epochs.set(ProducerId::new(id), ProducerEpoch::new(1));
        }
        assert_eq!(bump(&mut cluster, kept + 1, 0), Ok((kept + 1, 1)));
        // The epochs of IDs 0 and 1 are forgotten.
        assert_eq!(bump(&mut cluster, 0, 0), Ok((kept + 2, 0)));
        assert_eq!(bump(&mut cluster, 1, 0), Ok((kept + 3, 0)));
        assert_eq!(bump(&mut cluster, 2, 1), Ok((2, 2)));
        let read = MetadataImage::decode(&cluster.image.encode()).unwrap();
        assert_eq!(read, cluster.image);
    }

    #[test]
    fn an_owner_with_many_ids_displaces_only_its_own() {
        let mut cluster = Cluster::default();
        let kept = MAX_TRACKED_IDS as u64;
        cluster.image.next_producer_id = kept + 2;
        let bob = |serial| ProducerId::idempotent(ProducerOwner::from_hash(1), serial);
        let eve = |serial| ProducerId::idempotent(ProducerOwner::from_hash(2), serial);
        assert_eq!(bump(&mut cluster, bob(1).get(), 0), Ok((bob(1).get(), 1)));

        for serial in 2..kept + 2 {
            cluster
                .image
                .producer_epochs
                .set(eve(serial), ProducerEpoch::new(1));
        }

        assert_eq!(newest(&cluster.image, bob(1).get()), 1);
        assert_eq!(bump(&mut cluster, bob(0).get(), 0), Ok((bob(0).get(), 1)));
        assert_eq!(
            bump(&mut cluster, eve(2).get(), 1),
            Ok((eve(kept + 2).get(), 0))
        );
        let read = MetadataImage::decode(&cluster.image.encode()).unwrap();
        assert_eq!(read, cluster.image);
    }
}
