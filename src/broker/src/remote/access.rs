//! Checks that this node can reach the cluster's object store, and reports the result to the quorum (TS-2, TS-31).

use std::time::Duration;

use quorate_metadata::{Command, MetadataImage, StoreAccess, StoreChange};
use quorate_quorum::QuorumHandle;
use quorate_store::{ObjectStore, Store, StoreError};
use quorate_types::Incarnation;
use tokio::time::sleep;
use tracing::{info, warn};

use crate::remote::backups::is_store_ahead;

/// The interval between checks.
const INTERVAL: Duration = Duration::from_secs(30);
/// The interval while the last check has failed, or its report was not applied.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of checks after which a problem is reported again if only its text has changed.
const CHECKS_PER_NEW_TEXT: u32 = 30;

/// Returns the number of the marker if the store has it, and `None` if the image names none yet.
async fn read_marker(store: &Store, image: &MetadataImage) -> Result<Option<u64>, StoreError> {
    match image.marker_path() {
        Some(path) => store.get(&path, 0..1).await.map(|_| image.store().marker),
        // The controller has not written the marker. If the store is the reason, this node should get the same error.
        None => store.list("marker", None, 1).await.map(|_| None),
    }
}

/// Why this node cannot use the store.
enum AccessError {
    Store(StoreError),
    /// The store is ahead of the metadata (TS-31).
    Ahead,
}

/// Like [`read_marker`], but accepts a marker that is new to this process only if the store is not ahead of the metadata.
async fn find_marker(
    store: &Store,
    quorum: &QuorumHandle,
    image: &MetadataImage,
    last_marker: Option<u64>,
) -> Result<Option<u64>, AccessError> {
    // A process that has registered after the index of the store's backups cannot detect this by itself.
    if image.store().is_ahead() {
        return Err(AccessError::Ahead);
    }

    let marker = read_marker(store, image)
        .await
        .map_err(AccessError::Store)?;
    let is_new = marker.is_some() && marker != last_marker;
    if is_new
        && is_store_ahead(store, quorum)
            .await
            .map_err(AccessError::Store)?
    {
        return Err(AccessError::Ahead);
    }
    Ok(marker)
}

/// Checks the store. `last_marker` is the result of the previous check, which an outage of the store does not clear.
async fn check(
    store: &Store,
    quorum: &QuorumHandle,
    image: &MetadataImage,
    last_marker: Option<u64>,
) -> StoreAccess {
    let (marker, problem) = match find_marker(store, quorum, image, last_marker).await {
        Ok(marker) => (marker, None),
        Err(AccessError::Ahead) => (None, Some(StoreAccess::STORE_IS_AHEAD.to_owned())),
        Err(AccessError::Store(StoreError::Failed(why))) => (last_marker, Some(why)),
        Err(AccessError::Store(error)) => (None, Some(error.to_string())),
    };
    let access = StoreAccess {
        location: store.location().to_owned(),
        marker,
        problem,
    };
    access.truncated()
}

/// Whether two reports differ only in the text of their problems.
fn is_same_state(one: &StoreAccess, other: &StoreAccess) -> bool {
    one.location == other.location
        && one.marker == other.marker
        && one.problem.is_some() == other.problem.is_some()
        && one.is_ahead() == other.is_ahead()
}

/// Keeps the image's record of this node's access up to date. Runs until it is dropped.
pub(crate) async fn watch_access(
    store: Option<Store>,
    quorum: QuorumHandle,
    incarnation: Incarnation,
) {
    let node = quorum.node();
    let mut images = quorum.images();
    let _stopped = images
        .wait_for(|image| {
            image
                .broker(node)
                .is_some_and(|broker| broker.incarnation == incarnation)
        })
        .await
        .is_err();

    let mut last_marker = None;
    let mut had_problem = false;
    let mut checks_since_report = 0;
    loop {
        let checked_image = quorum.image();
        let mut access = None;
        if let Some(store) = &store {
            let result = check(store, &quorum, &checked_image, last_marker).await;
            if result.marker != last_marker {
                store.set_marker(result.marker.and(checked_image.marker_path()));
            }
            last_marker = result.marker;
            if had_problem && result.problem.is_none() {
                store.forget_failures();
            }
            had_problem = result.problem.is_some();
            access = Some(result);
        }

        let image = quorum.image();
        let reported = image.store().access.get(&node);
        checks_since_report += 1;
        let is_reported = match (reported, &access) {
            (Some(old), Some(new)) if checks_since_report < CHECKS_PER_NEW_TEXT => {
                is_same_state(old, new)
            }
            _ => reported == access.as_ref(),
        };
        let is_healthy = access
            .as_ref()
            .is_none_or(|access| access.problem.is_none() && access.marker.is_some());

        if !is_reported {
            checks_since_report = 0;
            match access.as_ref().and_then(|access| access.problem.as_ref()) {
                Some(problem) => warn!(problem, "this node cannot use the object store"),
                None if last_marker.is_some() => info!("this node can use the object store"),
                None => {}
            }
            let command = Command::AlterStore(StoreChange::ReportAccess { node, access });
            // The next check repeats the report if the image does not show it.
            let _unknown = quorum.propose(vec![command], PROPOSE_TIMEOUT).await;
        }

        let marker = checked_image.store().marker;
        let is_ahead = checked_image.store().is_ahead();
        let change = async {
            images
                .wait_for(|image| {
                    image.store().marker != marker || image.store().is_ahead() != is_ahead
                })
                .await
                .is_ok()
        };
        tokio::select! {
            true = change => {}
            () = sleep(if is_healthy && is_reported { INTERVAL } else { RETRY_INTERVAL }) => {}
        }
    }
}
