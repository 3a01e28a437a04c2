//! Deletes the objects of deleted topics that can no longer be restored, and then removes those topics from the image
//! (TS-24, TS-25).
//!
//! A topic never becomes restorable again and its folders are never reused, so even a replaced controller does no harm.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_metadata::{DeletedTopic, DeletionId, StoreChange};
use quorate_store::{ObjectStore, Store, StoreError};
use tokio::time::Instant;
use tracing::info;

use crate::store::duty::{DutyContext, DutyError, DutyPacer};

/// The time between the two passes over a topic's folders. The second one removes the objects that former leaders were
/// still writing during the first. A leader abandons its uploads after a minute without the controller (TS-8).
const SECOND_PASS_DELAY: Duration = Duration::from_secs(120);
/// The maximum number of objects in one listing. Each listing of a directory reads all of it, so this is large.
const MAX_LISTED: usize = 50_000;
/// The maximum number of objects in one deletion, which is also the limit of S3.
const MAX_DELETED: usize = 1_000;

/// The time at which the first pass over each topic has ended.
type FirstPasses = BTreeMap<DeletionId, Instant>;

pub(super) async fn run(context: DutyContext<'_>) {
    let mut pacer = DutyPacer::new("delete the objects of a deleted topic");
    let mut first_passes = FirstPasses::new();
    loop {
        let result = purge_all(context, &mut first_passes).await;
        pacer.pause_after(result).await;
    }
}

/// Takes the next step for each topic. A topic that fails does not hold up the others.
async fn purge_all(
    context: DutyContext<'_>,
    first_passes: &mut FirstPasses,
) -> Result<(), DutyError> {
    let image = context.quorum.image();
    let Some(marker_path) = image.marker_path() else {
        return Ok(());
    };
    if !context.may_change_store(&image) || image.holds_deletions() {
        return Ok(());
    }

    first_passes.retain(|deletion, _| image.store().deleted.contains_key(deletion));
    let deletions = image.store().deleted.iter();
    let expired: Vec<_> = deletions
        .filter(|(_, deleted)| !deleted.remains.is_restorable)
        .map(|(deletion, deleted)| (*deletion, deleted.clone()))
        .collect();
    drop(image);

    let mut result = Ok(());
    for (deletion, deleted) in expired {
        let step = match first_passes.get(&deletion) {
            Some(ended_at) if ended_at.elapsed() < SECOND_PASS_DELAY => Ok(()),
            Some(_) => finish(context, &marker_path, deletion, &deleted).await,
            None => match empty_folders(context.store, deleted.owned_folders(), |folder| {
                context.check_claim(folder)
            })
            .await
            {
                Ok(count) => {
                    info!(topic = %deleted.topic.name, count, "deleted the objects of a deleted topic");
                    first_passes.insert(deletion, Instant::now());
                    Ok(())
                }
                Err(error) => Err(error.into()),
            },
        };
        result = result.and(step);
    }
    result
}

/// Makes the second pass over a topic's folders, and removes the topic from the image.
async fn finish(
    context: DutyContext<'_>,
    marker_path: &str,
    deletion: DeletionId,
    deleted: &DeletedTopic,
) -> Result<(), DutyError> {
    empty_folders(context.store, deleted.owned_folders(), |folder| {
        context.check_claim(folder)
    })
    .await?;
    // The folders would also look empty if the store's directory had just been unmounted.
    context.store.get(marker_path, 0..1).await?;
    context
        .propose(StoreChange::RemoveDeletedTopic { deletion })
        .await
}

/// Deletes all objects in these folders, and returns their number. An object or a folder that fails spares no other.
/// `check` gets the folder before each deletion, and stops it if it fails.
pub(super) async fn empty_folders<F: Future<Output = Result<(), StoreError>>>(
    store: &Store,
    folders: BTreeSet<String>,
    check: impl Fn(String) -> F,
) -> Result<usize, StoreError> {
    let mut count = 0;
    let mut result = Ok(());
    for folder in folders {
        result = result.and(empty_folder(store, &folder, &check, &mut count).await);
    }
    result.map(|()| count)
}

async fn empty_folder<F: Future<Output = Result<(), StoreError>>>(
    store: &Store,
    folder: &str,
    check: impl Fn(String) -> F,
    count: &mut usize,
) -> Result<(), StoreError> {
    loop {
        let paths = store.list(folder, None, MAX_LISTED).await?;
        let mut result = Ok(());
        for chunk in paths.chunks(MAX_DELETED) {
            check(folder.to_owned()).await?;
            result = result.and(store.delete(chunk.to_vec()).await);
        }

        *count += paths.len();
        if result.is_err() || paths.len() < MAX_LISTED {
            return result;
        }
    }
}
