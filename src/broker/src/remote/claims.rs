//! Runs this node's [`Claimant`] (TS-31).
//!
//! Every node that can reach the store is able to renew the cluster's claim, so one node's wrong credentials cannot make
//! the cluster look stopped. The nodes take turns by their IDs, and usually only the first of them sends any request.

use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use quorate_metadata::{
    CLAIM_INTERVAL, Command, MetadataImage, Outcome, OwnershipChange, Rival, StoreChange,
};
use quorate_quorum::QuorumHandle;
use quorate_replication::{ClaimState, ClaimStep, Claimant};
use quorate_store::{ObjectStore, Store};
use quorate_types::NodeId;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, error, info};

/// How much longer each node waits than the one before it.
const TURN_DELAY: Duration = Duration::from_millis(500);
/// The number of nodes that wait for different times. Even the last must renew the claim well before it times out.
const MAX_TURNS: usize = 10;
/// The pause after a step that has failed or has to wait.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The polling interval until this process has found the marker.
const MARKER_INTERVAL: Duration = Duration::from_millis(250);
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether a claim is under way, or a process needs one before it may write.
fn is_urgent(image: &MetadataImage) -> bool {
    let ownership = &image.store().ownership;
    let mut nodes = image.brokers().keys();
    ownership.rival.is_none()
        && (ownership.proposed.is_some() || nodes.any(|node| !image.has_claim_for(*node)))
}

/// How long this node leaves a step to the nodes with lower IDs.
fn turn_delay(image: &MetadataImage, node: NodeId) -> Duration {
    let earlier = image.store().access.range(..node);
    let able =
        earlier.filter(|(other, access)| image.is_active(**other) && access.problem.is_none());
    TURN_DELAY * able.take(MAX_TURNS).count() as u32
}

/// Renews the cluster's claim to the store. `host` identifies the machine's boot and the data directory. Runs until it is
/// dropped.
pub(crate) async fn renew_claims(store: Option<Store>, quorum: QuorumHandle, host: u64) {
    let Some(store) = store else {
        return std::future::pending().await;
    };
    let node = quorum.node();
    let mut images = quorum.images();
    let mut claimant = Claimant::new(host);
    let mut deletions = JoinSet::new();
    let mut is_next_step_due = false;
    loop {
        // A process looks for the marker only once the image has its registration.
        while !store.has_marker() {
            sleep(MARKER_INTERVAL).await;
        }

        let image = quorum.image();
        let version = image.store().ownership.version;
        let was_urgent = is_urgent(&image);
        let delay = match (was_urgent, is_next_step_due) {
            (true, true) => Duration::ZERO,
            (true, false) => turn_delay(&image, node),
            (false, _) => turn_delay(&image, node) + CLAIM_INTERVAL,
        };
        drop(image);

        let change = images.wait_for(|image| {
            image.store().ownership.version != version || is_urgent(image) != was_urgent
        });
        match timeout(delay, change).await.map(|result| result.is_ok()) {
            Ok(true) => is_next_step_due = false,
            Ok(false) => return std::future::pending().await,
            Err(_elapsed) => {
                is_next_step_due =
                    take_steps(&mut claimant, &mut deletions, &store, &quorum, version).await;
            }
        }
    }
}

/// Takes steps until the ownership has a later version than `version`. Returns whether this node has changed it.
async fn take_steps(
    claimant: &mut Claimant,
    deletions: &mut JoinSet<()>,
    store: &Store,
    quorum: &QuorumHandle,
    version: u64,
) -> bool {
    loop {
        let image = quorum.image();
        let ownership = image.store().ownership.clone();
        let Some(cluster) = image.cluster_id() else {
            return false;
        };
        if ownership.version != version || !store.has_marker() {
            return false;
        }
        let state = ClaimState {
            cluster,
            ownership: &ownership,
            has_claim: image.has_claim_for(quorum.node()),
            token: RandomState::new().hash_one(Instant::now()),
            now: quorum.started().elapsed(),
        };
        drop(image);

        // An empty mount point has no claims, and must not get any.
        let step = match store.check_marker().await {
            Ok(()) => claimant.step(store, state).await,
            Err(error) => Err(error),
        };
        delete_old_claims(claimant, deletions, store);
        match step {
            Ok(ClaimStep::Continue) => continue,
            Ok(ClaimStep::Wait) if ownership.rival.is_some() => return false,
            Ok(ClaimStep::Wait) => {}
            Ok(ClaimStep::Propose(change)) => {
                if propose(quorum, version, change).await {
                    return true;
                }
            }
            Err(error) => debug!(%error, "cannot renew the claim to the object store"),
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Starts to delete the old claims, unless the previous deletion is still running. They are found again if that fails.
fn delete_old_claims(claimant: &mut Claimant, deletions: &mut JoinSet<()>, store: &Store) {
    let paths = claimant.take_old_claims();
    deletions.try_join_next();
    if !paths.is_empty() && deletions.is_empty() {
        let store = store.clone();
        deletions.spawn(async move {
            let _failed = store.delete(paths).await;
        });
    }
}

/// Proposes a change. Returns whether it was applied, and this node's image shows it.
async fn propose(quorum: &QuorumHandle, version: u64, change: OwnershipChange) -> bool {
    let command = Command::AlterStore(StoreChange::AlterOwnership { version, change });
    let outcomes = quorum.propose(vec![command], PROPOSE_TIMEOUT).await;
    if !matches!(outcomes.as_deref(), Ok([Outcome::Done])) {
        return false;
    }

    match change {
        OwnershipChange::ReportRival(Rival::SameId) => {
            error!(
                "another cluster with this ID uses the object store, so this one stops changing it"
            );
        }
        OwnershipChange::ReportRival(Rival::Successor(successor)) => {
            error!(%successor, "another cluster has taken over this one's objects, so this one stops changing the object store");
        }
        OwnershipChange::Propose {
            has_moved: true, ..
        } => info!(
            "no other cluster with this ID seems to use the object store, so this one claims it"
        ),
        _ => {}
    }

    let mut images = quorum.images();
    let change = images.wait_for(|image| image.store().ownership.version != version);
    timeout(PROPOSE_TIMEOUT, change).await.is_ok()
}
