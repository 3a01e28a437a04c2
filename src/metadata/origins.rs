//! The last proposals of each origin, with their outcomes. A proposal that arrives again gets its
//! first outcomes and is not applied again.

use imbl::{OrdMap, OrdSet};
use quorate_types::{DirectoryId, Incarnation, NodeId, RaftIndex};
use serde::{Deserialize, Serialize};

use crate::command::{Origin, Outcome};

/// The number of proposals that are kept for each origin.
const WINDOW: usize = 1_024;
/// Outcomes with more items than this are large.
const LARGE_ITEMS: usize = 32;
/// The number of large outcomes that are kept for each origin. Clients decide how many items a proposal has, and a whole
/// window of them would take 200 MiB in a snapshot.
const LARGE_WINDOW: usize = 64;
/// The number of data directories of one node whose proposals are kept.
const DIRECTORIES: usize = 4;

/// The last proposals of each data directory.
pub(crate) type Origins = OrdMap<(NodeId, DirectoryId), OriginWindow>;

/// Stores the window of an origin. If its node has more than [`DIRECTORIES`], the directory whose
/// last proposal is the oldest is dropped.
pub(crate) fn store_window(origins: &mut Origins, origin: &Origin, window: OriginWindow) {
    let node = origin.node;
    origins.insert((node, origin.directory), window);
    let first = (node, DirectoryId::from_bytes([0; 16]));
    let last = (node, DirectoryId::from_bytes([255; 16]));
    let of_node = || origins.range(first..=last);
    if of_node().count() > DIRECTORIES
        && let Some((oldest, _)) = of_node().min_by_key(|(_, window)| window.used)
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
    used: RaftIndex,
    /// The outcomes of sequences up to this one were dropped.
    floor: u64,
    /// `None` for large outcomes that were dropped early.
    outcomes: OrdMap<u64, Option<Vec<Outcome>>>,
    /// The sequences in `outcomes` whose outcomes are large.
    large: OrdSet<u64>,
}

fn is_large(outcomes: &[Outcome]) -> bool {
    let items = outcomes.iter().map(|outcome| match outcome {
        Outcome::Judged { refused } => refused.len(),
        Outcome::Transactions { results } => results.len(),
        _ => 1,
    });
    items.sum::<usize>() > LARGE_ITEMS
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredWindow {
    incarnation: Incarnation,
    used: RaftIndex,
    floor: u64,
    outcomes: Vec<(u64, Option<Vec<Outcome>>)>,
}

impl From<StoredWindow> for OriginWindow {
    fn from(stored: StoredWindow) -> Self {
        let StoredWindow {
            incarnation,
            used,
            floor,
            outcomes,
        } = stored;
        let large = outcomes
            .iter()
            .filter(|(_, it)| it.as_deref().is_some_and(is_large));
        Self {
            large: large.map(|(sequence, _)| *sequence).collect(),
            incarnation,
            used,
            floor,
            outcomes: outcomes.into_iter().collect(),
        }
    }
}

impl From<OriginWindow> for StoredWindow {
    fn from(window: OriginWindow) -> Self {
        let OriginWindow {
            incarnation,
            used,
            floor,
            outcomes,
            large: _,
        } = window;
        Self {
            incarnation,
            used,
            floor,
            outcomes: outcomes.into_iter().collect(),
        }
    }
}

/// Whether a sequence was applied before.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum SequenceStatus {
    /// It was not applied.
    New,
    /// It was applied, with these outcomes.
    Repeat(Vec<Outcome>),
    /// Its outcomes are no longer kept, so it may have been applied.
    Forgotten,
}

impl OriginWindow {
    pub(crate) fn new(incarnation: Incarnation) -> Self {
        Self {
            incarnation,
            used: RaftIndex::ZERO,
            floor: 0,
            outcomes: OrdMap::new(),
            large: OrdSet::new(),
        }
    }

    pub(crate) fn look_up(&self, sequence: u64) -> SequenceStatus {
        match self.outcomes.get(&sequence) {
            Some(Some(outcomes)) => SequenceStatus::Repeat(outcomes.clone()),
            Some(None) => SequenceStatus::Forgotten,
            None if sequence <= self.floor => SequenceStatus::Forgotten,
            None => SequenceStatus::New,
        }
    }

    pub(crate) fn record(&mut self, at: RaftIndex, sequence: u64, outcomes: Vec<Outcome>) {
        self.used = at;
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
            self.floor = oldest;
        }
    }
}
