//! Writes the marker, by which the nodes recognize the cluster's store (TS-2).
//!
//! While the store is not in use, a controller that finds no marker writes a new one, so that a wrong `store` setting can
//! be corrected. Nodes that do not share a directory still never find the same marker. Once the store is in use, the marker
//! is never written again: an empty directory in place of an unmounted one must not pass for the store. No marker is
//! ever deleted, because another cluster with the same ID may depend on it.

use std::time::Duration;

use quorate_metadata::StoreChange;
use quorate_store::{ObjectStore, Store, StoreError};
use quorate_types::ClusterId;
use tokio::time::sleep;
use tracing::info;

use crate::store::duty::{DutyContext, DutyError, DutyPacer, QUORUM_TIMEOUT};

/// The interval between two checks that the marker exists.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);

pub(super) async fn run(context: DutyContext<'_>) {
    let mut pacer = DutyPacer::new("write the marker to the object store");
    loop {
        let result = ensure_marker(context).await;
        if result.is_ok() {
            sleep(CHECK_INTERVAL).await;
        }
        pacer.pause_after(result).await;
    }
}

async fn needs_marker(context: DutyContext<'_>) -> Result<bool, StoreError> {
    let image = context.quorum.image();
    let Some(path) = image.marker_path() else {
        return Ok(true);
    };
    if image.store().is_in_use() {
        return Ok(false);
    }

    match context.store.get(&path, 0..1).await {
        Ok(_) => Ok(false),
        Err(StoreError::Missing(_)) => Ok(true),
        Err(error) => Err(error),
    }
}

async fn ensure_marker(context: DutyContext<'_>) -> Result<(), DutyError> {
    if !needs_marker(context).await? {
        return Ok(());
    }

    // The image of a new controller may lack its predecessor's marker, so catch up and look again. The commit index is
    // above that of every earlier controller, which makes it a number that none of them has used.
    let index = context.quorum.confirm_leadership(QUORUM_TIMEOUT).await;
    let index = index.ok_or_else(|| {
        DutyError::Other("the quorum has not confirmed this controller".to_owned())
    })?;
    context.quorum.wait_applied(index).await;
    if !needs_marker(context).await? {
        return Ok(());
    }

    let marker = index.get();
    write_marker(context.store, context.cluster_id, marker).await?;
    context.propose(StoreChange::SetMarker { marker }).await?;
    info!(
        store = context.store.location(),
        marker, "wrote the marker to the object store"
    );
    Ok(())
}

async fn write_marker(store: &Store, cluster_id: ClusterId, marker: u64) -> Result<(), StoreError> {
    // This must match `MetadataImage::marker_path`.
    let path = format!("{cluster_id}/marker-{marker}");
    let text = format!(
        "The nodes of the Quorate cluster {cluster_id} recognize their object store by this file. They stop uploading \
         if it is deleted.\n"
    );
    store.put(&path, vec![text.into()]).await
}
