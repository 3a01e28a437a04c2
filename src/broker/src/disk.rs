//! Disk work outside the replica loop, and the reaction to a disk that is full or damaged.

pub(crate) mod compaction_turns;
pub(crate) mod flush_times;
pub(crate) mod pressure;
pub(crate) mod repairs;
pub(crate) mod reports;
pub(crate) mod scrubber;
pub(crate) mod work;
