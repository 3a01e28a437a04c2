//! Checks that this node can reach the cluster's object store, and reports the result to the quorum (TS-2).

use std::time::Duration;

use quorate_metadata::{Command, MetadataImage, StoreAccess, StoreChange};
use quorate_quorum::QuorumHandle;
use quorate_store::{ObjectStore, Store, StoreError};
use quorate_types::{Incarnation, NodeId};
use tokio::time::sleep;
use tracing::{info, warn};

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

/// Checks the store. `last_marker` is the result of the previous check, which an outage of the store does not clear.
/// Returns the report, and the marker that this process has found.
async fn check(
    store: &Store,
    node: NodeId,
    image: &MetadataImage,
    last_marker: Option<u64>,
) -> (StoreAccess, Option<u64>) {
    let result = read_marker(store, image).await;
    let is_unreachable = matches!(result, Err(StoreError::Failed(_)));
    let (marker, problem) = match result {
        Ok(marker) => (marker, None),
        Err(StoreError::Failed(why)) => (last_marker, Some(why)),
        Err(error) => (None, Some(error.to_string())),
    };
    let access = StoreAccess {
        location: store.location().to_owned(),
        marker,
        checked_at: image.applied().index,
        problem,
    };

    let mut access = access.truncated();
    if is_unreachable {
        keep_reported_marker(&mut access, image.store().access.get(&node));
    }
    (access, marker)
}

/// Keeps the marker of an earlier process in the report of one that cannot reach the same store. Only the report has it,
/// so this process still changes nothing in the store.
fn keep_reported_marker(access: &mut StoreAccess, reported: Option<&StoreAccess>) {
    if let Some(reported) = reported
        && reported.location == access.location
    {
        access.marker = access.marker.or(reported.marker);
    }
}

/// The log index as of which a node must have checked the store and reported the result: that of its own registration, or
/// of any later one while topics use the store. A new process thus learns whether the store or its own setting is at fault.
fn required_check(image: &MetadataImage, node: NodeId) -> u64 {
    let is_in_use = !image.store().logs.is_empty();
    let brokers = image.brokers().iter();
    let brokers = brokers.filter(|(other, _)| is_in_use || **other == node);
    brokers
        .map(|(_, broker)| broker.epoch.get())
        .max()
        .unwrap_or(0)
}

/// Whether two reports differ only in the text of their problems, and in the time of their checks.
fn is_same_state(one: &StoreAccess, other: &StoreAccess) -> bool {
    one.location == other.location
        && one.marker == other.marker
        && one.problem.is_some() == other.problem.is_some()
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
            let (result, marker) = check(store, node, &checked_image, last_marker).await;
            if marker != last_marker {
                store.set_marker(marker.and(checked_image.marker_path()));
            }
            last_marker = marker;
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
            (Some(old), Some(new)) => {
                is_same_state(old, new)
                    && old.checked_at.get() >= required_check(&image, node)
                    && (old.problem == new.problem || checks_since_report < CHECKS_PER_NEW_TEXT)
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
                None if last_marker.is_some() && image.store_confirmed_at(node).is_none() => {
                    info!("this node can use the object store")
                }
                None => {}
            }
            let command = Command::AlterStore(StoreChange::ReportAccess { node, access });
            // The next check repeats the report if the image does not show it.
            let _unknown = quorum.propose(vec![command], PROPOSE_TIMEOUT).await;
        }

        let marker = checked_image.store().marker;
        let checked_at = checked_image.applied().index.get();
        let change = async {
            images
                .wait_for(|image| {
                    image.store().marker != marker
                        || (store.is_some() && required_check(image, node) > checked_at)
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
