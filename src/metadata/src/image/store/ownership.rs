//! Decides which cluster may change the folder of a cluster ID in the object store (TS-31).
//!
//! A copy of a cluster's data directories has the same ID and metadata as the original, so neither can tell them apart. A
//! cluster therefore writes a numbered *claim* to the store every few seconds, after it has committed the claim's random
//! token. A cluster that finds a claim which it has never committed has been overtaken, and stops changing the store.

use std::sync::Arc;
use std::time::Duration;

use quorate_types::{ClusterId, RaftIndex};
use serde::{Deserialize, Serialize};

use crate::image::cluster_uptime::ClusterUptime;

/// The time between two claims of a running cluster.
pub const CLAIM_INTERVAL: Duration = Duration::from_secs(10);
/// The time without a new claim after which a cluster counts as stopped.
pub const CLAIM_TIMEOUT: Duration = Duration::from_secs(25);
/// The uptime during which a cluster that may be a copy deletes nothing, so that its original can return.
pub const DELETION_HOLD: Duration = Duration::from_secs(3_600);

/// The number of writer IDs that are remembered.
const MAX_WRITERS: usize = 256;

/// Identifies the cluster that has written an object or a backup. A cluster takes a new ID whenever it may be a copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WriterId {
    /// Counts the IDs, starting at 1.
    pub number: u32,
    /// The token of the claim that introduced the ID.
    pub token: u64,
}

/// The writer IDs that a cluster and its predecessors have used, oldest first. Cheap to clone.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Writers(Arc<Vec<WriterId>>);

impl Writers {
    /// The ID for new objects.
    pub fn current(&self) -> WriterId {
        self.0.last().copied().unwrap_or_default()
    }

    /// Whether an object with this ID is the cluster's own. IDs that are older than all remembered ones count as its own.
    pub fn contains(&self, writer: WriterId) -> bool {
        let oldest = self.0.first().map_or(1, |oldest| oldest.number);
        writer.number < oldest || self.0.contains(&writer)
    }

    /// These IDs together with those of `other`.
    #[must_use]
    pub fn union(&self, other: &Self) -> Self {
        let mut writers = [self.0.as_slice(), other.0.as_slice()].concat();
        writers.sort_unstable();
        writers.dedup();
        writers.drain(..writers.len().saturating_sub(MAX_WRITERS));
        Self(Arc::new(writers))
    }

    /// These IDs, followed by a new one with this token.
    #[must_use]
    pub fn with_new(&self, token: u64) -> Self {
        let number = self.current().number.saturating_add(1);
        self.union(&Self(Arc::new(vec![WriterId { number, token }])))
    }
}

/// A claim in the metadata.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Claim {
    /// The claim's number. Each is one higher than the last.
    pub generation: u64,
    /// A random number.
    pub token: u64,
    /// Identifies the boot and the data directory of the node that has proposed it. Copying the directory changes it.
    pub host: u64,
    /// The metadata log entry that proposed it.
    pub index: RaftIndex,
}

/// A claim in the store.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StoredClaim {
    /// The claim's number, which is also in its path.
    pub generation: u64,
    /// The token of the [`Claim`].
    pub token: u64,
    /// The IDs under which the claimant has written, by which a recovery recognizes its backups and objects.
    pub writers: Writers,
    /// Set if a recovery has written the claim: the ID of the cluster that owns the objects now (TS-29).
    pub successor: Option<ClusterId>,
}

impl StoredClaim {
    /// The folder of a cluster's claims.
    pub fn folder(cluster: ClusterId) -> String {
        format!("{cluster}/claims")
    }

    /// The path of a claim. The names count down, so that a listing begins with the latest claim.
    pub fn path(cluster: ClusterId, generation: u64) -> String {
        format!("{}/{:020}", Self::folder(cluster), u64::MAX - generation)
    }

    /// The generation of the claim with this path. `None` if that is not the path of a claim.
    pub fn generation_of(path: &str) -> Option<u64> {
        let name = path.rsplit('/').next()?;
        Some(u64::MAX - name.parse::<u64>().ok()?)
    }

    /// The content of the claim's object.
    pub fn encode(&self) -> Vec<u8> {
        crate::codec::encode(self)
    }

    /// Parses the object of a claim. If it is damaged, the result is a claim that no cluster has made.
    pub fn decode(generation: u64, bytes: &[u8]) -> Self {
        Self {
            generation,
            ..crate::codec::decode(bytes).unwrap_or_default()
        }
    }

    fn is(&self, claim: Option<Claim>) -> bool {
        self.successor.is_none()
            && claim.is_some_and(|claim| {
                claim.generation == self.generation && claim.token == self.token
            })
    }
}

