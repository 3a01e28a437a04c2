//! The gauge `quorate_findings`, which counts the findings of `quorate cluster status` (OPS-47).

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_insight::{Finding, Insight, Severity, Subject};
use quorate_quorum::QuorumHandle;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::exposition::Exposition;

/// How long the counts are reused. Computing them queries the other nodes, which frequent scrapes must not multiply.
const MAX_AGE: Duration = Duration::from_secs(1);

/// The number of findings by the labels `severity` and `subject`.
type FindingCounts = BTreeMap<(&'static str, &'static str), usize>;

/// The latest counts, and when they were computed.
#[derive(Default)]
pub(super) struct FindingsGauge(Mutex<Option<(Instant, FindingCounts)>>);

impl FindingsGauge {
    /// Writes the gauge. Concurrent scrapes share one computation, in which every query to another node has a timeout.
    pub(super) async fn write(
        &self,
        out: &mut Exposition,
        insight: &Insight,
        quorum: &QuorumHandle,
    ) {
        let mut cache = self.0.lock().await;
        let counts = match &*cache {
            Some((computed_at, counts)) if computed_at.elapsed() < MAX_AGE => counts,
            _ => {
                let findings = insight.findings(&quorum.image()).await;
                &cache.insert((Instant::now(), count(&findings))).1
            }
        };

        let name = "quorate_findings";
        out.gauge(
            name,
            "Problems that `quorate cluster status` reports on this node, by severity and kind of subject",
        );
        for ((severity, subject), count) in counts {
            let labels = format!("severity=\"{severity}\",subject=\"{subject}\"");
            out.value(name, &labels, count);
        }
    }
}

fn count(findings: &[Finding]) -> FindingCounts {
    // The zeros let a query tell a healthy cluster from one that is not being scraped.
    let mut counts = FindingCounts::new();
    for severity in ["critical", "warning"] {
        for subject in ["cluster", "node", "topic", "group", "link"] {
            counts.insert((severity, subject), 0);
        }
    }

    for finding in findings {
        let severity = match finding.severity {
            Severity::Critical => "critical",
            Severity::Warning => "warning",
        };
        // The label has only the kind of the subject, because clients choose the names of topics and groups.
        let subject = match finding.subject {
            Subject::Cluster => "cluster",
            Subject::Node(_) => "node",
            Subject::Topic(_) => "topic",
            Subject::Group(_) => "group",
            Subject::Link(_) => "link",
        };
        *counts.entry((severity, subject)).or_default() += 1;
    }
    counts
}
