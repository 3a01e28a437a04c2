//! The parts that all duties in the object store share: proposals, and the pause between two attempts.

use std::time::Duration;

use quorate_metadata::{Command, MetadataImage, Outcome, StoreChange};
use quorate_quorum::QuorumHandle;
use quorate_store::{Store, StoreError, check_claim};
use quorate_types::{ClusterId, Term};
use tokio::time::sleep;
use tracing::{debug, warn};

/// How long the quorum may take to respond.
pub(super) const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval between two checks for work, and the first pause after a failure.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The longest pause after a failure.
const MAX_BACKOFF: Duration = Duration::from_secs(10);

/// The reason why an attempt has failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum DutyError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("{0}")]
    Other(String),
}

/// The controller on whose behalf a duty runs.
#[derive(Clone, Copy)]
pub(super) struct DutyContext<'a> {
    pub(super) quorum: &'a QuorumHandle,
    pub(super) store: &'a Store,
    pub(super) term: Term,
    pub(super) cluster_id: ClusterId,
}

impl DutyContext<'_> {
    /// Whether this node may write backups and delete objects (TS-2, TS-31).
    pub(super) fn may_change_store(self, image: &MetadataImage) -> bool {
        self.store.has_marker() && image.may_write_to_store(self.quorum.node())
    }

    /// Checks that no other cluster has taken the object or folder at `path` from this one (TS-31).
    pub(super) async fn check_claim(self, path: String) -> Result<(), StoreError> {
        check_claim(self.store, &path, || self.quorum.image()).await
    }

    pub(super) async fn propose(self, change: StoreChange) -> Result<(), DutyError> {
        let commands = vec![Command::AlterStore(change)];
        let result = self
            .quorum
            .propose_in_term(self.term, commands, QUORUM_TIMEOUT)
            .await;
        let mut outcomes = result.map_err(|error| DutyError::Other(error.to_string()))?;
        match outcomes.pop() {
            Some(Outcome::Refused(refusal)) => Err(DutyError::Other(refusal.message)),
            _ => Ok(()),
        }
    }
}

/// Spaces the attempts of a duty, and logs the first failure of each series.
pub(super) struct DutyPacer {
    /// Completes the sentence "the controller cannot …".
    action: &'static str,
    failures: u32,
}

impl DutyPacer {
    pub(super) fn new(action: &'static str) -> Self {
        Self {
            action,
            failures: 0,
        }
    }

    /// Waits until the attempt that follows one with this result is due.
    pub(super) async fn pause_after(&mut self, result: Result<(), DutyError>) {
        let Err(error) = result else {
            self.failures = 0;
            return sleep(POLL_INTERVAL).await;
        };

        // The quorum fails whenever its leader changes, which is reported elsewhere.
        if self.failures == 0 && matches!(error, DutyError::Store(_)) {
            warn!(%error, "the controller cannot {}, and keeps trying", self.action);
        } else {
            debug!(%error, "the controller cannot {}", self.action);
        }
        let backoff = POLL_INTERVAL.saturating_mul(2_u32.saturating_pow(self.failures));
        self.failures = self.failures.saturating_add(1);
        sleep(backoff.min(MAX_BACKOFF)).await;
    }
}
