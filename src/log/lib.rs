//! The storage layer of a node: its data directory, and a log for each partition, with segments, indexes, checkpoints,
//! recovery, compaction and group commit.
//!
//! This crate is blocking and uses no async runtime. All file access goes through [`Dir`], so the simulator runs the
//! same code on a simulated disk. The crate's README describes the files and the rules for handling them.
//!
//! Invariant (R13): every record below [`PartitionLog::flushed_end`] is on disk, with all earlier
//! segments and directory entries.

#[cfg(test)]
mod append_tests;
mod checkpoint;
mod clean;
mod close_all;
mod compaction;
#[cfg(test)]
mod compaction_tests;
mod damage;
mod data_directory;
#[cfg(test)]
mod data_directory_tests;
mod dir;
mod directory_state;
mod due_saves;
mod error;
mod eviction;
mod finding;
mod flush;
#[cfg(test)]
mod flush_tests;
mod gaps;
#[cfg(test)]
mod gaps_tests;
mod identity;
mod index;
mod log_start;
#[cfg(test)]
mod log_start_tests;
mod merge;
mod metrics;
mod offline;
#[cfg(test)]
mod offline_tests;
mod offset_map;
mod open;
mod open_all;
mod open_files;
mod options;
mod os_dir;
mod parallel;
mod partition_log;
#[cfg(test)]
mod producer_tests;
mod read_ends;
#[cfg(test)]
mod read_tests;
mod reader;
mod recovery;
#[cfg(test)]
mod recovery_tests;
mod removal;
mod repair;
#[cfg(test)]
mod repair_tests;
mod rewrite;
mod save;
mod scrub;
mod segment;
mod segment_file;
mod set_aside;
mod settled_end;
mod slice;
mod space;
mod tail;
#[cfg(test)]
mod test_dir;
#[cfg(test)]
mod test_log;
#[cfg(test)]
mod transaction_tests;
mod transactions;
mod truncate;
mod verify;
mod verify_directory;
mod verify_files;
mod verify_segment;
mod view;
mod walk;

pub use clean::Compacted;
pub use compaction::CompactionTicket;
pub use damage::clear_damage_mark;
pub use data_directory::DataDirectory;
pub use dir::{Dir, DirFile, Entry, OpenMode};
pub use directory_state::{DirectoryState, FoundPartition, topic_in_path};
pub use error::{LogError, ReadError};
pub use finding::{Finding, Findings, Severity};
pub use flush::{FlushDone, FlushTicket, Flusher};
pub use metrics::describe as describe_metrics;
pub use offline::{Offline, OfflinePartition, OfflineTarget};
pub use offset_map::OffsetMap;
pub use open::{RecoveryContext, RecoveryReport};
pub use options::LogOptions;
pub use os_dir::{OsDir, OsFile, SlowDir, SlowFile};
pub use partition_log::PartitionLog;
pub use reader::LogReader;
pub use repair::{Copied, Damage, Repair, RepairTicket, Repaired};
pub use save::{FileWork, Saver};
pub use scrub::ScrubProgress;
pub use segment::{LogStart, SegmentSummary};
pub use slice::LogSlice;
pub use space::{DiskFull, DiskSpace, Space, SpaceState};
pub use tail::TailBudget;
pub use verify::verify_partition;
pub use verify_directory::{DirectoryFacts, verify_directory};
pub use verify_segment::CheckTotals;
pub use view::{PartitionFiles, StoredPositions};
pub use walk::{SegmentPart, SegmentWalk, segments};
