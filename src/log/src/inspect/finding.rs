//! The findings of a file check: the file, the position, the severity and a description. Their
//! number is bounded: the surplus findings of each file are only counted.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use quorate_types::Offset;

/// The maximum number of findings kept for one file.
const PER_FILE: usize = 20;
/// The maximum number of findings kept in total.
const TOTAL: usize = 10_000;

/// How serious a finding is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Data that had reached the disk has changed.
    Corruption,
    /// The end of a file is incomplete, and is not known to have reached the disk. This is normal after a crash.
    TornTail,
    /// Worth knowing, but nothing is wrong.
    Note,
}

impl Severity {
    /// The name in the command's output.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Corruption => "corruption",
            Self::TornTail => "torn-tail",
            Self::Note => "note",
        }
    }
}

/// One problem or note about a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// The file or directory.
    pub file: PathBuf,
    /// The position in the file, in bytes; 0 for a checksum over the whole file.
    pub position: Option<u64>,
    /// The affected record offset, if any.
    pub offset: Option<Offset>,
    /// How serious it is.
    pub severity: Severity,
    /// What was found, and what the node's next start does about it.
    pub description: String,
}

/// Collects findings.
#[derive(Debug)]
pub struct Findings {
    root: PathBuf,
    findings: Vec<Finding>,
    /// For each file: the number of findings that were kept, the number of surplus findings that were dropped, and the
    /// worst severity among the dropped ones.
    per_file: BTreeMap<String, (usize, u64, Severity)>,
    is_clean: bool,
}

impl Findings {
    /// An empty collection. File names are relative to `root`.
    pub fn new(root: &Path) -> Self {
        Self {
            root: root.to_owned(),
            findings: Vec::new(),
            per_file: BTreeMap::new(),
            is_clean: true,
        }
    }

    /// Adds a finding. `file` is relative to the root. The first 20 findings of a file and the
    /// first 10,000 in total are kept in full.
    pub fn add(
        &mut self,
        severity: Severity,
        file: &str,
        position: impl Into<Option<u64>>,
        offset: impl Into<Option<Offset>>,
        what: impl Into<String>,
    ) {
        if severity != Severity::Note {
            self.is_clean = false;
        }
        if !self.per_file.contains_key(file) && self.per_file.len() >= TOTAL {
            return;
        }

        let (count, surplus, worst) =
            self.per_file
                .entry(file.to_owned())
                .or_insert((0, 0, Severity::Note));
        if *count >= PER_FILE || self.findings.len() >= TOTAL {
            *surplus += 1;
            // The worst severity is the lowest in the order of `Severity`.
            *worst = (*worst).min(severity);
            return;
        }

        *count += 1;
        self.findings.push(Finding {
            file: self.root.join(file),
            position: position.into(),
            offset: offset.into(),
            severity,
            description: what.into(),
        });
    }

    /// Whether there are no findings except notes.
    pub fn is_clean(&self) -> bool {
        self.is_clean
    }

    /// All kept findings in the order they were added, plus one entry for each file with surplus
    /// findings.
    pub fn into_list(mut self) -> Vec<Finding> {
        for (file, (_, surplus, worst)) in &self.per_file {
            if *surplus > 0 {
                self.findings.push(Finding {
                    file: self.root.join(file),
                    position: None,
                    offset: None,
                    severity: *worst,
                    description: format!("and {surplus} more in this file"),
                });
            }
        }
        self.findings
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn surplus_findings_of_a_file_are_only_counted() {
        let mut findings = Findings::new(Path::new("data"));
        findings.add(Severity::Note, "a", None, None, "fine");
        assert!(findings.is_clean());
        for position in 0..50 {
            findings.add(Severity::Corruption, "b", position, None, "broken");
        }
        assert!(!findings.is_clean());
        let list = findings.into_list();
        assert_eq!(list.len(), 1 + PER_FILE + 1);
        let last = list.last().unwrap();
        assert_eq!(last.file, Path::new("data/b"));
        assert_eq!(last.description, "and 30 more in this file");
        assert_eq!(last.severity, Severity::Corruption);
    }
}
