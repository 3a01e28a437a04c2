//! Keeps backups of the metadata in the object store, from which a lost cluster can be recovered (TS-26).

use std::sync::Arc;
use std::time::Duration;

use quorate_metadata::MetadataImage;
use quorate_quorum::Backup;
use quorate_store::{ObjectStore, Store, StoreError};
use quorate_types::{ClusterId, RaftIndex, Timestamp};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};
use tracing::debug;

use crate::store::duty::{DutyContext, DutyError, DutyPacer};

/// The number of backups that are kept.
const KEPT_BACKUPS: usize = 3;
/// The minimum time between two backups while topics or users keep changing, unless `store-interval` is shorter.
const MIN_INTERVAL: Duration = Duration::from_secs(5);
/// The delay of a controller's first backup, which leaves the CPU to the failover that has elected it.
const FIRST_DELAY: Duration = Duration::from_secs(2);
/// The maximum number of backups that are examined at a time.
const MAX_LISTED: usize = 1_000;

/// The backup that this controller has written last.
struct WrittenBackup {
    image: Arc<MetadataImage>,
    started_at: Instant,
    /// Whether the older backups have been deleted since.
    is_pruned: bool,
}

/// Whether topics, users, ACLs or settings differ, which are backed up without waiting for `store-interval`.
fn has_urgent_change(old: &MetadataImage, new: &MetadataImage) -> bool {
    // `ptr_eq` is a shortcut that skips the comparison of an unchanged map.
    let have_topics_changed = !old.topics().ptr_eq(new.topics()) && old.topics() != new.topics();
    have_topics_changed || old.security() != new.security() || old.config() != new.config()
}

/// Whether `new` should be backed up, given that `old` was backed up `age` ago.
pub(super) fn is_due(old: &MetadataImage, new: &MetadataImage, age: Duration) -> bool {
    old.applied().index != new.applied().index
        && (age >= new.settings().store_interval
            || (age >= MIN_INTERVAL && has_urgent_change(old, new)))
}

pub(super) async fn run(context: DutyContext<'_>) {
    sleep(FIRST_DELAY).await;

    let mut pacer = DutyPacer::new("back up the metadata to the object store");
    let mut last = None;
    loop {
        let result = back_up_if_due(context, &mut last).await;
        pacer
            .pause_after(result.and(prune(context, &mut last).await))
            .await;
    }
}

/// Deletes the old backups, unless that has succeeded since the last backup.
async fn prune(
    context: DutyContext<'_>,
    last: &mut Option<WrittenBackup>,
) -> Result<(), DutyError> {
    if let Some(last) = last
        && !last.is_pruned
        && context.has_shared_store(&context.quorum.image())
    {
        delete_old_backups(context.store, context.cluster_id).await?;
        last.is_pruned = true;
    }
    Ok(())
}

async fn back_up_if_due(
    context: DutyContext<'_>,
    last: &mut Option<WrittenBackup>,
) -> Result<(), DutyError> {
    let image = context.quorum.image();
    let is_needed = last
        .as_ref()
        .is_none_or(|last| is_due(&last.image, &image, last.started_at.elapsed()));
    if !is_needed || !context.has_shared_store(&image) {
        return Ok(());
    }

    let started_at = Instant::now();
    let source = Arc::clone(&image);
    let encoding = spawn_blocking(move || Backup::encode(&source, Timestamp::now()));
    let file = encoding
        .await
        .map_err(|error| DutyError::Other(error.to_string()))?;

    // A backup has the users' password hashes, so it must not end up in an empty mount point.
    context.store.check_marker().await?;
    let index = image.applied().index;
    write_backup(context.store, context.cluster_id, index, file).await?;
    debug!(%index, "backed up the metadata to the object store");
    *last = Some(WrittenBackup {
        image,
        started_at,
        is_pruned: false,
    });
    Ok(())
}

/// Writes a backup under a name that sorts by its log index.
pub(super) async fn write_backup(
    store: &Store,
    cluster_id: ClusterId,
    index: RaftIndex,
    file: Vec<u8>,
) -> Result<(), StoreError> {
    let path = format!("{}/{:020}", Backup::folder(cluster_id), index.get());
    store.put(&path, vec![file.into()]).await
}

pub(super) async fn delete_old_backups(
    store: &Store,
    cluster_id: ClusterId,
) -> Result<(), StoreError> {
    let is_backup = |path: &String| {
        path.rsplit('/')
            .next()
            .is_some_and(|name| name.parse::<u64>().is_ok())
    };

    let mut paths = store
        .list(&Backup::folder(cluster_id), None, MAX_LISTED)
        .await?;
    paths.retain(is_backup);
    paths.truncate(paths.len().saturating_sub(KEPT_BACKUPS));
    if paths.is_empty() {
        return Ok(());
    }
    store.delete(paths).await
}
