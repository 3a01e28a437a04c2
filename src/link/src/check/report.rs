//! The result of `quorate link check`.

/// The maximum number of subjects that a finding lists.
const MAX_SUBJECTS: usize = 20;
/// The maximum number of findings. The source chooses the names of settings and the texts of errors.
const MAX_FINDINGS: usize = 200;

/// What a link would copy, and what needs attention before it does.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CheckReport {
    /// The source's cluster ID.
    pub cluster_id: String,
    /// The number of its live brokers.
    pub brokers: u32,
    /// The number of topics that match the patterns.
    pub topics: u32,
    /// The number of their partitions.
    pub partitions: u64,
    /// The number of groups that match the patterns.
    pub groups: u32,
    /// The size of one replica of those partitions, without tiered storage, if the source reports it.
    pub bytes: Option<u64>,
    /// At most 200 findings, with the most severe first.
    pub findings: Vec<CheckFinding>,
}

/// How much a [`CheckFinding`] matters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum CheckSeverity {
    /// Something will not be copied until this is fixed.
    Blocker,
    /// Clients may fail or behave differently after they have moved, or a part of the source could not be checked.
    Warning,
    /// A difference that rarely needs any action.
    Note,
}

/// One thing that needs attention. All of its text is safe to print.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckFinding {
    /// How much it matters.
    pub severity: CheckSeverity,
    /// What was found.
    pub summary: String,
    /// The next step for the operator. It may be empty for a note.
    pub remedy: String,
    /// The first 20 topics, groups, users or ACLs to which it applies.
    pub subjects: Vec<String>,
    /// The number of all subjects, or 0 if the finding is about the whole source.
    pub count: u32,
}

impl CheckReport {
    /// Adds a reason for which a link could not import the source's schemas (LK-18).
    pub fn add_schema_problem(&mut self, problem: &str) {
        let summary = "the schemas cannot be copied completely";
        let remedy =
            "fix that, or leave out --registry and copy the schemas with `quorate schema import`";
        self.add_about(problem, CheckSeverity::Blocker, summary, remedy);
    }

    /// Adds a finding about the whole source.
    pub(super) fn add(&mut self, severity: CheckSeverity, summary: &str, remedy: &str) {
        self.finding(severity, summary, remedy);
    }

    /// Adds a subject to the finding with this summary.
    pub(super) fn add_about(
        &mut self,
        subject: impl ToString,
        severity: CheckSeverity,
        summary: &str,
        remedy: &str,
    ) {
        if let Some(finding) = self.finding(severity, summary, remedy) {
            finding.count += 1;
            if finding.subjects.len() < MAX_SUBJECTS {
                finding.subjects.push(subject.to_string());
            }
        }
    }

    /// Finds or inserts a finding. At the limit, the least severe one is dropped, which may be this one.
    fn finding(
        &mut self,
        severity: CheckSeverity,
        summary: &str,
        remedy: &str,
    ) -> Option<&mut CheckFinding> {
        let findings = &mut self.findings;
        if let Some(index) = findings
            .iter()
            .position(|finding| finding.summary == summary)
        {
            return findings.get_mut(index);
        }

        let index = findings.partition_point(|finding| finding.severity <= severity);
        let finding = CheckFinding {
            severity,
            summary: summary.to_owned(),
            remedy: remedy.to_owned(),
            subjects: Vec::new(),
            count: 0,
        };
        findings.insert(index, finding);
        findings.truncate(MAX_FINDINGS);
        findings.get_mut(index)
    }
}
