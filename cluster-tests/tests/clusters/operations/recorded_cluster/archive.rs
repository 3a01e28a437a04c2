//! The archives in `golden/data/clusters`, one for each release. An archive holds:
//!
//! - `node-1` to `node-3`, the data directories of three nodes that have lost their power under load, without the
//!   certificates, which would expire;
//! - `store`, with the objects of the topic `history`, the claims, and the backups of the metadata;
//! - `source`, the data directory of the single node from which the link copies, after a clean shutdown;
//! - `backup`, a file of `quorate cluster backup`;
//! - `expected.json`, an [`Expected`].

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde::{Deserialize, Serialize};
use serde_json::Value;

const ARCHIVES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/golden/data/clusters");
const RELEASES: &str = include_str!("../../../../golden/releases.txt");
pub const EXPECTED: &str = "expected.json";

/// What the release has told its clients.
#[derive(Serialize, Deserialize)]
pub struct Expected {
    /// For each command or HTTP path, parts of its JSON by their pointers.
    pub responses: BTreeMap<String, BTreeMap<String, Value>>,
    /// A cursor in the topic `orders`, and the values after it.
    pub cursor: (String, Vec<String>),
    /// The partition, offset and number of each record that was acknowledged in the topic `load`.
    pub acknowledged: Vec<(u32, i64, u64)>,
}

impl Expected {
    pub fn read(root: &Path) -> Self {
        serde_json::from_slice(&fs::read(root.join(EXPECTED)).unwrap()).unwrap()
    }
}

pub fn archive_of(version: &str) -> PathBuf {
    Path::new(ARCHIVES).join(format!("{version}.tar.gz"))
}

/// The archive of every release, so that a missing one fails the tests.
pub fn released_archives() -> impl Iterator<Item = PathBuf> {
    let releases = RELEASES.lines().filter(|line| !line.starts_with('#'));
    releases.map(|line| archive_of(line.split_once(' ').unwrap().0))
}

fn tar(options: &[&str], archive: &Path, directory: &Path, names: &[&str]) {
    let mut command = Command::new("tar");
    command
        .args(options)
        .args(["--gzip", "--no-same-owner", "--numeric-owner", "--file"])
        .arg(archive)
        .arg("--directory")
        .arg(directory)
        .args(names);
    assert!(command.status().unwrap().success(), "{command:?}");
}

pub fn extract(archive: &Path, directory: &Path) {
    println!("{}", archive.display());
    fs::create_dir_all(directory).unwrap();
    tar(&["--extract"], archive, directory, &[]);
}

/// Needs GNU tar.
pub fn create(archive: &Path, directory: &Path) {
    let options = [
        "--create",
        "--sparse",
        "--owner=0",
        "--group=0",
        "--exclude=tls",
    ];
    let names = [
        "node-1", "node-2", "node-3", "store", "source", "backup", EXPECTED,
    ];
    fs::create_dir_all(ARCHIVES).unwrap();
    tar(&options, archive, directory, &names);
}
