//! `quorate log verify`: checks all files of a stopped node, and reports all damage that it finds.

use std::path::Path;
use std::time::Instant;

use quorate_log::{
    CheckTotals, DirectoryFacts, Finding, Findings, Offline, OfflineTarget, Severity,
    verify_directory, verify_partition,
};
use quorate_quorum::{MetadataCopy, MetadataSummary};
use serde_json::{Value, json};

use crate::commands::log::object::ObjectFile;
use crate::failure::{Failure, Outcome};
use crate::global_args::OutputFormat;
use crate::output::{self, counted};

pub(crate) fn run(offline: &Offline, path: &Path, format: OutputFormat) -> Outcome {
    let start = Instant::now();
    let to_failure = |error: &dyn std::fmt::Display| {
        Failure::new(format!("cannot check {}", path.display()), error)
    };

    let mut findings = Findings::new(offline.root());
    let mut totals = CheckTotals::default();
    let mut entries = 0;
    let mut only_segment = None;
    offline.verify_journal(&mut findings);
    match offline.target() {
        OfflineTarget::DataDirectory => {
            let facts = verify_directory(offline.dir(), &mut findings)
                .map_err(|error| to_failure(&error))?;
            if let Some(metadata) = verify_metadata(offline, &facts, &mut findings)? {
                entries = metadata.entries;
            }
        }
        OfflineTarget::Segment(_, base) => only_segment = Some(*base),
        OfflineTarget::Partition(_) => {}
    }
    for partition in offline.partitions().map_err(|error| to_failure(&error))? {
        let dir = offline.dir();
        verify_partition(
            dir,
            &partition.path,
            only_segment,
            &mut findings,
            &mut totals,
        )
        .map_err(|error| to_failure(&error))?;
    }

    let is_clean = findings.is_clean();
    let findings = findings.into_list();
    let elapsed = start.elapsed();
    match format {
        OutputFormat::Json => output::json(&json!({
            "path": path.display().to_string(),
            "clean": is_clean,
            "partitions": totals.partitions,
            "segments": totals.segments,
            "batches": totals.batches,
            "records": totals.records,
            "bytes": totals.bytes,
            "metadata_entries": entries,
            "elapsed_ms": elapsed.as_millis() as u64,
            "findings": findings.iter().map(as_json).collect::<Vec<Value>>(),
        }))?,
        OutputFormat::Text => {
            for finding in &findings {
                output::line(as_text(finding))?;
            }
            output::line(format!(
                "{}, {}, {}, {}, {}, {} checked in {elapsed:.1?}: {}",
                counted(totals.partitions, "partition", "partitions"),
                counted(totals.segments, "segment", "segments"),
                counted(totals.batches, "batch", "batches"),
                counted(totals.records, "record", "records"),
                counted(entries, "metadata entry", "metadata entries"),
                counted(totals.bytes, "byte", "bytes"),
                verdict(&findings),
            ))?;
        }
    }

    if is_clean {
        Ok(())
    } else {
        Err(Failure::Reported)
    }
}

