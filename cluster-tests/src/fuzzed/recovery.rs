//! Fuzz target for the recovery of a log: writes the input as a partition's files on the simulator's
//! disk, opens the log, reads, verifies, opens it again and appends.
//!
//! The input begins with a byte that says whether the machine has kept running. Then come the files, each
//! with a byte for its kind and whether to correct its checksums, a byte for the offset in its name, two
//! for its length (big-endian), and its content.

use std::path::Path;
use std::sync::Arc;

use quorate_log::{
    CheckTotals, Dir, DirFile, Finding, Findings, LogOptions, OpenMode, PartitionLog,
    RecoveryContext, RecoveryReport, Severity, verify_partition,
};
use quorate_record::{Batch, Compression};
use quorate_types::{LeaderEpoch, Offset, Timestamp};

use crate::hostile::{at, batch, crc, seal};
use quorate_sim::SimDisk;

pub(super) const FOLDER: &str = "logs/p";
/// Bytes before a file's content.
const HEAD: usize = 4;
const SEALED: u8 = 8;
/// Bytes of a record of the checkpoint file.
const POSITIONS: usize = 32;
/// Small segments, so that few bytes make several segments and index entries.
pub(super) const OPTIONS: LogOptions = LogOptions {
    segment_bytes: 400,
    segment_ms: u64::MAX,
    early_ms: u64::MAX,
    index_interval_bytes: 64,
    save_bytes: 150,
    tail_cache_bytes: 256,
};
/// Kinds of files by extension or name; the input has the position in this list. `timeindex` and
/// `leader-epoch-checkpoint` are files of Kafka, which recovery must ignore.
const KINDS: [&str; 7] = [
    "log",
    "index",
    "timeindex",
    "snapshot",
    "checkpoint",
    "leader-epoch-checkpoint",
    "damaged",
];
/// From here on, `KINDS` has whole names.
const NAMES: usize = 4;

/// The input that stands for these files.
pub(super) fn packed(same_boot: bool, files: &[(String, Vec<u8>)]) -> Vec<u8> {
    let mut bytes = vec![u8::from(same_boot)];
    for (name, content) in files {
        let (stem, extension) = name.split_once('.').unwrap_or(("0", name));
        let known = KINDS.iter().position(|kind| *kind == extension);
        let (Some(kind), Ok(base), Ok(length)) =
            (known, stem.parse::<u8>(), u16::try_from(content.len()))
        else {
            continue;
        };
        bytes.extend([kind as u8 | SEALED, base]);
        bytes.extend(length.to_be_bytes());
        bytes.extend(content);
    }
    bytes
}

/// The files of an input: kind, name, content.
fn unpacked(mut bytes: &[u8]) -> Vec<(usize, String, Vec<u8>)> {
    let mut files = Vec::new();
    while let Some((&[kind, base, high, low], after_head)) = bytes.split_first_chunk::<HEAD>() {
        let length = usize::from(u16::from_be_bytes([high, low])).min(after_head.len());
        let (packed, rest) = after_head.split_at(length);
        let mut content = packed.to_vec();
        let number = usize::from(kind & (SEALED - 1)) % KINDS.len();
        if kind & SEALED != 0 {
            seal_file(number, &mut content);
        }
        let name = match KINDS[number] {
            name if number >= NAMES => name.to_owned(),
            extension => format!("{base:020}.{extension}"),
        };
        files.push((number, name, content));
        bytes = rest;
    }
    files
}

/// Corrects every checksum in a file.
fn seal_file(kind: usize, content: &mut [u8]) {
    let frames = match KINDS[kind] {
        "log" => {
            let mut rest = content;
            while rest.len() >= at::RECORDS {
                let mut length = [0; 4];
                length.copy_from_slice(&rest[at::LENGTH..at::LENGTH + 4]);
                let size = (u32::from_be_bytes(length) as usize).saturating_add(at::LENGTH + 4);
                if size < at::RECORDS || size > rest.len() {
                    return;
                }
                let (one, more) = rest.split_at_mut(size);
                seal(one);
                rest = more;
            }
            return;
        }
        "checkpoint" => POSITIONS,
        _ => content.len().max(1),
    };
    for frame in content.chunks_mut(frames) {
        if let Some((body, stored)) = frame.split_last_chunk_mut::<4>() {
            *stored = crc(body).to_be_bytes();
        }
    }
}

/// The state of a log after its recovery.
#[derive(Debug, PartialEq)]
struct RecoveredLog {
    log_start: Offset,
    log_end: Offset,
    high_watermark: Offset,
    last_epoch: Option<LeaderEpoch>,
    epochs: Vec<(LeaderEpoch, Offset)>,
    producers: Vec<u8>,
    damaged: Option<String>,
}

impl RecoveredLog {
    fn of(log: &PartitionLog<SimDisk>, report: &RecoveryReport) -> Self {
        assert_eq!(log.log_end(), report.log_end);
        assert_eq!(log.flushed_end(), log.log_end(), "all of it is on the disk");
        assert!(log.high_watermark() <= log.log_end());
        Self {
            log_start: log.log_start(),
            log_end: log.log_end(),
            high_watermark: log.high_watermark(),
            last_epoch: log.last_epoch(),
            epochs: log.epochs().entries().to_vec(),
            producers: log.producers().encode(),
            damaged: report.damaged.clone(),
        }
    }
}

