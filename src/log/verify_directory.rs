//! Checks the small files of a data directory: its identity, start count, clean-shutdown mark and
//! boot id. Also reports files that do not belong there.

use std::collections::BTreeSet;

use quorate_types::{
    BootId, BrokerEpoch, ClusterId, DirectoryId, NodeId, RaftIndex, TopicPartition,
};

use crate::checkpoint::{frame_fault, unframe};
use crate::data_directory::LOCK;
use crate::dir::Dir;
use crate::directory_state::{LOGS, deleted_at, parse_name};
use crate::error::{LogError, at};
use crate::finding::{Findings, Severity};
use crate::identity::{BOOT, CLEAN, HOSTED, META, Meta, SEEN, STARTS, hosted_of};
use crate::scrub::{SCRUBBED, SCRUBBED_LEN};
use crate::verify_files::read_or_report;

/// The content of the small files. A field is `None` if its file is missing or damaged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct DirectoryFacts {
    /// The node that the directory belongs to.
    pub node: Option<NodeId>,
    /// The directory's random id.
    pub directory: Option<DirectoryId>,
    /// The cluster that the directory belongs to.
    pub cluster: Option<ClusterId>,
    /// How often the directory was started.
    pub starts: Option<u64>,
    /// The broker epoch of the last run, if that ended with a clean shutdown.
    pub clean_epoch: Option<BrokerEpoch>,
    /// How far the directory has seen the metadata log.
    pub seen: Option<RaftIndex>,
    /// The machine's boot at the last start.
    pub boot: Option<BootId>,
}

/// Reads the small files of a data directory and reports faults in them.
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
            let what = format!("{why}. The node does not start");
            findings.add(Severity::Corruption, META, 0, None, what);
        }
        None => {
            let what = "is missing: the next start creates a new directory id, as for a new disk";
            findings.add(Severity::Corruption, META, None, None, what);
        }
    }
    let mut framed = |name: &str, length: usize, then: &str| -> Option<Vec<u8>> {
        let file = read_or_report(dir, name, findings)?;
        let fault = frame_fault(&file).or_else(|| {
            let body = unframe(&file)?;
            (body.len() != length).then(|| (4, format!("{} bytes, not {length}", body.len())))
        });
        match fault {
            None => unframe(&file).map(<[u8]>::to_vec),
            Some((position, why)) => {
                let what = format!("{why}. {then}");
                findings.add(Severity::Corruption, name, position, None, what);
                None
            }
        }
    };
    let number = |body: Vec<u8>| body.try_into().ok().map(u64::from_be_bytes);
    facts.starts = framed(STARTS, 8, "The node does not start").and_then(number);
    facts.clean_epoch = framed(
        CLEAN,
        8,
        "The next start treats the last shutdown as a crash",
    )
    .and_then(number)
    .map(BrokerEpoch::new);
    facts.seen = framed(SEEN, 8, "The node does not start")
        .and_then(number)
        .map(RaftIndex::new);
    facts.boot = framed(
        BOOT,
        16,
        "The next start assumes that the machine has rebooted",
    )
    .and_then(|body| BootId::from_slice(&body));
    framed(
        SCRUBBED,
        SCRUBBED_LEN,
        "The next start checks all closed segments again",
    );
    let hosted = read_or_report(dir, HOSTED, findings).map(|file| check_hosted(&file, findings));
    let found = check_entries(dir, findings)?;
    for gone in hosted.unwrap_or_default().difference(&found) {
        let what = format!(
            "lists partition {gone}, but its directory is missing: the next start reports the \
             replica as damaged"
        );
        findings.add(Severity::Corruption, HOSTED, None, None, what);
    }
    Ok(facts)
}

fn check_hosted(file: &[u8], findings: &mut Findings) -> BTreeSet<TopicPartition> {
    let listed = unframe(file).and_then(hosted_of);
    listed.unwrap_or_else(|| {
        let (position, why) = frame_fault(file).unwrap_or((4, "its length is wrong".to_owned()));
        let what = format!("{why}. The node does not start");
        findings.add(Severity::Corruption, HOSTED, position, None, what);
        BTreeSet::new()
    })
}

fn read_meta(bytes: &[u8]) -> Result<Meta, String> {
    let text = std::str::from_utf8(bytes).map_err(|error| error.to_string())?;
    Meta::from_text(text)
}

/// Reports missing files and files that do not belong to a data directory. Returns the partitions
/// found.
fn check_entries<D: Dir>(
    dir: &D,
    findings: &mut Findings,
) -> Result<BTreeSet<TopicPartition>, LogError> {
    const FILES: [&str; 8] = [LOCK, META, STARTS, SEEN, CLEAN, BOOT, HOSTED, SCRUBBED];
    let mut has_starts = false;
    let mut has_logs = false;
    let mut has_hosted = false;
    let mut has_seen = false;
    for entry in dir.list(".").map_err(at("."))? {
        has_starts |= entry.name == STARTS;
        has_hosted |= entry.name == HOSTED;
        has_seen |= entry.name == SEEN;
        has_logs |= entry.is_dir && entry.name == LOGS;
        let known = FILES.contains(&entry.name.as_str())
            || (entry.is_dir && [LOGS, "metadata", "tls"].contains(&entry.name.as_str()));
        if !known {
            let what = if entry.name.ends_with(".tmp") {
                "was being written when the node stopped: it is not used"
            } else {
                "does not belong to a data directory: it is not used"
            };
            findings.add(Severity::Note, &entry.name, None, None, what);
        }
    }
    if !has_starts && has_logs {
        let what = "is missing: the node does not start";
        findings.add(Severity::Corruption, STARTS, None, None, what);
    }
    if !has_hosted && has_logs {
        let what = "is missing: the next start assumes that no partition was lost";
        findings.add(Severity::Note, HOSTED, None, None, what);
    }
    if !has_seen && has_logs {
        let what = "is missing: the next start assumes that this is the newest copy of the \
                    directory";
        findings.add(Severity::Note, SEEN, None, None, what);
    }
    if !has_logs {
        let what = "is missing: there is no partition";
        findings.add(Severity::Note, LOGS, None, None, what);
        return Ok(BTreeSet::new());
    }
    check_logs(dir, findings)
}

/// Returns the partitions that have a directory, and reports other entries.
fn check_logs<D: Dir>(
    dir: &D,
    findings: &mut Findings,
) -> Result<BTreeSet<TopicPartition>, LogError> {
    let mut found = BTreeSet::new();
    let mut deleted = 0_u64;
    for entry in dir.list(LOGS).map_err(at(LOGS))? {
        if deleted_at(&entry.name).is_some() {
            deleted += 1;
            continue;
        }
        match parse_name(&entry.name) {
            Some((_, id)) if entry.is_dir => {
                found.insert(id);
            }
            _ => {
                let path = format!("{LOGS}/{}", entry.name);
                let what = "is not a partition's directory: ignored and not checked";
                findings.add(Severity::Note, &path, None, None, what);
            }
        }
    }
    // One note for all of them, because a deleted topic may leave many.
    if deleted > 0 {
        let content = match deleted {
            1 => "holds a deleted partition".to_owned(),
            many => format!("holds {many} deleted partitions"),
        };
        let what = format!("{content}, which are removed after a grace period; not checked");
        findings.add(Severity::Note, LOGS, None, None, what);
    }
    Ok(found)
}
