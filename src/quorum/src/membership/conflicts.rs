//! Remembers the processes that were rejected because of their identity, so that the server log, `cluster status`,
//! the console, the readiness check and the metrics can report them (M32, M33).

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_types::{NodeId, Timestamp};
use tokio::time::Instant;

/// Bounds memory use and logging, however many identities callers claim.
const MAX_CONFLICTS: usize = 64;
/// How long a one-time conflict is kept. The rejected process stops, so this must be long enough for an operator to
/// notice.
const ATTEMPT_LIFETIME: Duration = Duration::from_secs(60);
/// How long an ongoing conflict is kept. It is observed again every few seconds for as long as it lasts.
const CONDITION_LIFETIME: Duration = Duration::from_secs(10);

/// The kinds of [`Conflict`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConflictKind {
    /// This node has the id and address of a member that another cluster is missing. It has probably lost its disk
    /// and bootstrapped a second cluster.
    SecondCluster,
    /// A node of another cluster responds at the address of a member of this cluster.
    ForeignMember,
    /// A node of another cluster has called this node.
    ForeignCaller,
    /// A second process was started with the id of a running node.
    DuplicateNode,
}

impl ConflictKind {
    /// All kinds.
    pub const ALL: [Self; 4] = [
        Self::SecondCluster,
        Self::ForeignMember,
        Self::ForeignCaller,
        Self::DuplicateNode,
    ];

    /// The name in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::SecondCluster => "second-cluster",
            Self::ForeignMember => "foreign-member",
            Self::ForeignCaller => "foreign-caller",
            Self::DuplicateNode => "duplicate-node",
        }
    }

    fn lifetime(self) -> Duration {
        match self {
            Self::SecondCluster | Self::ForeignMember => CONDITION_LIFETIME,
            Self::ForeignCaller | Self::DuplicateNode => ATTEMPT_LIFETIME,
        }
    }
}

/// A recent contact with a process that has the id of another process or belongs to another cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Conflict {
    /// Its kind.
    pub kind: ConflictKind,
    /// The node id that it concerns.
    pub node: NodeId,
    /// When this node first noticed it.
    pub since: Timestamp,
    /// What was observed, in complete sentences.
    pub why: String,
}

impl Conflict {
    /// The problem, as a short sentence without a period.
    pub fn headline(&self) -> String {
        let node = self.node;
        match self.kind {
            ConflictKind::SecondCluster => {
                format!("Node {node} has taken the place of a node of another cluster")
            }
            ConflictKind::ForeignMember => format!("Node {node} belongs to another cluster"),
            ConflictKind::ForeignCaller => format!("Node {node} of another cluster was refused"),
            ConflictKind::DuplicateNode => {
                format!("A second process with the id of node {node} was refused")
            }
        }
    }

    /// What to do, in complete sentences.
    pub fn advice(&self) -> String {
        let node = self.node;
        match self.kind {
            ConflictKind::SecondCluster => format!(
                "If node {node} has lost its data directory, stop it and start it with the original one. If \
                 this new cluster is intended, stop the remaining nodes of the old one."
            ),
            ConflictKind::ForeignMember => format!(
                "Stop it, and start node {node} with its original data directory. An empty directory works \
                 only while the other controllers have a leader and are listed in its --controllers."
            ),
            ConflictKind::ForeignCaller => {
                "Check --controllers and --data-dir of that node, or stop it.".to_owned()
            }
            ConflictKind::DuplicateNode => format!(
                "Give that process an unused --node-id and an empty data directory. To replace node {node}, \
                 stop it first."
            ),
        }
    }

    /// Headline, cause and advice in one text.
    pub fn describe(&self) -> String {
        format!("{}. {} {}", self.headline(), self.why, self.advice())
    }
}

/// The current conflicts, each with the time at which it was last seen.
#[derive(Default)]
pub(crate) struct Conflicts(Mutex<BTreeMap<(ConflictKind, NodeId), (Conflict, Instant)>>);

impl Conflicts {
    /// Records a conflict, and logs it unless it is already known.
    pub(crate) fn note(&self, kind: ConflictKind, node: NodeId, why: String) {
        let mut conflicts = self.0.lock();
        conflicts.retain(|(kind, _), (_, last_seen)| last_seen.elapsed() < kind.lifetime());

        if let Some((conflict, last_seen)) = conflicts.get_mut(&(kind, node)) {
            conflict.why = why;
            *last_seen = Instant::now();
            return;
        }

        // `SecondCluster` is exempt from the limit, because there is at most one and readiness depends on it.
        if conflicts.len() >= MAX_CONFLICTS && kind != ConflictKind::SecondCluster {
            return;
        }

        let conflict = Conflict {
            kind,
            node,
            since: Timestamp::now(),
            why,
        };
        tracing::warn!(conflict = kind.name(), "{}", conflict.describe());
        conflicts.insert((kind, node), (conflict, Instant::now()));
    }

    /// Forgets a conflict that is known to be over.
    pub(crate) fn resolve(&self, kind: ConflictKind, node: NodeId) {
        self.0.lock().remove(&(kind, node));
    }

    /// The conflicts that have not expired, sorted by kind and node.
    pub(crate) fn current(&self) -> Vec<Conflict> {
        let conflicts = self.0.lock();
        conflicts
            .values()
            .filter(|(conflict, last_seen)| last_seen.elapsed() < conflict.kind.lifetime())
            .map(|(conflict, _)| conflict.clone())
            .collect()
    }
}
