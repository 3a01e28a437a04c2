//! Checks the small files of a data directory: its identity, start count, clean-shutdown mark and boot ID. Also reports
//! unexpected files.

use std::collections::BTreeSet;

use quorate_types::{
    BootId, BrokerEpoch, ClusterId, DirectoryId, NodeId, RaftIndex, TopicPartition,
};

use crate::directory::LOCK;
use crate::directory::identity::{
    BOOT, CLEAN, HOSTED, META, Meta, MetaError, SEEN, STARTS, decode_boot, decode_hosted,
};
use crate::directory::state::{LOGS, RECOVERED, deleted_at, parse_name};
use crate::error::{LogError, at};
use crate::fs::{Dir, TEMP};
use crate::inspect::finding::{Findings, Severity};
use crate::inspect::verify_files::read_or_report;
use crate::journal::key::{JOURNAL_FILE, KEY_FILE, KEY_LEN};
use crate::partition::checkpoint::{frame_defect, unframe};
use crate::recovery::scrub::{SCRUBBED, SCRUBBED_LEN};

/// The content of the small files. A field is `None` if its file is missing or damaged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct DirectoryFacts {
    /// The node that the directory belongs to.
    pub node: Option<NodeId>,
    /// The directory's random ID.
    pub directory: Option<DirectoryId>,
    /// The cluster that the directory belongs to.
    pub cluster: Option<ClusterId>,
    /// The number of times that the directory has been opened.
    pub starts: Option<u64>,
    /// The broker epoch of the last run, if that ended with a clean shutdown.
    pub clean_epoch: Option<BrokerEpoch>,
    /// The last metadata log position that the directory has seen.
    pub seen: Option<RaftIndex>,
    /// The machine's boot ID at the last start.
    pub boot: Option<BootId>,
}

/// Reads the small files of a data directory and reports their defects.
///
/// # Errors
/// [`LogError`] if the directory cannot be listed.
pub fn verify_directory<D: Dir>(
    dir: &D,
    findings: &mut Findings,
) -> Result<DirectoryFacts, LogError> {
    let mut facts = DirectoryFacts::default();
    match read_or_report(dir, META, findings).map(|bytes| read_meta(&bytes)) {
        Some(Ok(meta)) => {
            facts.node = Some(meta.node);
            facts.directory = Some(meta.directory);
            facts.cluster = meta.cluster;
        }
        Some(Err(why)) => {
            let message = format!("{why}. The node does not start");
            findings.add(Severity::Corruption, META, 0, None, message);
        }
        None => {
            let message =
                "is missing: the next start creates a new directory id, as for a new disk";
            findings.add(Severity::Corruption, META, None, None, message);
        }
    }

    let mut read_framed = |name: &str, length: usize, consequence: &str| -> Option<Vec<u8>> {
        let file = read_or_report(dir, name, findings)?;
        let defect = frame_defect(&file).or_else(|| {
            let body = unframe(&file)?;
            (body.len() != length).then(|| (4, format!("{} bytes, not {length}", body.len())))
        });
        match defect {
            None => unframe(&file).map(<[u8]>::to_vec),
            Some((position, why)) => {
                let message = format!("{why}. {consequence}");
                findings.add(Severity::Corruption, name, position, None, message);
                None
            }
        }
    };

    let to_u64 = |body: Vec<u8>| body.try_into().ok().map(u64::from_be_bytes);
    facts.starts = read_framed(STARTS, 8, "The node does not start").and_then(to_u64);
    facts.clean_epoch = read_framed(
        CLEAN,
        8,
        "The next start treats the last shutdown as a crash",
    )
    .and_then(to_u64)
    .map(BrokerEpoch::new);
    facts.seen = read_framed(SEEN, 8, "The node does not start")
        .and_then(to_u64)
        .map(RaftIndex::new);
    read_framed(
        SCRUBBED,
        SCRUBBED_LEN,
        "The next start checks all closed segments again",
    );

    read_framed(
        KEY_FILE,
        KEY_LEN,
        "Any records in the journal cannot be restored",
    );

    let consequence = "The next start assumes that the machine has rebooted";
    facts.boot = read_decoded(dir, BOOT, decode_boot, consequence, findings).map(|(boot, _)| boot);

    let consequence = "The node does not start";
    let hosted = read_decoded(dir, HOSTED, decode_hosted, consequence, findings);
    let partitions = check_entries(dir, findings)?;
    for partition in hosted.unwrap_or_default().difference(&partitions) {
        let message = format!(
            "lists partition {partition}, but its directory is missing: the next start reports the \
             replica as damaged"
        );
        findings.add(Severity::Corruption, HOSTED, None, None, message);
    }
    Ok(facts)
}

