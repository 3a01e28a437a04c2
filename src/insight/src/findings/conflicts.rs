//! Findings about two processes with the same node ID, and about nodes that belong to another cluster (M32, M33).

use quorate_quorum::ConflictKind;

use super::{Evidence, Severity};
use crate::incidents::Subject;

impl Evidence<'_> {
    pub(super) fn check_conflicts(&mut self) {
        for conflict in self.insight.state.quorum.conflicts() {
            let (severity, subject) = match conflict.kind {
                ConflictKind::SecondCluster => (Severity::Critical, Subject::Cluster),
                ConflictKind::ForeignMember if self.quorum.outage.is_some() => {
                    (Severity::Critical, Subject::Cluster)
                }
                ConflictKind::ForeignMember => (Severity::Critical, Subject::Node(conflict.node)),
                ConflictKind::ForeignCaller => (Severity::Warning, Subject::Cluster),
                ConflictKind::DuplicateNode | ConflictKind::WrongAddress => {
                    (Severity::Warning, Subject::Node(conflict.node))
                }
            };

            let what = conflict.headline();
            let advice = conflict.advice();
            let finding = self.add(severity, subject, what, conflict.why, &advice);
            finding.since = Some(conflict.since);
        }
    }
}
