//! Remembers the processes that were rejected because of their identity, so that the server log, `cluster status`,
//! the console, the readiness check and the metrics can report them (M32, M33).

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_types::{NodeId, Timestamp};
use tokio::time::Instant;

/// Bounds memory use and logging, however many identities callers claim. It applies to each kind, so that a flood of
/// one kind hides no other.
const MAX_CONFLICTS: usize = 64;
/// How long a one-time conflict is kept. The rejected process stops, so this must be long enough for an operator to
/// notice.
const ATTEMPT_LIFETIME: Duration = Duration::from_secs(60);
/// How long an ongoing conflict is kept. It is observed again every few seconds for as long as it lasts.
const CONDITION_LIFETIME: Duration = Duration::from_secs(10);
/// A wrong address is reported only after this long, because it is normal for a moment after a node has moved.
const WRONG_ADDRESS_DELAY: Duration = Duration::from_secs(2);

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
    /// The address of a node leads to another process (M3).
    WrongAddress,
}

impl ConflictKind {
    /// All kinds.
    pub const ALL: [Self; 5] = [
        Self::SecondCluster,
        Self::ForeignMember,
        Self::ForeignCaller,
        Self::DuplicateNode,
        Self::WrongAddress,
    ];

    /// The name in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::SecondCluster => "second-cluster",
            Self::ForeignMember => "foreign-member",
            Self::ForeignCaller => "foreign-caller",
            Self::DuplicateNode => "duplicate-node",
            Self::WrongAddress => "wrong-address",
        }
    }

    fn lifetime(self) -> Duration {
        match self {
            Self::SecondCluster | Self::ForeignMember | Self::WrongAddress => CONDITION_LIFETIME,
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
            ConflictKind::WrongAddress => {
                format!("The address of node {node} leads to another process")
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
            ConflictKind::WrongAddress => format!(
                "If node {node} has just moved, wait until DNS has its new address. Otherwise correct its DNS \
                 record, or use the name in its --internal-advertise in --controllers."
            ),
        }
    }

    /// Headline, cause and advice in one text.
    pub fn describe(&self) -> String {
        format!("{}. {} {}", self.headline(), self.why, self.advice())
    }
}

struct TrackedConflict {
    conflict: Conflict,
    first_seen: Instant,
    last_seen: Instant,
    is_reported: bool,
}

impl TrackedConflict {
    fn is_current(&self) -> bool {
        self.last_seen.elapsed() < self.conflict.kind.lifetime()
    }
}

/// The current conflicts.
#[derive(Default)]
pub(crate) struct Conflicts(Mutex<BTreeMap<(ConflictKind, NodeId), TrackedConflict>>);

impl Conflicts {
    /// Records a conflict, and logs it unless it is already known.
    pub(crate) fn note(&self, kind: ConflictKind, node: NodeId, why: String) {
        let mut conflicts = self.0.lock();
        conflicts.retain(|_, tracked| tracked.is_current());

        let same_kind = conflicts.keys().filter(|(other, _)| *other == kind);
        if same_kind.count() >= MAX_CONFLICTS && !conflicts.contains_key(&(kind, node)) {
            return;
        }

        let now = Instant::now();
        let tracked = conflicts
            .entry((kind, node))
            .or_insert_with(|| TrackedConflict {
                conflict: Conflict {
                    kind,
                    node,
                    since: Timestamp::now(),
                    why: String::new(),
                },
                first_seen: now,
                last_seen: now,
                is_reported: false,
            });
        tracked.conflict.why = why;
        tracked.last_seen = now;

        let is_due =
            kind != ConflictKind::WrongAddress || now >= tracked.first_seen + WRONG_ADDRESS_DELAY;
        if is_due && !tracked.is_reported {
            tracked.is_reported = true;
            tracing::warn!(conflict = kind.name(), "{}", tracked.conflict.describe());
        }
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
            .filter(|tracked| tracked.is_reported && tracked.is_current())
            .map(|tracked| tracked.conflict.clone())
            .collect()
    }
}