/// Reads a file of variable length, and reports it with this consequence if it is damaged.
fn read_decoded<D: Dir, T>(
    dir: &D,
    name: &str,
    decode: fn(&[u8]) -> Option<T>,
    consequence: &str,
    findings: &mut Findings,
) -> Option<T> {
    let file = read_or_report(dir, name, findings)?;
    let content = unframe(&file).and_then(decode);
    if content.is_none() {
        let (position, why) = frame_defect(&file).unwrap_or((4, "its length is wrong".to_owned()));
        let message = format!("{why}. {consequence}");
        findings.add(Severity::Corruption, name, position, None, message);
    }
    content
}

fn read_meta(bytes: &[u8]) -> Result<Meta, MetaError> {
    Meta::from_text(std::str::from_utf8(bytes)?)
}

/// Reports missing files and files that do not belong to a data directory. Returns the partitions
/// found.
fn check_entries<D: Dir>(
    dir: &D,
    findings: &mut Findings,
) -> Result<BTreeSet<TopicPartition>, LogError> {
    const FILES: [&str; 10] = [
        LOCK,
        META,
        STARTS,
        SEEN,
        CLEAN,
        BOOT,
        HOSTED,
        SCRUBBED,
        JOURNAL_FILE,
        KEY_FILE,
    ];
    let mut has_starts = false;
    let mut has_logs = false;
    let mut has_hosted = false;
    let mut has_seen = false;

    for entry in dir.list(".").map_err(at("."))? {
        has_starts |= entry.name == STARTS;
        has_hosted |= entry.name == HOSTED;
        has_seen |= entry.name == SEEN;
        has_logs |= entry.is_dir && entry.name == LOGS;
        let is_expected = FILES.contains(&entry.name.as_str())
            || (entry.is_dir && [LOGS, "metadata", "tls"].contains(&entry.name.as_str()));
        if !is_expected {
            let message = if entry.name.ends_with(TEMP) {
                "was being written when the node stopped: it is not used"
            } else if entry.name.starts_with("metadata.former-") {
                "holds the metadata from before a recovery: it is not used, and can be deleted"
            } else {
                "does not belong to a data directory: it is not used"
            };
            findings.add(Severity::Note, &entry.name, None, None, message);
        }
    }

    if !has_starts && has_logs {
        let message = "is missing: the node does not start";
        findings.add(Severity::Corruption, STARTS, None, None, message);
    }
    if !has_hosted && has_logs {
        let message = "is missing: the next start assumes that no partition was lost";
        findings.add(Severity::Note, HOSTED, None, None, message);
    }
    if !has_seen && has_logs {
        let message = "is missing: the next start assumes that this is the newest copy of the \
                    directory";
        findings.add(Severity::Note, SEEN, None, None, message);
    }
    if !has_logs {
        let message = "is missing: there is no partition";
        findings.add(Severity::Note, LOGS, None, None, message);
        return Ok(BTreeSet::new());
    }
    check_logs(dir, findings)
}

/// Returns the partitions that have a directory, and reports other entries.
fn check_logs<D: Dir>(
    dir: &D,
    findings: &mut Findings,
) -> Result<BTreeSet<TopicPartition>, LogError> {
    let mut partitions = BTreeSet::new();
    let mut deleted_count = 0_u64;
    for entry in dir.list(LOGS).map_err(at(LOGS))? {
        if deleted_at(&entry.name).is_some() {
            deleted_count += 1;
            continue;
        }
        match parse_name(&entry.name) {
            Some((_, id)) if entry.is_dir => {
                partitions.insert(id);
            }
            _ => {
                let path = format!("{LOGS}/{}", entry.name);
                let message = if entry.name == RECOVERED {
                    "holds the logs that a recovery has set aside: not used and not checked"
                } else {
                    "is not a partition's directory: ignored and not checked"
                };
                findings.add(Severity::Note, &path, None, None, message);
            }
        }
    }

    // One note for all of them, because a deleted topic may leave many.
    if deleted_count > 0 {
        let content = match deleted_count {
            1 => "holds a deleted partition".to_owned(),
            count => format!("holds {count} deleted partitions"),
        };
        let message = format!("{content}, which are removed after a grace period; not checked");
        findings.add(Severity::Note, LOGS, None, None, message);
    }
    Ok(partitions)
}
