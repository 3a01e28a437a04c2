//! `quorate cluster backup`: saves the cluster's metadata to a file (OPS-32).

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::Path;

use quorate_client::Client;
use quorate_quorum::{Backup, describe_entry};
use serde_json::json;
use tempfile::NamedTempFile;

use crate::client::client_failure;
use crate::failure::{Failure, Outcome};
use crate::global_args::{Global, OutputFormat};
use crate::output::{self, counted};

pub(crate) async fn run(global: &Global, client: &Client, path: &Path) -> Outcome {
    let what = format!("no backup was written to {}", path.display());
    let result = client.backup().await;
    let content = result.map_err(|error| client_failure(&what, &error))?;

    // Verify the backup now, because a damaged one must not replace the last good one.
    let backup = Backup::decode(&content).map_err(|error| Failure::new(&what, error))?;
    write_privately(path, &content).map_err(|error| Failure::new(&what, error))?;

    let image = &backup.image;
    match global.output {
        OutputFormat::Json => output::json(&json!({
            "file": path.display().to_string(),
            "bytes": content.len(),
            "cluster_id": backup.cluster.to_string(),
            "last_index": image.applied().index.get(),
            "last_term": image.applied().term.get(),
            "topics": image.topics().len(),
            "groups": image.groups().len(),
        })),
        OutputFormat::Text => output::line(format!(
            "saved the metadata of cluster {} up to {} in {} ({}, {}, no records)",
            backup.cluster,
            describe_entry(image.applied()),
            path.display(),
            counted(image.topics().len() as u64, "topic", "topics"),
            counted(image.groups().len() as u64, "group", "groups"),
        )),
    }
}

/// Whether a file is empty or an earlier backup, even a damaged one.
fn is_replaceable(path: &Path) -> io::Result<bool> {
    let mut start = Vec::new();
    File::open(path)?
        .take(Backup::PREFIX.len() as u64)
        .read_to_end(&mut start)?;
    Ok(Backup::PREFIX.starts_with(&start))
}

/// Atomically and durably writes a file that only its owner can read. It replaces only an earlier backup.
fn write_privately(path: &Path, content: &[u8]) -> io::Result<()> {
    // Renaming would replace a device such as /dev/stdout instead of writing to it.
    if path.symlink_metadata().is_ok_and(|file| !file.is_file()) {
        return Err(io::Error::other("it exists and is not a regular file"));
    }

    if path.exists() && !is_replaceable(path)? {
        return Err(io::Error::other(
            "it exists and is not a backup; choose another file, or delete this one",
        ));
    }

    let parent = path.parent().filter(|parent| *parent != Path::new(""));
    let parent = parent.unwrap_or(Path::new("."));
    // A temporary file has the mode 0600.
    let mut file = NamedTempFile::new_in(parent)?;
    file.write_all(content)?;
    file.as_file().sync_all()?;

    file.persist(path)?;
    File::open(parent)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_earlier_backup_is_replaced() -> io::Result<()> {
        let directory = tempfile::tempdir()?;
        let path = directory.path().join("file");
        write_privately(&path, Backup::PREFIX)?;
        write_privately(&path, b"node-id = 1")?;

        assert!(write_privately(&path, Backup::PREFIX).is_err());
        assert_eq!(std::fs::read(&path)?, b"node-id = 1");
        Ok(())
    }
}