/// Checks that the metadata files are intact, that they belong to the same cluster as the data directory, and that the
/// metadata log reaches the entry that registered the node's last start (whose index is the broker epoch).
fn verify_metadata(
    offline: &Offline,
    facts: &DirectoryFacts,
    findings: &mut Findings,
) -> Result<Option<MetadataSummary>, Failure> {
    if !offline.root().join("metadata").is_dir() {
        let (severity, what) = match facts.cluster {
            Some(cluster) => (
                Severity::Corruption,
                format!(
                    "is missing, although this directory belongs to cluster {cluster}: the node \
                     will not start"
                ),
            ),
            None => (Severity::Note, "is missing: the node is new".to_owned()),
        };
        findings.add(severity, "metadata", None, None, what);
        return Ok(None);
    }

    let copy = MetadataCopy::open(offline.root(), findings)
        .map_err(|error| Failure::new("cannot check the metadata", error))?;
    let summary = copy.summary().clone();
    if let (Some(directory_cluster), Some(metadata_cluster)) =
        (facts.cluster, summary.image.cluster_id())
        && directory_cluster != metadata_cluster
    {
        let what = format!(
            "names cluster {directory_cluster}, but the metadata belongs to cluster {metadata_cluster}: the node will not start"
        );
        findings.add(Severity::Corruption, "meta.properties", 0, None, what);
    }

    let last_index = summary.last.map_or(0, |last| last.index.get());
    if let Some(clean_epoch) = facts
        .clean_epoch
        .filter(|clean_epoch| clean_epoch.get() > last_index)
    {
        let what = format!(
            "the Raft log ends at entry {last_index}, but entry {clean_epoch} registered the node's last start: \
             the end of the log is missing"
        );
        findings.add(Severity::Corruption, "metadata/log/db", None, None, what);
    }

    let partitions = offline
        .partitions()
        .map_err(|error| Failure::new("cannot list the partitions", error))?;
    let orphans = partitions.iter().filter(|partition| {
        let id = partition.id.as_ref().map(|(_, id)| id);
        id.is_some_and(|id| summary.image.partition(id).is_none())
    });
    // A deleted topic can leave many directories behind until they are cleaned up, so report them in one note.
    let orphans: Vec<_> = orphans.collect();
    if let Some(first) = orphans.first() {
        let what = match orphans.len() - 1 {
            0 => "belongs to no partition in this node's metadata".to_owned(),
            more => {
                format!(
                    "and {more} more directories belong to no partition in this node's metadata"
                )
            }
        };
        findings.add(Severity::Note, &first.path, None, None, what);
    }

    Ok(Some(summary))
}

/// Checks the file of one object.
pub(super) fn run_on_object(object: &ObjectFile, path: &Path, format: OutputFormat) -> Outcome {
    let mut batches = 0;
    let mut records = 0;
    let damages = object.check(|batch| {
        batches += 1;
        records += u64::from(batch.header().record_count);
    });
    let findings = damages.into_iter().map(|damage| Finding {
        file: path.to_owned(),
        position: Some(damage.bytes.start),
        offset: damage.offset,
        severity: Severity::Corruption,
        description: damage.what,
    });
    let findings: Vec<Finding> = findings.collect();

    match format {
        OutputFormat::Json => output::json(&json!({
            "path": path.display().to_string(),
            "clean": findings.is_empty(),
            "batches": batches,
            "records": records,
            "bytes": object.size(),
            "findings": findings.iter().map(as_json).collect::<Vec<Value>>(),
        }))?,
        OutputFormat::Text => {
            for finding in &findings {
                output::line(as_text(finding))?;
            }
            output::line(format!(
                "1 object, {}, {}, {} checked: {}",
                counted(batches, "batch", "batches"),
                counted(records, "record", "records"),
                counted(object.size(), "byte", "bytes"),
                if findings.is_empty() {
                    "clean"
                } else {
                    "corrupt"
                },
            ))?;
        }
    }

    if findings.is_empty() {
        Ok(())
    } else {
        Err(Failure::Reported)
    }
}

fn verdict(findings: &[Finding]) -> String {
    let count = |severity| {
        findings
            .iter()
            .filter(|finding| finding.severity == severity)
            .count()
    };
    let corrupt = count(Severity::Corruption);
    let torn = count(Severity::TornTail);
    let notes = match count(Severity::Note) {
        0 => String::new(),
        1 => " (1 note)".to_owned(),
        notes => format!(" ({notes} notes)"),
    };
    if corrupt + torn == 0 {
        return format!("clean{notes}");
    }
    format!("{corrupt} corrupt, {torn} with a torn tail{notes}")
}

fn as_json(finding: &Finding) -> Value {
    json!({
        "file": finding.file.display().to_string(),
        "position": finding.position,
        "offset": finding.offset.map(|offset| offset.get()),
        "severity": finding.severity.name(),
        "description": finding.description,
    })
}

fn as_text(finding: &Finding) -> String {
    let mut location = finding.file.display().to_string();
    if let Some(position) = finding.position {
        location.push_str(&format!(", position {position}"));
    }
    if let Some(offset) = finding.offset {
        location.push_str(&format!(", offset {offset}"));
    }
    format!(
        "{}: {location}: {}",
        finding.severity.name(),
        finding.description
    )
}
