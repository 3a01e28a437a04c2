//! Findings about second processes of a node, and about nodes of other clusters (M32, M33).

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
                ConflictKind::DuplicateNode => (Severity::Warning, Subject::Node(conflict.node)),
            };
            let what = (conflict.headline(), Some(conflict.since));
            let advice = conflict.advice();
            self.add(severity, subject, what, conflict.why, &advice);
        }
    }
}
