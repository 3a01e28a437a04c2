//! Stores snapshots of the image as files. A new snapshot is written and synced under a temporary name, then renamed.
//! Files with a bad checksum are ignored.
//!
//! `snapshot-<term>-<index>` has the format of [`image_file`], with a [`SnapshotMeta`] as its header.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::codec::raft_json::AsJson;
use crate::ids::SnapshotMeta;
use crate::store::image_file::{self, ImageFileError};

const MAGIC: &[u8] = b"QRSNAP\0";
const PREFIX: &str = "snapshot-";
const UNFINISHED: &str = "unfinished";

#[derive(Debug, Clone)]
pub(crate) struct StoredSnapshot {
    pub(crate) meta: SnapshotMeta,
    /// The encoded image.
    pub(crate) image: Bytes,
}

/// The directory with the snapshots.
#[derive(Debug, Clone)]
pub(crate) struct Snapshots {
    path: PathBuf,
    /// Held while a file is being written, because a snapshot may arrive from the leader while this node is taking
    /// its own.
    saving: Arc<Mutex<()>>,
}

impl Snapshots {
    /// Opens or creates the directory, and removes an unfinished file.
    pub(crate) fn open(path: PathBuf) -> io::Result<Self> {
        fs::create_dir_all(&path)?;
        match fs::remove_file(path.join(UNFINISHED)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }

        sync_dir(&path)?;
        if let Some(parent) = path.parent().filter(|parent| parent.is_dir()) {
            sync_dir(parent)?;
        }
        Ok(Self {
            path,
            saving: Arc::default(),
        })
    }

    /// The snapshot files, newest first.
    fn files(&self) -> io::Result<Vec<PathBuf>> {
        let mut files = Vec::new();
        for entry in fs::read_dir(&self.path)? {
            let name = entry?.file_name();
            if let Some(position) = name.to_str().and_then(position_in_name) {
                files.push((position, self.path.join(&name)));
            }
        }

        files.sort();
        Ok(files.into_iter().rev().map(|(_, path)| path).collect())
    }

    /// Reads every snapshot file, newest first. Returns the names and the contents or errors.
    pub(crate) fn check(&self) -> io::Result<Vec<(String, io::Result<StoredSnapshot>)>> {
        let files = self.files()?;
        let read = |path: &PathBuf| fs::read(path).and_then(StoredSnapshot::parse);
        Ok(files
            .iter()
            .map(|path| {
                let name = path.file_name().unwrap_or_default().to_string_lossy();
                (name.into_owned(), read(path))
            })
            .collect())
    }

    /// The newest intact snapshot.
    pub(crate) fn load(&self) -> io::Result<Option<StoredSnapshot>> {
        for path in self.files()? {
            match StoredSnapshot::parse(fs::read(&path)?) {
                Ok(snapshot) => return Ok(Some(snapshot)),
                Err(error) if error.kind() == io::ErrorKind::Unsupported => return Err(error),
                Err(error) => {
                    tracing::warn!(path = %path.display(), %error, "ignoring a damaged snapshot");
                }
            }
        }
        Ok(None)
    }

    /// Writes a snapshot, and removes the older ones once it is durable.
    pub(crate) fn save(&self, snapshot: &StoredSnapshot) -> io::Result<()> {
        let _one_at_a_time = self.saving.lock();
        let (term, index) = position_of(&snapshot.meta);
        let target = self.path.join(format!("{PREFIX}{term:020}-{index:020}"));

        let unfinished = self.path.join(UNFINISHED);
        let mut file = File::create(&unfinished)?;
        snapshot.write(&mut file)?;
        file.sync_all()?;
        drop(file);
        fs::rename(&unfinished, &target)?;
        sync_dir(&self.path)?;

        for older in self.files()?.into_iter().filter(|path| *path < target) {
            fs::remove_file(older)?;
        }
        #[cfg(test)]
        if let Some(power) = crate::fault_tests::power::find(&self.path) {
            power.check()?;
        }
        Ok(())
    }
}

pub(crate) fn sync_dir(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

fn position_of(meta: &SnapshotMeta) -> (u64, u64) {
    meta.last_log_id
        .as_ref()
        .map_or((0, 0), |id| (id.committed_leader_id().term, id.index))
}

fn position_in_name(name: &str) -> Option<(u64, u64)> {
    let (term, index) = name.strip_prefix(PREFIX)?.split_once('-')?;
    Some((term.parse().ok()?, index.parse().ok()?))
}

impl StoredSnapshot {
    /// Writes the snapshot in the format of its file.
    pub(crate) fn write(&self, out: &mut impl Write) -> io::Result<()> {
        image_file::write(out, MAGIC, &self.meta.to_json(), &self.image)
    }

    /// Parses the content of a snapshot file.
    pub(crate) fn parse(file: Vec<u8>) -> io::Result<Self> {
        let file = Bytes::from(file);
        let (meta, image) = image_file::parse(&file, MAGIC).map_err(|error| match error {
            ImageFileError::Format(_) => io::Error::new(io::ErrorKind::Unsupported, error),
            _ => io::Error::new(io::ErrorKind::InvalidData, error),
        })?;
        Ok(Self {
            meta: SnapshotMeta::from_json(meta)?,
            image: file.slice_ref(image),
        })
    }
}

#[cfg(test)]
mod tests {
    use openraft::testing::log_id;

    use super::*;
    use crate::ids::{RaftId, TypeConfig};

    fn snapshot(index: u64, image: &'static [u8]) -> StoredSnapshot {
        StoredSnapshot {
            meta: SnapshotMeta {
                last_log_id: Some(log_id::<TypeConfig>(1, RaftId::from(1), index)),
                ..SnapshotMeta::default()
            },
            image: Bytes::from_static(image),
        }
    }

    #[test]
    fn the_newest_snapshot_replaces_the_older_one() {
        let dir = tempfile::tempdir().unwrap();
        let snapshots = Snapshots::open(dir.path().join("s")).unwrap();
        assert!(snapshots.load().unwrap().is_none());
        snapshots.save(&snapshot(3, b"three")).unwrap();
        snapshots.save(&snapshot(12, b"twelve")).unwrap();
        let loaded = snapshots.load().unwrap().unwrap();
        assert_eq!(loaded.image, "twelve");
        assert_eq!(loaded.meta, snapshot(12, b"").meta);
        assert_eq!(snapshots.files().unwrap().len(), 1);
    }

    #[test]
    fn a_torn_snapshot_is_ignored_and_an_unfinished_one_removed() {
        let dir = tempfile::tempdir().unwrap();
        let snapshots = Snapshots::open(dir.path().to_owned()).unwrap();
        snapshots.save(&snapshot(3, b"three")).unwrap();
        let whole = fs::read(&snapshots.files().unwrap()[0]).unwrap();
        fs::write(dir.path().join(UNFINISHED), &whole[..9]).unwrap();
        let newer = dir.path().join(format!("{PREFIX}{:020}-{:020}", 1, 9));
        for length in 0..whole.len() {
            fs::write(&newer, &whole[..length]).unwrap();
            assert_eq!(snapshots.load().unwrap().unwrap().image, "three");
        }
        for position in 0..whole.len() {
            let mut flipped = whole.clone();
            flipped[position] ^= 4;
            fs::write(&newer, &flipped).unwrap();
            assert_eq!(snapshots.load().unwrap().unwrap().image, "three");
        }
        let reopened = Snapshots::open(dir.path().to_owned()).unwrap();
        assert!(!dir.path().join(UNFINISHED).exists());
        assert_eq!(reopened.load().unwrap().unwrap().image, "three");
    }
}
