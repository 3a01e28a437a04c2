//! Keeps backups of the metadata in the object store, from which a lost cluster can be recovered (TS-26).

use std::sync::Arc;
use std::time::Duration;

use quorate_macros::boxed;
use quorate_metadata::{MetadataImage, WriterId};
use quorate_quorum::{Backup, QuorumHandle};
use quorate_store::{ObjectStore, Store, StoreError, check_claim};
use quorate_types::{ClusterId, ErrorCode, RequestError, Timestamp};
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

/// Whether topics, users, ACLs, schemas, settings or writer IDs differ, which are backed up without waiting for `store-interval`.
fn has_urgent_change(old: &MetadataImage, new: &MetadataImage) -> bool {
    // `ptr_eq` is a shortcut that skips the comparison of an unchanged map.
    let have_topics_changed = !old.topics().ptr_eq(new.topics()) && old.topics() != new.topics();
    have_topics_changed
        || old.security() != new.security()
        || old.schemas().revision() != new.schemas().revision()
        || old.config() != new.config()
        || old.topic_defaults() != new.topic_defaults()
        || old.store().ownership.writers != new.store().ownership.writers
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
    let image = context.quorum.image();
    if let Some(last) = last
        && !last.is_pruned
        && context.may_change_store(&image)
    {
        // The backups of earlier writers may be those of an original that is about to return (TS-31).
        let writers = &image.store().ownership.writers;
        let is_own = |writer| {
            writer == writers.current() || (!image.holds_deletions() && writers.contains(writer))
        };
        context
            .check_claim(Backup::folder(context.cluster_id))
            .await?;
        delete_old_backups(context.store, context.cluster_id, is_own).await?;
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
    if !is_needed || !context.may_change_store(&image) {
        return Ok(());
    }

    let started_at = Instant::now();
    write(context.quorum, context.store, context.cluster_id, &image).await?;
    *last = Some(WrittenBackup {
        image,
        started_at,
        is_pruned: false,
    });
    Ok(())
}

/// Writes a backup of `image`, and returns its path.
async fn write(
    quorum: &QuorumHandle,
    store: &Store,
    cluster_id: ClusterId,
    image: &Arc<MetadataImage>,
) -> Result<String, DutyError> {
    let source = Arc::clone(image);
    let encoding = spawn_blocking(move || Backup::encode(&source, Timestamp::now()));
    let file = encoding
        .await
        .map_err(|error| DutyError::Other(error.to_string()))?;

    // A backup has the users' password hashes, so it must not end up in an empty mount point.
    store.check_marker().await?;
    check_claim(store, &Backup::folder(cluster_id), || quorum.image()).await?;
    let index = image.applied().index;
    let writer = image.store().ownership.writers.current();
    let path = Backup::path(cluster_id, writer, index);
    store.put(&path, vec![file.into()]).await?;
    debug!(%index, "backed up the metadata to the object store");
    Ok(path)
}

/// Writes a backup of this node's image on an operator's request, and returns its path (TS-33). The node need not be the
/// active controller, which deletes the backup like one of its own once there are newer ones.
///
/// # Errors
/// `KAFKA_STORAGE_ERROR` if the node may not write to the store, or if the store fails.
#[boxed]
pub async fn back_up_to_store(
    quorum: &QuorumHandle,
    store: Option<&Store>,
) -> Result<String, RequestError> {
    let image = quorum.image();
    let node = quorum.node();
    let result = match (store, image.cluster_id()) {
        (Some(store), Some(cluster_id)) if image.may_write_to_store(node) => {
            write(quorum, store, cluster_id, &image).await
        }
        _ => Err(DutyError::Other(format!(
            "node {node} cannot use the object store; `quorate cluster status` shows why"
        ))),
    };
    result.map_err(|error| RequestError::new(ErrorCode::KafkaStorageError, error.to_string()))
}

/// Deletes all but the newest backups of the writers for which `is_own` holds.
pub(super) async fn delete_old_backups(
    store: &Store,
    cluster_id: ClusterId,
    is_own: impl Fn(WriterId) -> bool,
) -> Result<(), StoreError> {
    let mut paths = store
        .list(&Backup::folder(cluster_id), None, MAX_LISTED)
        .await?;
    paths.retain(|path| Backup::writer_of(path).is_some_and(&is_own));
    paths.truncate(paths.len().saturating_sub(KEPT_BACKUPS));
    if paths.is_empty() {
        return Ok(());
    }
    store.delete(paths).await
}
