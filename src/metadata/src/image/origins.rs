//! Deduplicates proposals (M5). An *origin* is a process that proposes changes. The image keeps the outcomes of each
//! origin's most recent proposals, its *window*, so that a duplicate gets the original outcomes and is not applied again.

use imbl::{OrdMap, OrdSet};
use quorate_types::{DirectoryId, Incarnation, NodeId, RaftIndex};
use serde::{Deserialize, Serialize};

use crate::command::{Origin, Outcome};

/// The number of proposals that are kept for each origin.
const WINDOW: usize = 1_024;
/// The outcomes of a proposal are *large* if they have more items than this.
const LARGE_ITEMS: usize = 32;
/// The number of proposals with large outcomes that are kept for each origin. Clients decide how many items a proposal
/// has, and a whole window of large outcomes would take 200 MiB in a snapshot.
const LARGE_WINDOW: usize = 64;
/// The number of data directories per node for which proposals are kept.
const DIRECTORIES: usize = 4;

/// The last proposals of each data directory.
pub(crate) type Origins = OrdMap<(NodeId, DirectoryId), OriginWindow>;

/// Stores an origin's window. If its node then has more than [`DIRECTORIES`] windows, the least recently used is dropped.
pub(crate) fn store_window(origins: &mut Origins, origin: &Origin, window: OriginWindow) {
    let node = origin.node;
    origins.insert((node, origin.directory), window);

    let first = (node, DirectoryId::from_bytes([0; 16]));
    let last = (node, DirectoryId::from_bytes([255; 16]));
    let node_windows = || origins.range(first..=last);
    if node_windows().count() > DIRECTORIES
        && let Some((oldest, _)) = node_windows().min_by_key(|(_, window)| window.last_used_index)
    {
        let oldest = *oldest;
        origins.remove(&oldest);
    }
}

/// The last [`WINDOW`] proposals of one process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredWindow", into = "StoredWindow")]
pub(crate) struct OriginWindow {
    pub(crate) incarnation: Incarnation,
    /// The log index of the last proposal.
    last_used_index: RaftIndex,
    /// The outcomes of all sequence numbers up to and including this one have been dropped.
    evicted_through: u64,
    /// The outcomes by sequence number. `None` for large outcomes that were dropped early.
    outcomes: OrdMap<u64, Option<Vec<Outcome>>>,
    /// The sequence numbers in `outcomes` whose outcomes are large.
    large: OrdSet<u64>,
}

fn is_large(outcomes: &[Outcome]) -> bool {
    let items = outcomes.iter().map(|outcome| match outcome {
        Outcome::ItemResults { refused } => refused.len(),
        Outcome::Transactions { results } => results.len(),
        _ => 1,
    });
    items.sum::<usize>() > LARGE_ITEMS
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredWindow {
    incarnation: Incarnation,
    last_used_index: RaftIndex,
    evicted_through: u64,
    outcomes: Vec<(u64, Option<Vec<Outcome>>)>,
}

impl From<StoredWindow> for OriginWindow {
    fn from(stored: StoredWindow) -> Self {
        let StoredWindow {
            incarnation,
            last_used_index: used,
            evicted_through,
            outcomes,
        } = stored;

        let large = outcomes
            .iter()
            .filter(|(_, outcomes)| outcomes.as_deref().is_some_and(is_large));
        Self {
            large: large.map(|(sequence, _)| *sequence).collect(),
            incarnation,
            last_used_index: used,
            evicted_through,
            outcomes: outcomes.into_iter().collect(),
        }
    }
}

impl From<OriginWindow> for StoredWindow {
    fn from(window: OriginWindow) -> Self {
        let OriginWindow {
            incarnation,
            last_used_index: used,
            evicted_through,
            outcomes,
            large: _,
        } = window;
        Self {
            incarnation,
            last_used_index: used,
            evicted_through,
            outcomes: outcomes.into_iter().collect(),
        }
    }
}

/// Whether the proposal with a given sequence number has already been applied.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum SequenceStatus {
    /// The proposal has not been applied.
    New,
    /// The proposal was applied, with these outcomes.
    Repeat(Vec<Outcome>),
    /// The proposal may have been applied, but its outcomes are no longer known.
    Forgotten,
}

impl OriginWindow {
    pub(crate) fn new(incarnation: Incarnation) -> Self {
        Self {
            incarnation,
            last_used_index: RaftIndex::ZERO,
            evicted_through: 0,
            outcomes: OrdMap::new(),
            large: OrdSet::new(),
        }
    }

    pub(crate) fn look_up(&self, sequence: u64) -> SequenceStatus {
        match self.outcomes.get(&sequence) {
            Some(Some(outcomes)) => SequenceStatus::Repeat(outcomes.clone()),
            Some(None) => SequenceStatus::Forgotten,
            None if sequence <= self.evicted_through => SequenceStatus::Forgotten,
            None => SequenceStatus::New,
        }
    }

    pub(crate) fn record(&mut self, at: RaftIndex, sequence: u64, outcomes: Vec<Outcome>) {
        assert!(
            sequence > self.evicted_through && !self.outcomes.contains_key(&sequence),
            "proposal {sequence} must be applied at most once"
        );

        self.last_used_index = at;
        if is_large(&outcomes) {
            self.large.insert(sequence);
        }
        self.outcomes.insert(sequence, Some(outcomes));

        if self.large.len() > LARGE_WINDOW
            && let Some(oldest) = self.large.remove_min()
        {
            self.outcomes.insert(oldest, None);
        }

        while self.outcomes.len() > WINDOW {
            let Some(oldest) = self.outcomes.get_min().map(|(sequence, _)| *sequence) else {
                break;
            };
            self.outcomes.remove(&oldest);
            self.large.remove(&oldest);
            self.evicted_through = oldest;
        }
    }
}
