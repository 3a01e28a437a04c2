//! Reads and replaces the folder `metadata` of a stopped node.
//!
//! A replacement has five durable steps. It builds `metadata.new`, renames `metadata` to `metadata.former-CLUSTER`,
//! renames `metadata.new` to `metadata`, sets aside the logs that the new metadata does not assign to the node, and
//! writes the new cluster id to `meta.properties`. Between the second step and the last, the node refuses to start,
//! and a repeated recovery finds the old metadata under its new name.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use quorate_log::{Findings, OsDir, Severity, StoppedDirectory, set_aside_logs};
use quorate_metadata::MetadataImage;
use quorate_types::TopicPartition;

use crate::ids::{RaftId, Vote};
use crate::inspect::MetadataCopy;
use crate::inspect::summary::NodeMetadata;
use crate::recovery::error::RecoverError;
use crate::store::disk::Disk;
use crate::store::snapshots::{Snapshots, StoredSnapshot, sync_dir};

const CURRENT: &str = "metadata";
const UNFINISHED: &str = "metadata.new";

/// A node that has been moved to a recovered cluster, and can be started.
#[derive(Debug, Clone)]
pub struct RecoveredNode {
    /// The metadata with which it starts.
    pub image: MetadataImage,
    /// The folder that keeps its old metadata, if it had any.
    pub former_metadata: Option<PathBuf>,
    /// The new paths of the logs that the recovered metadata does not assign to the node (OPS-34).
    pub set_aside_logs: Vec<PathBuf>,
}

/// The name under which the metadata of the directory's current cluster is kept after a recovery.
fn former_name(directory: &StoppedDirectory) -> String {
    match directory.cluster_id() {
        Some(cluster) => format!("metadata.former-{cluster}"),
        None => "metadata.former-none".to_owned(),
    }
}

/// Reads the metadata of the directory's cluster, or explains why there is none that can be used.
pub(crate) fn read(directory: &StoppedDirectory) -> io::Result<NodeMetadata> {
    read_folder(directory, CURRENT)
        .or_else(|why| read_folder(directory, &former_name(directory)).map_err(|_| why))
}

fn read_folder(directory: &StoppedDirectory, name: &str) -> io::Result<NodeMetadata> {
    let root = directory.root();
    let path = root.join(name);
    if !path.is_dir() {
        return Err(io::Error::other(format!("{} is missing", path.display())));
    }

    // A container may have no writable directory except its data directory.
    let mut findings = Findings::new(root);
    let copy = MetadataCopy::open_folder(&path, &std::env::temp_dir(), &mut findings)
        .or_else(|_| MetadataCopy::open_folder(&path, root, &mut findings))
        .map_err(io::Error::other)?;

    let mut findings = findings.into_list().into_iter();
    if let Some(damage) = findings.find(|finding| finding.severity == Severity::Corruption) {
        return Err(io::Error::other(format!(
            "{}: {}",
            damage.file.display(),
            damage.description
        )));
    }

    let metadata = copy.apply_whole_log().map_err(io::Error::other)?;
    match (directory.cluster_id(), metadata.image.cluster_id()) {
        (_, None) => Err(io::Error::other(format!("{} is empty", path.display()))),
        (Some(ours), Some(theirs)) if ours != theirs => Err(io::Error::other(format!(
            "{} belongs to cluster {theirs} instead of {ours}",
            path.display()
        ))),
        _ => Ok(metadata),
    }
}

/// Moves the directory of the member `me` to the recovered cluster. `image` is the content of `snapshot`.
pub(crate) fn replace(
    directory: &mut StoppedDirectory,
    me: RaftId,
    image: MetadataImage,
    snapshot: &StoredSnapshot,
) -> Result<RecoveredNode, RecoverError> {
    let cluster = image.cluster_id();
    let cluster = cluster.expect("an image with a former cluster has an id");
    directory
        .migrate(image.feature_level())
        .map_err(io::Error::other)?;
    let former_metadata = replace_folder(directory, me, snapshot)?;

    // The node can no longer start in the old cluster, which would miss these logs.
    let mut moved_logs = Vec::new();
    let old_cluster = directory.cluster_id();
    if let Some(former) = old_cluster.and_then(|id| image.former_cluster(id)) {
        let keeps = |id: &TopicPartition| image.keeps_log(former, me.node, id);
        let result = set_aside_logs(&OsDir::new(directory.root()), former.cluster_id, keeps);
        moved_logs = result.map_err(io::Error::other)?;
    }

    directory
        .replace_cluster_id(cluster)
        .map_err(io::Error::other)?;
    let root = directory.root();
    Ok(RecoveredNode {
        image,
        former_metadata,
        set_aside_logs: moved_logs.iter().map(|path| root.join(path)).collect(),
    })
}

/// Replaces the metadata with a snapshot and an empty log. Returns the folder in which the old metadata is kept, if
/// there was any.
fn replace_folder(
    directory: &StoppedDirectory,
    me: RaftId,
    snapshot: &StoredSnapshot,
) -> io::Result<Option<PathBuf>> {
    let root = directory.root().to_owned();
    let current = root.join(CURRENT);
    let unfinished = root.join(UNFINISHED);
    if unfinished.try_exists()? {
        fs::remove_dir_all(&unfinished)?;
    }
    create_store(&unfinished, me, snapshot)?;

    let name = former_name(directory);
    let former = root.join(&name);
    if current.try_exists()? {
        // An interrupted attempt may have taken the name. Never overwrite what may be the only old metadata.
        let mut target = former.clone();
        let mut attempt = 1;
        while target.try_exists()? {
            attempt += 1;
            target = root.join(format!("{name}.{attempt}"));
        }
        fs::rename(&current, target)?;
        sync_dir(&root)?;
    }

    fs::rename(&unfinished, &current)?;
    sync_dir(&root)?;
    Ok(former.is_dir().then_some(former))
}

/// Durably creates the store of a member whose whole log is covered by `snapshot`.
fn create_store(path: &Path, me: RaftId, snapshot: &StoredSnapshot) -> io::Result<()> {
    let last = snapshot.meta.last_log_id;
    let last = last.ok_or_else(|| io::Error::other("the snapshot covers no entry"))?;
    Snapshots::open(path.join("snapshots"))?.save(snapshot)?;

    // Raft requires a vote that is at least as new as the last entry. Nobody is elected in that term any more, so this
    // vote decides nothing.
    let vote = Vote::new(last.committed_leader_id().term, me);
    let (disk, _marks) = Disk::open(&path.join("log"))?;
    disk.set_vote(&vote)?;
    disk.set_purged(&last)?;
    disk.set_committed(&Some(last))?;
    disk.sync()?;
    drop(disk);

    sync_dir(path)?;
    path.parent().map_or(Ok(()), sync_dir)
}
