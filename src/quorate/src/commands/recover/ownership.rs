//! Takes over a cluster's objects only if it has stopped, and keeps it from changing the store if it returns (TS-29).

use std::time::Duration;

use quorate_metadata::{CLAIM_TIMEOUT, MetadataImage, StoredClaim};
use quorate_replication::{find_owner, write_claim};
use quorate_types::ClusterId;
use tokio::time::{Instant, sleep};

use crate::commands::recover::store::RecoveryStore;
use crate::failure::{Failure, Outcome};
use crate::output;

/// The interval at which a cluster's claim is read while waiting for a newer one.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The cluster that owns the objects of a cluster now: that cluster itself, or the last one that was recovered from it.
pub(super) struct Owner {
    pub(super) cluster: ClusterId,
    /// Its latest claim. `None` if it has never run with this store.
    claim: Option<StoredClaim>,
}

impl Owner {
    pub(super) async fn of(store: &RecoveryStore, cluster: ClusterId) -> Result<Self, Failure> {
        let result = find_owner(store.client(), cluster).await;
        let (cluster, claim) = result.map_err(|error| store.failure(&error))?;
        Ok(Self { cluster, claim })
    }

    /// Whether the owner's latest claim is in this image, which thus shows its last seconds.
    pub(super) fn ends_with(&self, image: &MetadataImage) -> bool {
        let ownership = &image.store().ownership;
        self.claim
            .as_ref()
            .is_none_or(|claim| ownership.has_made(claim))
    }

    pub(super) fn has_run(&self) -> bool {
        self.claim.is_some()
    }

    /// Whether the owner still renews its claim. It takes [`CLAIM_TIMEOUT`] to find that it does not.
    pub(super) async fn is_running(&self, store: &RecoveryStore) -> Result<bool, Failure> {
        if !self.has_run() {
            return Ok(false);
        }

        output::notice(format!(
            "Watching the object store for {} s, to see whether cluster {} still runs somewhere.",
            CLAIM_TIMEOUT.as_secs(),
            self.cluster
        ));
        let deadline = Instant::now() + CLAIM_TIMEOUT;
        while Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
            if store.latest_claim(self.cluster).await? != self.claim {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The refusal to take over the objects of an owner that is running.
    pub(super) fn refusal(&self) -> Failure {
        let what = format!(
            "cannot take over cluster {}; nothing was changed",
            self.cluster
        );
        Failure::new(what, "it is still running, and uses the object store").hint(
            "stop it or revoke its access to the store first, or omit --take-over to make a copy",
        )
    }

    /// Writes the owner's last claim, which names its successor. This fails if the owner has renewed its claim meanwhile.
    pub(super) async fn replace(&self, store: &RecoveryStore, successor: ClusterId) -> Outcome {
        let previous = self.claim.clone().unwrap_or_default();
        let claim = StoredClaim {
            generation: previous.generation.saturating_add(1),
            successor: Some(successor),
            ..previous
        };

        let result = write_claim(store.client(), self.cluster, &claim).await;
        result.map_err(|error| store.failure(&error))?;
        if store.latest_claim(self.cluster).await? == Some(claim) {
            Ok(())
        } else {
            Err(self.refusal())
        }
    }
}