fn open(disk: &SimDisk, same_boot: bool) -> (PartitionLog<SimDisk>, RecoveryReport) {
    let cx = RecoveryContext {
        same_boot,
        was_clean: false,
    };
    match PartitionLog::open(Arc::new(disk.clone()), FOLDER, OPTIONS, cx) {
        Ok(opened) => opened,
        Err(error) => panic!("damage stops the opening: {error}"),
    }
}

/// Reads every batch from `from` on. None if one is unreadable or does not follow the one before: the CRC
/// does not cover offsets, and recovery does not check those of a trusted segment.
fn read_all(log: &PartitionLog<SimDisk>, from: Offset) -> Option<Vec<Batch>> {
    let (reader, end) = (log.reader(), log.log_end());
    let (mut at, mut all) = (from, Vec::new());
    while at < end {
        let read = reader.read(at, end, 1 << 10).ok()?;
        if read.to <= at {
            return None;
        }
        at = read.to;
        all.extend(Batch::split(read.bytes).ok()?);
    }
    Some(all)
}

/// Corruption of the segments. Other damaged files do not count: the log works without them and writes
/// new ones with its next segment. Nor do undecodable records with a valid CRC: the producer sent them
/// so.
fn corruption(disk: &SimDisk) -> Vec<Finding> {
    let mut findings = Findings::new(Path::new(""));
    let mut checked = CheckTotals::default();
    if let Err(error) = verify_partition(disk, FOLDER, None, &mut findings, &mut checked) {
        panic!("it cannot be verified: {error}");
    }
    let mut found = findings.into_list();
    found.retain(|finding| {
        let of_a_segment = finding.file.extension().is_some_and(|kind| kind == "log");
        let other = ["the records cannot be read", ".index has"];
        let of_another = other.iter().any(|said| finding.description.contains(said));
        of_a_segment && !of_another && finding.severity == Severity::Corruption
    });
    found
}

/// Opens, reads, verifies, opens again, appends, closes, opens once more.
///
/// # Panics
/// If a recovered log is unreadable, or a second recovery has another result.
pub fn recovery(bytes: &[u8]) {
    let Some((&first, rest)) = bytes.split_first() else {
        return;
    };
    let disk = SimDisk::default();
    let written = write(&disk, rest);
    if written.is_err() {
        return;
    }
    let _findings = corruption(&disk);
    let (mut log, mut report) = open(&disk, first & 1 != 0);
    // Recovery trusts a closed segment with a valid index, so damage there shows only in a read. It
    // trusts none once the replica is marked as damaged.
    let mut all_checked = !unpacked(rest)
        .iter()
        .any(|(kind, ..)| KINDS[*kind] == "index");
    if report.damaged.is_some() {
        drop(log);
        (log, report) = open(&disk, true);
        all_checked = true;
    }
    if log.log_start() > log.log_end() {
        // Only a checkpoint that no log writes leads here.
        return;
    }
    let found = RecoveredLog::of(&log, &report);
    let from = segment_start(&disk).max(log.log_start());
    let result = read_all(&log, from);
    if all_checked {
        let all = result.as_deref().unwrap_or_default();
        let end = all.last().map_or(from, Batch::end_offset);
        assert_eq!(end, log.log_end(), "what is kept can be read");
        for batch in all {
            let epoch = log.epochs().epoch_at(batch.base_offset());
            assert_eq!(epoch, Some(batch.leader_epoch()), "epochs are the batches'");
        }
    }
    for at in [Timestamp::from_millis(0), Timestamp::from_millis(i64::MAX)] {
        let _found = log.reader().offset_for_timestamp(at, log.log_end());
    }
    drop(log);
    let (mut log, again) = open(&disk, true);
    assert_eq!(RecoveredLog::of(&log, &again), found, "the second opening");
    assert_eq!(again.truncated_bytes, 0, "nothing is cut twice");
    if all_checked {
        assert_eq!(read_all(&log, from), result);
        let corruption = corruption(&disk);
        assert!(corruption.is_empty(), "after an opening: {corruption:?}");
    }
    append(&mut log);
    let end = log.log_end();
    if log.close().is_ok() {
        assert_eq!(open(&disk, false).0.log_end(), end, "after an append");
    }
}

fn write(disk: &SimDisk, bytes: &[u8]) -> std::io::Result<()> {
    disk.create_dir(FOLDER)?;
    for (_, name, content) in unpacked(bytes) {
        let file = disk.open(&format!("{FOLDER}/{name}"), OpenMode::Append)?;
        file.append(&[&content])?;
    }
    Ok(())
}

/// The base offset of the first segment.
fn segment_start(disk: &SimDisk) -> Offset {
    let bases = quorate_log::segments(disk, FOLDER).unwrap_or_default();
    bases.first().copied().unwrap_or_default()
}

fn append(log: &mut PartitionLog<SimDisk>) {
    let (at, epoch) = (log.log_end(), log.last_epoch().unwrap_or_default());
    if at >= Offset::new(1 << 62) {
        return;
    }
    let one = batch(Compression::None, 1_000, &[b"appended"]).stamped(at, epoch);
    match log.append(&one, Timestamp::from_millis(1_000)) {
        Ok(()) => assert_eq!(read_all(log, at), Some(vec![one])),
        Err(error) => panic!("a log takes nothing after its recovery: {error}"),
    }
}
