//! Divides partitions among the replica loops of a node, and among the replication streams between two nodes (R24).
//!
//! Every partition belongs to one of eight *lanes*, which is the same on all nodes. Nothing on disk depends on it.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::{InvalidValue, TopicPartition};

const LANES: u8 = 8;

/// Any eight partitions of a topic that begin at a multiple of eight have different lanes. Each such block is rotated by
/// its own hash. Otherwise a node of four, which leads every fourth partition, would lead all of them on one loop.
fn lane_of(id: &TopicPartition) -> u8 {
    let lanes = u64::from(LANES);
    let partition = u64::from(id.partition.get());
    let rotation = xxh3_64_with_seed(id.topic_id.as_bytes(), partition / lanes);
    (rotation.wrapping_add(partition) % lanes) as u8
}

/// The number of replica loops of a node: 1, 2, 4 or 8.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "u8", into = "u8")]
pub struct LoopCount(u8);

impl LoopCount {
    /// A single loop, which has all lanes.
    pub const ONE: Self = Self(1);

    /// The default for a machine: the largest count that is at most a quarter of its cores, and at least 1. The other
    /// cores are left to clients' connections, reads and flushes.
    pub fn for_cores(cores: usize) -> Self {
        let limit = (cores / 4).clamp(1, LANES.into());
        Self(1 << limit.ilog2())
    }

    /// Returns the number.
    pub fn get(self) -> usize {
        self.0.into()
    }

    /// Whether there is a single loop.
    pub fn is_one(&self) -> bool {
        *self == Self::ONE
    }

    /// The lanes of each loop, in the order of their indexes.
    pub fn loops(self) -> impl Iterator<Item = Lanes> {
        (0..self.0).map(move |index| Lanes { count: self, index })
    }

    /// The lanes of the loop that owns a partition.
    pub fn loop_of(self, id: &TopicPartition) -> Lanes {
        let index = if self.is_one() {
            0
        } else {
            lane_of(id) % self.0
        };
        Lanes { count: self, index }
    }

    /// The lanes of the loop that owns all lanes of a stream. `None` if they belong to several loops.
    pub fn loop_of_stream(self, stream: Lanes) -> Option<Lanes> {
        let index = stream.index % self.0;
        (stream.count >= self).then_some(Lanes { count: self, index })
    }
}

impl Default for LoopCount {
    fn default() -> Self {
        Self::ONE
    }
}

impl TryFrom<u8> for LoopCount {
    type Error = InvalidValue;

    fn try_from(count: u8) -> Result<Self, InvalidValue> {
        if count.is_power_of_two() && count <= LANES {
            Ok(Self(count))
        } else {
            Err("must be 1, 2, 4 or 8".into())
        }
    }
}

impl From<LoopCount> for u8 {
    fn from(count: LoopCount) -> Self {
        count.0
    }
}

impl FromStr for LoopCount {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        text.parse::<u8>().unwrap_or(0).try_into()
    }
}

impl fmt::Display for LoopCount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The lanes of one replica loop or replication stream: those whose number modulo the count is the index. As text, it is
/// `INDEX/COUNT`, such as `0/4`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Lanes {
    count: LoopCount,
    index: u8,
}

impl Lanes {
    /// All lanes.
    pub const ALL: Self = Self {
        count: LoopCount::ONE,
        index: 0,
    };

    /// The number of loops or streams that share all lanes in this way.
    pub fn count(self) -> LoopCount {
        self.count
    }

    /// The position among them, from 0.
    pub fn index(self) -> usize {
        self.index.into()
    }

    /// Whether a partition belongs to one of these lanes.
    pub fn contains(self, id: &TopicPartition) -> bool {
        self.count.loop_of(id) == self
    }
}

impl FromStr for Lanes {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        let parse = || {
            let (index, count) = text.split_once('/')?;
            let count: LoopCount = count.parse().ok()?;
            count.loops().nth(index.parse().ok()?)
        };
        parse().ok_or_else(|| "must have the form INDEX/COUNT, such as 0/4".into())
    }
}

impl fmt::Display for Lanes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.index, self.count)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::{PartitionId, TopicId};

    const COUNTS: [LoopCount; 4] = [LoopCount(1), LoopCount(2), LoopCount(4), LoopCount(8)];

    fn partition(number: u32) -> TopicPartition {
        TopicPartition::new(TopicId::from_bytes([7; 16]), PartitionId::new(number))
    }

    /// Nodes that disagree on a lane cannot replicate the partition.
    #[test]
    fn lanes_never_change() {
        let lanes = [0, 1, 8, 16, 9_999].map(|number| lane_of(&partition(number)));
        assert_eq!(lanes, [3, 4, 6, 6, 3]);
    }

    #[test]
    fn eight_consecutive_partitions_use_all_lanes() {
        for first in [0, 8, 800] {
            let lanes = (first..first + 8).map(|number| lane_of(&partition(number)));
            assert_eq!(BTreeSet::from_iter(lanes).len(), 8);
        }
    }

    #[test]
    fn the_leaders_of_one_node_are_spread_over_its_loops_in_clusters_of_any_size() {
        for nodes in 1..=16 {
            let mut leaders = [0; 4];
            for number in 0..400 {
                leaders[LoopCount(4).loop_of(&partition(number * nodes)).index()] += 1;
            }
            assert!(leaders.iter().all(|count| *count > 60), "{leaders:?}");
        }
    }

    #[test]
    fn a_stream_ends_at_the_loops_that_own_its_partitions() {
        for id in (0..8).map(partition) {
            for streams in COUNTS {
                for loops in COUNTS {
                    let owner = (streams >= loops).then(|| loops.loop_of(&id));
                    assert_eq!(loops.loop_of_stream(streams.loop_of(&id)), owner);
                }
            }
        }
    }

    #[test]
    fn the_default_takes_at_most_a_quarter_of_the_cores() {
        let counts = [1, 7, 8, 15, 16, 31, 32, 256].map(|cores| LoopCount::for_cores(cores).get());
        assert_eq!(counts, [1, 1, 2, 2, 4, 4, 8, 8]);
    }

    #[test]
    fn only_valid_lanes_are_parsed() {
        for lanes in COUNTS.into_iter().flat_map(LoopCount::loops) {
            assert_eq!(lanes.to_string().parse(), Ok(lanes));
        }
        for text in ["", "1", "0/0", "1/3", "4/4", "0/16", "-1/2"] {
            assert!(text.parse::<Lanes>().is_err(), "{text}");
        }
    }
}
