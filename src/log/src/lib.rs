//! The storage layer of a node: its data directory, and a log for each partition, with segments, indexes, checkpoints,
//! recovery, compaction, and group commit with a journal.
//!
//! This crate is blocking and uses no async runtime. All file access goes through [`Dir`], so the simulator runs the
//! same code on a simulated disk. The crate's README describes the files and the rules for handling them.
//!
//! Invariant (R13): every record below [`PartitionLog::flushed_end`] is on disk, with all earlier
//! segments and directory entries.

mod compaction;
mod directory;
mod error;
mod fs;
mod inspect;
mod journal;
mod metrics;
mod options;
mod parallel;
mod partition;
mod reader;
mod recovery;
mod segment;
mod sync;
#[cfg(test)]
mod test_dir;
#[cfg(test)]
mod test_log;

pub use compaction::CompactionTicket;
pub use compaction::clean::Compacted;
pub use compaction::offset_map::OffsetMap;
pub use directory::recovered::set_aside_logs;
pub use directory::replay::open_journal;
pub use directory::space::{DiskFull, DiskSpace, Space, SpaceState};
pub use directory::state::{DirectoryState, FoundPartition, topic_in_path};
pub use directory::stopped::StoppedDirectory;
pub use directory::{DataDirectory, Disk};
pub use error::{LogError, ReadError, RepairError};
pub use fs::os::{Delays, OsDir, OsFile, SlowDir, SlowFile};
pub use fs::{Dir, DirFile, Entry, OpenMode};
pub use inspect::finding::{Finding, Findings, Severity};
pub use inspect::offline::{Offline, OfflinePartition, OfflineTarget};
pub use inspect::verify::verify_partition;
pub use inspect::verify_directory::{DirectoryFacts, verify_directory};
pub use inspect::verify_segment::CheckTotals;
pub use inspect::view::{PartitionFiles, StoredPositions};
pub use journal::contents::{Extent, JournalContents};
pub use journal::dir::{CheckpointNeed, JournalCheckpoint, JournalDir, JournalFile};
pub use journal::options::JournalOptions;
pub use journal::restored::{RestoredDir, RestoredFile};
pub use metrics::describe as describe_metrics;
pub use options::LogOptions;
pub use partition::flush::{FlushDone, FlushTicket};
pub use partition::flusher::Flusher;
pub use partition::log::PartitionLog;
pub use partition::save::{FileWork, Saver};
pub use reader::slice::LogSlice;
pub use reader::tail::TailBudget;
pub use reader::{LogReader, first_record_at_or_after};
pub use recovery::damage::clear_damage_mark;
pub use recovery::open::{RecoveryContext, RecoveryReport};
pub use recovery::repair::{Copied, Damage, Repair, RepairTicket, Repaired};
pub use recovery::scrub::ScrubProgress;
pub use segment::walk::{SegmentPart, SegmentWalk, segments};
pub use segment::{LogStart, SegmentSummary};
pub use sync::SyncRequest;
