//! Preserves the logs for which a recovered cluster has no use (OPS-34).
//!
//! Lost metadata may have created a topic or moved a replica. The node would delete such a log as a stray (R14), although
//! it may hold the only copy of its records. It is moved to `logs/recovered/<former cluster id>/` instead, where nothing
//! opens or deletes it.

use quorate_types::{ClusterId, TopicPartition};

use crate::directory::identity::{HOSTED, read_hosted, write_hosted};
use crate::directory::replay::replay;
use crate::directory::state::{LOGS, RECOVERED, list_if_exists, parse_name};
use crate::error::{LogError, at};
use crate::fs::Dir;

/// Durably moves the logs that `keeps` rejects to `logs/recovered/`, and returns their new paths. `dir` is the data
/// directory of a stopped node that belongs to `former_cluster`. After a crash, call this again.
///
/// # Errors
/// A disk error, or a damaged list of hosted partitions.
pub fn set_aside_logs<D: Dir>(
    dir: &D,
    former_cluster: ClusterId,
    keeps: impl Fn(&TopicPartition) -> bool,
) -> Result<Vec<String>, LogError> {
    // Replay finds a log by its path, so it would skip those that have been moved.
    let threads = 1;
    replay(dir, threads)?;

    // The list changes first, because a listed partition without a directory counts as damage (R9).
    if let Some(mut hosted) = read_hosted(dir).map_err(at(HOSTED))? {
        hosted.retain(&keeps);
        write_hosted(dir, &hosted).map_err(at(HOSTED))?;
    }

    let mut entries = list_if_exists(dir, LOGS)?;
    entries.retain(|entry| parse_name(&entry.name).is_some_and(|(_, id)| !keeps(&id)));
    if entries.is_empty() {
        return Ok(Vec::new());
    }

    let parent = format!("{LOGS}/{RECOVERED}");
    let folder = format!("{parent}/{former_cluster}");
    dir.create_dir(&folder).map_err(at(&folder))?;
    dir.sync_dir(&parent).map_err(at(&parent))?;
    dir.sync_dir(LOGS).map_err(at(LOGS))?;

    let mut new_paths = Vec::new();
    for entry in entries {
        let path = format!("{LOGS}/{}", entry.name);
        let new_path = format!("{folder}/{}", entry.name);
        dir.rename(&path, &new_path).map_err(at(&path))?;
        new_paths.push(new_path);
    }

    dir.sync_dir(&folder).map_err(at(&folder))?;
    dir.sync_dir(LOGS).map_err(at(LOGS))?;
    Ok(new_paths)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail where it stands")]
mod tests {
    use std::sync::Arc;

    use quorate_types::{BootId, PartitionId, TopicId, TopicName};

    use super::*;
    use crate::directory::state::DirectoryState;
    use crate::test_dir::TestDir;

    #[test]
    fn unassigned_logs_are_moved_and_are_neither_opened_nor_missed() {
        let root = tempfile::tempdir().unwrap();
        let dir = Arc::new(TestDir::new(root.path()));
        DirectoryState::begin(&*dir).unwrap();
        let open = || DirectoryState::open(Arc::clone(&dir), BootId::from_bytes([1; 16])).unwrap();

        let topic = TopicId::from_bytes([5; 16]);
        let ids = [0, 1, 2].map(|number| TopicPartition::new(topic, PartitionId::new(number)));
        let state = open();
        for id in &ids {
            let path = state.partition_path(&TopicName::new("t").unwrap(), id);
            dir.create_dir(&path).unwrap();
            std::fs::write(root.path().join(path).join("records"), "kept").unwrap();
        }
        state.note_hosted(ids).unwrap();
        assert_eq!(state.recovered_logs(), 0);

        let former = ClusterId::from_bytes([7; 16]);
        let set_aside = || set_aside_logs(&*dir, former, |id| *id == ids[0]).unwrap();
        let moved = set_aside();
        assert_eq!(moved[0], format!("logs/recovered/{former}/t-1.{topic}"));
        let content = std::fs::read(root.path().join(&moved[1]).join("records"));
        assert_eq!(content.unwrap(), b"kept");
        assert!(set_aside().is_empty());

        let state = open();
        assert_eq!(state.recovered_logs(), 2);
        assert_eq!(state.hosted(), [ids[0]].into());
        assert_eq!(state.partitions().unwrap().len(), 1);
    }
}
