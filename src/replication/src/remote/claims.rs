//! Renews a cluster's claim to its folder in the object store, and detects a second cluster with the same ID (TS-31).
//!
//! Each claim takes three steps: the quorum commits its token, a node creates its object, and the quorum notes that it was
//! the latest one in the store. Every step follows from the image, so any node can take the next one.

#[cfg(test)]
mod tests;

use std::time::Duration;

use quorate_metadata::{
    CLAIM_TIMEOUT, MetadataImage, OwnershipChange, Rival, StoreOwnership, StoredClaim,
};
use quorate_types::ClusterId;

use crate::remote::store::{Creation, ObjectStore, StoreError};

/// The number of claims that are listed. If there are that many, the older ones are deleted.
const MAX_LISTED: usize = 12;
/// The number of claims that a deletion leaves, so that a reader still finds the one that it has just listed.
const KEPT_CLAIMS: usize = 3;
/// A cluster cannot be recovered more often than this (OPS-33).
const MAX_SUCCESSORS: usize = 500;
/// More than the size of any claim, in bytes.
const MAX_CLAIM_BYTES: u64 = 1 << 16;
/// The number of claims after which the store's conditional writes are tested again.
const CLAIMS_PER_TEST: u64 = 60;

/// The most that the time between two reads adds to a wait. During an outage of the store, no cluster can renew its claim.
const MAX_WATCHED_STEP: Duration = Duration::from_secs(3);

/// The latest claim in the store, and the paths of the newest claims.
async fn list_claims(
    store: &impl ObjectStore,
    cluster: ClusterId,
) -> Result<(Option<StoredClaim>, Vec<String>), StoreError> {
    let folder = StoredClaim::folder(cluster);
    let paths = store.list(&folder, None, MAX_LISTED).await?;
    for path in &paths {
        if let Some(generation) = StoredClaim::generation_of(path) {
            let bytes = store.get(path, 0..MAX_CLAIM_BYTES).await?;
            return Ok((Some(StoredClaim::decode(generation, &bytes)), paths));
        }
    }
    Ok((None, paths))
}

/// Reads the latest claim to a cluster's folder. `None` if there is none.
///
/// # Errors
/// [`StoreError`].
pub async fn latest_claim(
    store: &impl ObjectStore,
    cluster: ClusterId,
) -> Result<Option<StoredClaim>, StoreError> {
    Ok(list_claims(store, cluster).await?.0)
}

/// Writes a claim unless the store has one with its number.
///
/// # Errors
/// [`StoreError::Failed`].
pub async fn write_claim(
    store: &impl ObjectStore,
    cluster: ClusterId,
    claim: &StoredClaim,
) -> Result<Creation, StoreError> {
    let path = StoredClaim::path(cluster, claim.generation);
    store.create(&path, vec![claim.encode().into()]).await
}

/// Follows the successors of a cluster to the one that owns its objects now. Returns that cluster and its latest claim.
///
/// # Errors
/// [`StoreError`].
pub async fn find_owner(
    store: &impl ObjectStore,
    mut cluster: ClusterId,
) -> Result<(ClusterId, Option<StoredClaim>), StoreError> {
    let mut claim = latest_claim(store, cluster).await?;
    for _ in 0..MAX_SUCCESSORS {
        let Some(successor) = claim.as_ref().and_then(|claim| claim.successor) else {
            break;
        };
        cluster = successor;
        claim = latest_claim(store, cluster).await?;
    }
    Ok((cluster, claim))
}

/// Checks that this cluster owns the object or folder at `path`, which begins with the ID of the cluster that has written
/// it. Call this right before a deletion, because the image of a node that was paused or cut off may not show a rival yet.
/// `current_image` returns the node's newest image.
///
/// # Errors
/// [`StoreError::Failed`] if the latest claim to the path is not the cluster's, or the error of a request.
pub async fn check_claim<I: AsRef<MetadataImage>>(
    store: &impl ObjectStore,
    path: &str,
    current_image: impl Fn() -> I,
) -> Result<(), StoreError> {
    let folder = path.split('/').next().unwrap_or_default();
    if let Ok(cluster) = folder.parse()
        && let (owner, Some(claim)) = find_owner(store, cluster).await?
    {
        // The cluster may have made further claims during the requests.
        let image = current_image();
        let ownership = &image.as_ref().store().ownership;
        if image.as_ref().cluster_id() == Some(owner)
            && ownership.rival.is_none()
            && (ownership.has_made(&claim) || ownership.is_past(&claim))
        {
            return Ok(());
        }
    }
    Err(StoreError::Failed(format!(
        "the latest claim to its folder {folder} is not this cluster's"
    )))
}

/// What a node knows when it takes a step.
#[derive(Debug, Clone, Copy)]
pub struct ClaimState<'a> {
    /// The cluster's ID.
    pub cluster: ClusterId,
    /// The ownership in an image that has the registration of this process.
    pub ownership: &'a StoreOwnership,
    /// [`MetadataImage::has_claim_for`] this node.
    pub has_claim: bool,
    /// A random number, which becomes the token if the step proposes a claim.
    pub token: u64,
    /// Monotonic time.
    pub now: Duration,
}

/// The result of a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClaimStep {
    /// The node has to propose this change, based on the version of the ownership in the step's state.
    Propose(OwnershipChange),
    /// The next step can follow at once.
    Continue,
    /// The cluster may not claim the store now.
    Wait,
}

/// The latest claim in the store, while a process waits for it to change.
#[derive(Debug)]
struct WatchedClaim {
    claim: Option<StoredClaim>,
    /// When it was last read.
    read_at: Duration,
    /// For how long it has been watched.
    duration: Duration,
}

