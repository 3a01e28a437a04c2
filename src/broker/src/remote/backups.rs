//! Detects a store that is ahead of the metadata, because the cluster was started from an older copy of its data
//! directories (TS-31). Such a cluster would reuse the names of existing objects for other records.
//!
//! It soon reaches the log index of the store's backups again, often in the same Raft term, so these numbers alone do not
//! show the problem. The registration of this process does, because it has a random incarnation.

use std::sync::Arc;
use std::time::Duration;

use quorate_metadata::{MAX_SNAPSHOT_BYTES, MetadataImage};
use quorate_quorum::{Backup, QuorumHandle};
use quorate_store::{ObjectStore, Store, StoreError};
use quorate_types::{ClusterId, NodeId};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

/// The maximum number of backups that are listed. The controller keeps only three.
const MAX_LISTED: usize = 1_000;
/// The pause after the quorum has failed to confirm its commit index.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Whether the store has a backup of metadata that this cluster has never committed. The node's image must already have
/// the registration of this process.
pub(super) async fn is_store_ahead(
    store: &Store,
    quorum: &QuorumHandle,
) -> Result<bool, StoreError> {
    let node = quorum.node();
    let image = quorum.image();
    let (Some(cluster), Some(broker)) = (image.cluster_id(), image.broker(node)) else {
        return Ok(false);
    };

    // After an ordinary start, all backups are older than the registration, and none is downloaded.
    let Some(backup) = newest_backup(store, cluster, broker.epoch.get()).await? else {
        return Ok(false);
    };
    let current = current_image(quorum).await;
    Ok(!can_precede(&backup.image, &current, node))
}

/// The newest readable backup of the cluster whose log index is at least `min_index`.
async fn newest_backup(
    store: &Store,
    cluster: ClusterId,
    min_index: u64,
) -> Result<Option<Backup>, StoreError> {
    let index_of = |path: &str| path.rsplit('/').next()?.parse::<u64>().ok();
    let mut paths = store
        .list(&Backup::folder(cluster), None, MAX_LISTED)
        .await?;
    paths.retain(|path| index_of(path).is_some_and(|index| index >= min_index));

    while let Some(path) = paths.pop() {
        let file = match store.get(&path, 0..MAX_SNAPSHOT_BYTES).await {
            Ok(file) => file,
            // The controller has replaced it since the listing.
            Err(StoreError::Missing(_)) => continue,
            Err(error) => return Err(error),
        };
        if let Ok(Ok(backup)) = spawn_blocking(move || Backup::decode(&file)).await
            && backup.cluster == cluster
        {
            return Ok(Some(backup));
        }
    }
    Ok(None)
}

/// Waits for an image with everything that was committed before this call. The node's own image may be older than a backup.
async fn current_image(quorum: &QuorumHandle) -> Arc<MetadataImage> {
    loop {
        if let Ok(index) = quorum.read_index().await {
            quorum.wait_applied(index).await;
            return quorum.image();
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Whether `backup` can be an earlier or the same state of the metadata log that has led to `current`.
fn can_precede(backup: &MetadataImage, current: &MetadataImage, node: NodeId) -> bool {
    let index = backup.applied().index;
    if index > current.applied().index {
        return false;
    }

    // A broker epoch is the log index of the registration, so all images from that index on have this registration.
    match current.broker(node) {
        Some(broker) if broker.epoch.get() <= index.get() => backup
            .broker(node)
            .is_some_and(|other| other.incarnation == broker.incarnation),
        _ => true,
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail where it stands")]
mod tests {
    use quorate_metadata::{Command, Envelope, LogId, Origin, RegisterBroker};
    use quorate_types::{DirectoryId, Incarnation, Term, Timestamp};

    use super::*;

    const ME: NodeId = NodeId::new(1);
    const OTHER: NodeId = NodeId::new(2);

    /// The image after a new process of `node` has registered.
    fn after_start(image: &MetadataImage, node: NodeId, random: u64) -> MetadataImage {
        let directory = DirectoryId::from_bytes([node.get() as u8; 16]);
        let incarnation = Incarnation { start: 1, random };
        let address = format!("node{node}:7070").parse().unwrap();
        let broker = RegisterBroker::new(node, directory, incarnation, address);

        let index = image.applied().index.next();
        let envelope = Envelope {
            origin: Origin {
                node: NodeId::new(9),
                directory: DirectoryId::from_bytes([9; 16]),
                incarnation: Incarnation {
                    start: 1,
                    random: 1,
                },
            },
            sequence: index.get(),
            required_term: None,
            time: Timestamp::from_millis(0),
            commands: vec![Command::RegisterBroker(broker)],
        };
        let term = Term::new(1);
        let mut image = image.clone();
        image.apply(&envelope, LogId { term, index });
        assert_eq!(image.broker(node).unwrap().incarnation, incarnation);
        image
    }

    #[test]
    fn every_earlier_image_can_precede_a_later_one() {
        let mut images = vec![MetadataImage::new()];
        for (random, node) in (1..).zip([OTHER, ME, OTHER, ME, OTHER]) {
            images.push(after_start(images.last().unwrap(), node, random));
        }

        for (position, current) in images.iter().enumerate() {
            for backup in &images[..=position] {
                assert!(can_precede(backup, current, ME), "image {position}");
            }
        }
    }

    #[test]
    fn a_backup_of_an_abandoned_log_is_recognized_even_after_its_index_was_reached() {
        let cold_backup = after_start(&MetadataImage::new(), ME, 1);
        let abandoned = after_start(&after_start(&cold_backup, ME, 2), OTHER, 3);

        let mut restored = after_start(&cold_backup, ME, 4);
        for random in 5..8 {
            assert!(!can_precede(&abandoned, &restored, ME));
            restored = after_start(&restored, OTHER, random);
        }
    }
}