/// The cluster that has overtaken this one in the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Rival {
    /// A cluster with the same ID. One of the two was started from a copy of the other's data directories.
    SameId,
    /// A cluster that was recovered from this one.
    Successor(ClusterId),
}

/// A change to the [`StoreOwnership`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum OwnershipChange {
    /// Commits the token of the next claim, before anybody writes it.
    Propose {
        /// See [`Claim::token`].
        token: u64,
        /// See [`Claim::host`].
        host: u64,
        /// Whether the cluster may be a copy, because nothing connects the node to the previous claim.
        has_moved: bool,
    },
    /// Notes that the proposed claim is the latest one in the store.
    Confirm {
        /// Whether the store lets a conditional write replace an existing object.
        lacks_conditional_writes: bool,
    },
    /// Notes that another cluster has overtaken this one. That holds until the next claim is confirmed.
    ReportRival(Rival),
}

/// What the metadata says about the cluster's claims.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StoreOwnership {
    /// Counts the changes. Each change names the version on which it is based.
    pub version: u64,
    /// The last claim that a node has found to be the latest one in the store.
    pub confirmed: Option<Claim>,
    /// The next claim, which may or may not be in the store.
    pub proposed: Option<Claim>,
    /// The IDs under which the cluster has written.
    pub writers: Writers,
    /// Set while the cluster must not change the store.
    pub rival: Option<Rival>,
    /// When the cluster last started in a place where it may be a copy.
    pub moved_at: Option<ClusterUptime>,
    /// The cluster whose objects this one reads without owning them (TS-29).
    pub copy_of: Option<ClusterId>,
    /// Whether the last test of the store's conditional writes has failed.
    pub lacks_conditional_writes: bool,
}

impl StoreOwnership {
    pub(crate) fn is_unset(&self) -> bool {
        *self == Self::default()
    }

    /// Whether `claim` is the confirmed or the proposed claim.
    pub fn has_made(&self, claim: &StoredClaim) -> bool {
        claim.is(self.confirmed) || claim.is(self.proposed)
    }

    /// Whether the cluster has confirmed a claim with a higher number. That says nothing about who has made `claim`.
    pub fn is_past(&self, claim: &StoredClaim) -> bool {
        let generation = self.confirmed.map(|confirmed| confirmed.generation);
        claim.successor.is_none() && Some(claim.generation) < generation
    }

    /// The object that has to be written for the proposed claim. All nodes derive the same one.
    pub fn claim_to_write(&self) -> Option<StoredClaim> {
        self.proposed.map(|claim| StoredClaim {
            generation: claim.generation,
            token: claim.token,
            writers: self.writers.clone(),
            successor: None,
        })
    }

    /// Applies a change of the log entry `index`. Returns `false`, and changes nothing, if it does not fit the state.
    pub fn apply(
        &mut self,
        change: OwnershipChange,
        index: RaftIndex,
        uptime: ClusterUptime,
    ) -> bool {
        match change {
            OwnershipChange::Propose { .. } if self.proposed.is_some() => return false,
            OwnershipChange::Propose {
                token,
                host,
                has_moved,
            } => {
                if has_moved || self.confirmed.is_none() {
                    self.writers = self.writers.with_new(token);
                }
                if has_moved {
                    self.moved_at = Some(uptime);
                }
                self.proposed = Some(Claim {
                    generation: self.confirmed.map_or(1, |last| last.generation + 1),
                    token,
                    host,
                    index,
                });
            }
            OwnershipChange::Confirm { .. } if self.proposed.is_none() => return false,
            OwnershipChange::Confirm {
                lacks_conditional_writes,
            } => {
                self.confirmed = self.proposed.take();
                self.rival = None;
                self.lacks_conditional_writes = lacks_conditional_writes;
            }
            OwnershipChange::ReportRival(rival) => self.rival = Some(rival),
        }
        self.version += 1;
        true
    }

    /// The state of a cluster that is recovered from this one. It has a new ID, and so its own claims.
    pub(crate) fn recovered(&self) -> Self {
        Self {
            writers: self.writers.clone(),
            copy_of: self.copy_of,
            ..Self::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forgotten_writers_count_as_own_and_those_of_a_copy_do_not() {
        let original = (0..300).fold(Writers::default(), |writers, token| writers.with_new(token));
        let copy = original.with_new(1_000);
        let original = original.with_new(2_000);

        assert_eq!(original.0.len(), MAX_WRITERS);
        assert!(original.contains(Writers::default().with_new(0).current()));
        assert!(original.contains(original.current()));
        assert!(!original.contains(copy.current()));
        assert!(!original.contains(copy.with_new(3_000).current()));
    }
}