/// One process's part in renewing the claim.
#[derive(Debug)]
pub struct Claimant {
    /// See [`Claim::host`](quorate_metadata::Claim::host).
    host: u64,
    watched: Option<WatchedClaim>,
    /// Whether this process has seen no new claim for [`CLAIM_TIMEOUT`].
    has_waited: bool,
    /// The token of the last claim that this process has tried to write.
    last_written: Option<u64>,
    /// The paths of claims that are no longer needed.
    old_claims: Vec<String>,
    /// The result of this process's last test of the store.
    lacks_conditional_writes: Option<bool>,
}

impl Claimant {
    /// Creates the claimant of a process. `host` identifies the machine's boot and the data directory.
    pub fn new(host: u64) -> Self {
        Self {
            host,
            watched: None,
            has_waited: false,
            last_written: None,
            old_claims: Vec::new(),
            lacks_conditional_writes: None,
        }
    }

    /// The paths of the claims that may be deleted. The caller deletes them in the background, because a store that is slow
    /// to delete must not delay the next claim.
    pub fn take_old_claims(&mut self) -> Vec<String> {
        std::mem::take(&mut self.old_claims)
    }

    /// Takes the next step toward a new confirmed claim.
    ///
    /// # Errors
    /// [`StoreError`]. The step can be repeated.
    pub async fn step(
        &mut self,
        store: &impl ObjectStore,
        state: ClaimState<'_>,
    ) -> Result<ClaimStep, StoreError> {
        let ownership = state.ownership;
        let proposed = ownership.claim_to_write();
        let is_written = proposed
            .as_ref()
            .is_some_and(|claim| self.last_written == Some(claim.token));

        // A running cluster need not look before it writes, because the write fails if another claim has its number.
        let is_routine =
            state.has_claim && ownership.rival.is_none() && !ownership.lacks_conditional_writes;
        let mut has_moved = false;
        if is_written || !is_routine {
            let (latest, mut paths) = list_claims(store, state.cluster).await?;
            let is_foreign = latest
                .as_ref()
                .is_some_and(|claim| !ownership.has_made(claim));
            let is_same_host = ownership
                .confirmed
                .is_none_or(|claim| claim.host == self.host);
            has_moved = is_foreign || !(state.has_claim || is_same_host);

            if is_foreign && let Some(step) = self.check_for_rival(ownership, latest.as_ref()) {
                return Ok(step);
            }
            if has_moved && !self.has_waited_for(latest.clone(), state.now) {
                return Ok(ClaimStep::Wait);
            }

            // A write that has failed may need the space, and a store that is full is emptied only with a claim.
            let is_stuck = is_written && latest != proposed;
            if paths.len() == MAX_LISTED || is_stuck {
                let kept = if is_stuck { 1 } else { KEPT_CLAIMS };
                self.old_claims = paths.split_off(kept.min(paths.len()));
            }
            if let Some(claim) = &proposed
                && latest == proposed
            {
                return self.confirm(store, state.cluster, claim).await;
            }
        }

        let Some(claim) = proposed else {
            return Ok(ClaimStep::Propose(OwnershipChange::Propose {
                token: state.token,
                host: self.host,
                has_moved,
            }));
        };
        self.last_written = Some(claim.token);
        write_claim(store, state.cluster, &claim).await?;
        // A store whose listings lag must not cause a busy loop.
        Ok(if is_written {
            ClaimStep::Wait
        } else {
            ClaimStep::Continue
        })
    }

    /// Judges a latest claim that is not in the image. Returns `None` if it may be an earlier claim of this cluster, in a
    /// store that was restored or is a lagging replica.
    fn check_for_rival(
        &mut self,
        ownership: &StoreOwnership,
        latest: Option<&StoredClaim>,
    ) -> Option<ClaimStep> {
        let latest = latest?;
        let watched = self
            .watched
            .as_ref()
            .and_then(|watched| watched.claim.as_ref());
        let is_advancing = watched.is_some_and(|claim| claim.generation < latest.generation);
        if ownership.rival.is_none() && ownership.is_past(latest) && !is_advancing {
            return None;
        }

        self.has_waited = false;
        let rival = latest.successor.map_or(Rival::SameId, Rival::Successor);
        if ownership.rival == Some(rival) {
            self.watched = None;
            return Some(ClaimStep::Wait);
        }
        Some(ClaimStep::Propose(OwnershipChange::ReportRival(rival)))
    }

    /// Whether the latest claim has stayed the same for [`CLAIM_TIMEOUT`], so that no other cluster seems to run.
    fn has_waited_for(&mut self, latest: Option<StoredClaim>, now: Duration) -> bool {
        self.watched.take_if(|watched| watched.claim != latest);
        let watched = self.watched.get_or_insert(WatchedClaim {
            claim: latest,
            read_at: now,
            duration: Duration::ZERO,
        });
        watched.duration += now.saturating_sub(watched.read_at).min(MAX_WATCHED_STEP);
        watched.read_at = now;

        self.has_waited |= watched.duration >= CLAIM_TIMEOUT;
        self.has_waited
    }

    /// Finishes a claim that is the latest one in the store.
    async fn confirm(
        &mut self,
        store: &impl ObjectStore,
        cluster: ClusterId,
        claim: &StoredClaim,
    ) -> Result<ClaimStep, StoreError> {
        let lacks_conditional_writes = match self.lacks_conditional_writes {
            Some(result) if !claim.generation.is_multiple_of(CLAIMS_PER_TEST) => result,
            _ => write_claim(store, cluster, claim).await? == Creation::Created,
        };
        self.lacks_conditional_writes = Some(lacks_conditional_writes);

        self.watched = None;
        Ok(ClaimStep::Propose(OwnershipChange::Confirm {
            lacks_conditional_writes,
        }))
    }
}
