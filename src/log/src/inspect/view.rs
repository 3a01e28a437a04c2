//! Reads a partition's checkpoint, indexes and snapshots for display.

use quorate_record::{LeaderEpochCache, ProducerStates};
use quorate_types::Offset;

use crate::error::{LogError, at};
use crate::fs::Dir;
use crate::inspect::finding::Findings;
use crate::inspect::verify_files::read_or_report;
use crate::partition::checkpoint::{CHECKPOINT_FILE, POSITIONS_LEN, Positions, unframe};
use crate::segment::file::SegmentFile;
use crate::segment::index::StoredIndex;

/// An intact record of the checkpoint file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoredPositions {
    /// The position in the file, in bytes.
    pub position: u64,
    /// The high watermark.
    pub high_watermark: Offset,
    /// Every record below this offset was on disk.
    pub recovery_point: Offset,
    /// The log start.
    pub log_start: Offset,
}

/// The contents of the files next to a partition's segments. Corrupt files are omitted.
#[derive(Debug, Clone, Default)]
pub struct PartitionFiles {
    /// All intact checkpoint records. The last one is in effect.
    pub positions: Vec<StoredPositions>,
    /// The first offset of each leader epoch, for the segments that have an index.
    pub epochs: LeaderEpochCache,
    /// The producer state at certain offsets.
    pub snapshots: Vec<(Offset, ProducerStates)>,
}

impl PartitionFiles {
    /// Reads the files. Use `verify_partition` to find out why a file was omitted.
    ///
    /// # Errors
    /// [`LogError`] if the directory cannot be listed.
    pub fn read<D: Dir>(dir: &D, folder: &str) -> Result<Self, LogError> {
        let mut ignored_findings = Findings::new(std::path::Path::new(""));
        let mut read =
            |name: &str| read_or_report(dir, &format!("{folder}/{name}"), &mut ignored_findings);

        let positions_file = read(CHECKPOINT_FILE).unwrap_or_default();
        let (records, _) = positions_file.as_chunks::<POSITIONS_LEN>();
        let positions = records
            .iter()
            .enumerate()
            .filter_map(|(index, record)| {
                let positions = Positions::decode(record)?;
                Some(StoredPositions {
                    position: (index * POSITIONS_LEN) as u64,
                    high_watermark: positions.high_watermark,
                    recovery_point: positions.recovery_point,
                    log_start: positions.log_start,
                })
            })
            .collect();

        let mut epochs = LeaderEpochCache::default();
        let mut snapshots = Vec::new();
        for entry in dir.list(folder).map_err(at(folder))? {
            match SegmentFile::parse(&entry.name) {
                Some((SegmentFile::Index, _)) => {
                    let file = read(&entry.name);
                    if let Some(index) = file.as_deref().and_then(StoredIndex::decode) {
                        for (epoch, first) in index.epochs {
                            epochs.assign(epoch, first);
                        }
                    }
                }
                Some((SegmentFile::Snapshot, offset)) => {
                    let snapshot = read(&entry.name);
                    let body = snapshot.as_deref().and_then(unframe);
                    let states = body.and_then(ProducerStates::decode);
                    snapshots.extend(states.map(|states| (offset, states)));
                }
                _ => {}
            }
        }

        Ok(Self {
            positions,
            epochs,
            snapshots,
        })
    }
}
