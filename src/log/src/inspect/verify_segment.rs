//! Checks one segment: that each batch is valid and follows the previous one, and that the index matches the batches.

use std::ops::Range;

use quorate_record::{Batch, BatchError};
use quorate_types::{LeaderEpoch, Offset, Timestamp};

use crate::error::LogError;
use crate::fs::Dir;
use crate::inspect::finding::{Findings, Severity};
use crate::inspect::verify_files::{CheckpointFiles, SegmentIndex, check_segment_index};
use crate::segment::index::IndexEntry;
use crate::segment::walk::{SegmentPart, SegmentWalk};

/// What the check has covered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct CheckTotals {
    /// The number of partitions.
    pub partitions: u64,
    /// The number of segments.
    pub segments: u64,
    /// The number of intact batches.
    pub batches: u64,
    /// The number of records in them.
    pub records: u64,
    /// The size of all segments in bytes, including damaged ones.
    pub bytes: u64,
}

/// The end of the log, as far as it has been checked.
pub(crate) struct CheckedEnd {
    /// The next expected offset.
    next: Offset,
    /// If the last batch had an unexpected base offset: the offset that comes next if that base offset was corrupt.
    alternative: Option<Offset>,
    /// Whether the last bytes that were checked were corrupt. The number of missing records is then unknown, so any
    /// higher offset may follow.
    follows_damage: bool,
    epoch: LeaderEpoch,
    /// The size of the segment in bytes.
    pub(crate) length: u64,
    /// Whether the segment was closed, and nothing has been written to it since.
    pub(crate) closed: bool,
    /// The file, position and offset at which the intact part of the log ends. Recovery keeps the log up to here.
    pub(crate) intact_end: Option<(String, u64, Offset)>,
}

impl CheckedEnd {
    /// Records that recovery would truncate the log here, unless it already does so at an earlier point.
    pub(crate) fn note_cut(&mut self, file: &str, position: u64) {
        let next = self.next;
        self.intact_end
            .get_or_insert_with(|| (file.to_owned(), position, next));
    }
}

/// The state of the comparison of the batch headers with the running checksums that the index stores for them.
#[derive(Default)]
struct HeadersCheck {
    /// The running checksum of the headers of all batches so far.
    checksum: u32,
    /// The position in the segment at which the checksum was last compared with the index.
    from: u64,
    /// Whether a batch after that position has already been reported.
    has_finding: bool,
}

/// Checks one segment.
pub(crate) struct SegmentCheck<'a, D: Dir> {
    pub(crate) dir: &'a D,
    pub(crate) folder: &'a str,
    pub(crate) base: Offset,
    pub(crate) next_base: Option<Offset>,
    pub(crate) checkpoint_files: &'a CheckpointFiles,
    pub(crate) findings: &'a mut Findings,
}

impl<D: Dir> SegmentCheck<'_, D> {
    /// Checks the whole segment. `previous` is the end of the previous segment.
    pub(crate) fn run(
        &mut self,
        previous: Option<CheckedEnd>,
        totals: &mut CheckTotals,
    ) -> Result<CheckedEnd, LogError> {
        let mut walk = SegmentWalk::open(self.dir, self.folder, self.base)?;
        let path = walk.path().to_owned();
        let length = walk.length();
        totals.bytes += length;

        let mut end = match previous {
            Some(previous) => self.check_start(previous, &path, length),
            None => CheckedEnd {
                next: self.base,
                alternative: None,
                follows_damage: false,
                epoch: LeaderEpoch::ZERO,
                length,
                closed: false,
                intact_end: None,
            },
        };

        let index = check_segment_index(
            self.dir,
            self.folder,
            self.base,
            self.next_base,
            length,
            self.findings,
        );
        end.closed = index.is_current();

        let mut entries = index.entries().iter().copied().peekable();
        let mut max_timestamp = Timestamp::from_millis(i64::MIN);
        let mut headers = HeadersCheck::default();
        let mut is_damaged = false;
        while let Some(part) = walk.next_part()? {
            match part {
                SegmentPart::Batch { position, batch } => {
                    totals.batches += 1;
                    totals.records += u64::from(batch.header().record_count);
                    let is_valid = self.check_batch(&path, position, &batch, &index, &mut end);
                    if index.covers(position) && !is_damaged {
                        self.check_index_entries(
                            index.path(),
                            &mut entries,
                            position,
                            batch.base_offset(),
                            max_timestamp,
                        );
                    }
                    max_timestamp = max_timestamp.max(batch.header().max_timestamp);
                    headers.has_finding |= !is_valid;
                    if !is_damaged {
                        let next = position + batch.size() as u64;
                        self.check_header_checksum(&path, &mut headers, &batch, next, &index);
                    }
                }
                SegmentPart::Damage {
                    position,
                    until,
                    error,
                    ..
                } => {
                    is_damaged = true;
                    self.report_damage(&path, position..until, length, &error, &index, &mut end);
                }
            }
        }

        if !is_damaged {
            for entry in entries {
                self.report_index_entry(index.path(), &entry, "there is no batch");
            }
            self.check_next_start(&path, length, &index, &mut end);
        }
        Ok(end)
    }

    /// Checks that this segment starts where the previous one ends.
    fn check_start(&mut self, previous: CheckedEnd, path: &str, length: u64) -> CheckedEnd {
        if self.base < previous.next && previous.alternative != Some(self.base) {
            self.findings.add(
                Severity::Corruption,
                path,
                0,
                self.base,
                format!(
                    "the segment starts at offset {}, but the previous one ends at {}: the next \
                     start removes this one ({length} bytes)",
                    self.base, previous.next
                ),
            );
        }
        CheckedEnd {
            next: self.base,
            alternative: None,
            follows_damage: false,
            length,
            ..previous
        }
    }

    /// Checks that no records are missing between this segment and the next one.
    fn check_next_start(
        &mut self,
        path: &str,
        length: u64,
        index: &SegmentIndex,
        end: &mut CheckedEnd,
    ) {
        // As in recovery, missing offsets are a legal gap only if the index or a sync shows that no batch was lost
        // (S20).
        let is_on_disk = |next| next <= self.checkpoint_files.recovery_point();
        let is_legal_gap = |next| {
            self.checkpoint_files.has_gaps
                && (index.is_current() || index.is_missing() && is_on_disk(next))
        };
        if let Some(next) = self.next_base
            && end.next < next
            && end.alternative != Some(next)
            && !is_legal_gap(next)
        {
            self.findings.add(
                Severity::Corruption,
                path,
                length,
                end.next,
                format!(
                    "the segment ends at offset {}, but the next one starts at {next}: the \
                     records in between are lost. {}",
                    end.next,
                    self.consequence(end.next, index)
                ),
            );
            end.note_cut(path, length);
        }
    }

    /// Checks the batch's offsets, leader epoch and records. Returns whether its offsets and epoch are valid.
    fn check_batch(
        &mut self,
        path: &str,
        position: u64,
        batch: &Batch,
        index: &SegmentIndex,
        end: &mut CheckedEnd,
    ) -> bool {
        let base = batch.base_offset();
        let epoch = batch.leader_epoch();

        let mut problems = Vec::new();
        let has_gaps = end.follows_damage || self.checkpoint_files.has_gaps;
        let follows = batch.header().follows(end.next, has_gaps) || Some(base) == end.alternative;
        if !follows {
            problems.push(format!(
                "the batch starts at offset {base} instead of {}",
                end.next
            ));
        }
        if epoch < end.epoch {
            problems.push(format!(
                "the batch has leader epoch {epoch}, but an earlier one has {}",
                end.epoch
            ));
        }
        if !self.checkpoint_files.has_gaps && !batch.header().is_dense() {
            problems.push("the batch has fewer records than offsets".to_owned());
        }
        if !batch.is_stamped() {
            problems.push("the batch's leader epoch is negative".to_owned());
        }

        let is_in_place = problems.is_empty();
        for problem in problems {
            let message = format!("{problem}. {}", self.consequence(end.next, index));
            self.findings.add(
                self.severity(end.next),
                path,
                position,
                end.next.min(base),
                message,
            );
            end.note_cut(path, position);
        }

        let is_epoch_right = self.check_epoch(path, position, batch, index);
        let decoded = batch
            .iter(Batch::MAX_DECOMPRESSED)
            .and_then(|mut records| records.try_for_each(|record| record.map(drop)));
        if let Err(error) = decoded {
            self.findings.add(
                Severity::Corruption,
                path,
                position,
                base,
                format!(
                    "the CRC is valid, but the records cannot be read: {error}. The node serves \
                     the batch as it is, and consumers fail on it"
                ),
            );
        }

        let count = u64::from(batch.header().offset_count());
        end.follows_damage = false;
        end.alternative = (!follows).then(|| end.next.plus(count));
        end.next = batch.end_offset();
        end.epoch = end.epoch.max(epoch);
        is_in_place && is_epoch_right
    }

    /// Adds the batch, which ends at position `next`, to the running checksum of the headers, and compares the checksum
    /// with the index if that has one for this position. In a log with gaps (offsets that compaction has removed), only
    /// this check detects a corrupt offset that is still in ascending order (S34).
    fn check_header_checksum(
        &mut self,
        path: &str,
        headers: &mut HeadersCheck,
        batch: &Batch,
        next: u64,
        index: &SegmentIndex,
    ) {
        headers.checksum = batch.header().extend_header_checksum(headers.checksum);
        let Some(checksum) = index.checksum_at(next) else {
            return;
        };

        if checksum != headers.checksum && !headers.has_finding {
            let message = format!(
                "{} has another checksum for the offsets and epochs of the batches from here to position {next}",
                index.path()
            );
            self.findings
                .add(Severity::Corruption, path, headers.from, None, message);
        }
        *headers = HeadersCheck {
            checksum,
            from: next,
            has_finding: false,
        };
    }

    /// Checks the batch's leader epoch, which its CRC does not cover, against the index.
    fn check_epoch(
        &mut self,
        path: &str,
        position: u64,
        batch: &Batch,
        index: &SegmentIndex,
    ) -> bool {
        let base = batch.base_offset();
        let epoch = batch.leader_epoch();
        let last = Offset::new(batch.end_offset().get() - 1);
        let indexed_epoch = index.epochs().epoch_at(base);
        let agrees = indexed_epoch == Some(epoch) && index.epochs().epoch_at(last) == indexed_epoch;
        if agrees || !index.covers(position) {
            return true;
        }

        let recorded =
            indexed_epoch.map_or_else(|| "no epoch".to_owned(), |other| format!("epoch {other}"));
        let name = index.path();
        let message =
            format!("the batch has leader epoch {epoch}, but {name} has {recorded} at its offset");
        self.findings
            .add(Severity::Corruption, path, position, base, message);
        false
    }

    fn report_damage(
        &mut self,
        path: &str,
        damage: Range<u64>,
        length: u64,
        error: &BatchError,
        index: &SegmentIndex,
        end: &mut CheckedEnd,
    ) {
        let Range {
            start: position,
            end: until,
        } = damage;
        let rest = if until < length {
            format!("the next intact batch is at {until}")
        } else {
            format!("no intact batch follows up to the end at {length}")
        };
        let consequence = match (self.severity(end.next), error) {
            (Severity::TornTail, BatchError::Truncated { .. }) if until == length => {
                "An unfinished write: the next start cuts it off".to_owned()
            }
            _ => self.consequence(end.next, index),
        };

        self.findings.add(
            self.severity(end.next),
            path,
            position,
            end.next,
            format!(
                "{error}; {} bytes are not a valid batch, and {rest}. {consequence}",
                until - position
            ),
        );
        end.note_cut(path, position);
        end.follows_damage = true;
    }

    /// Damage is classified as corruption if the data had reached the disk: below the recovery point or
    /// the high watermark, and in every closed segment.
    fn severity(&self, offset: Offset) -> Severity {
        if offset < self.checkpoint_files.expected_end() || self.next_base.is_some() {
            Severity::Corruption
        } else {
            Severity::TornTail
        }
    }

    /// What the node does about damage at `offset`.
    fn consequence(&self, offset: Offset, index: &SegmentIndex) -> String {
        let is_trusted = index.is_current()
            && self
                .next_base
                .is_some_and(|next| next <= self.checkpoint_files.recovery_point());
        if is_trusted {
            "Closed segments are not checked at startup, so reads of this batch will fail"
                .to_owned()
        } else if offset < self.checkpoint_files.expected_end() {
            "The next start truncates the log here, marks the replica as damaged and copies it \
             from the other replicas"
                .to_owned()
        } else {
            "The next start truncates the log here. If the machine has not rebooted since, it \
             also marks the replica as damaged and copies it from the other replicas"
                .to_owned()
        }
    }

    /// Checks the index entries up to the batch at `position`. `max_timestamp` is the highest
    /// timestamp of the batches before it.
    fn check_index_entries(
        &mut self,
        path: &str,
        entries: &mut std::iter::Peekable<impl Iterator<Item = IndexEntry>>,
        position: u64,
        base: Offset,
        max_timestamp: Timestamp,
    ) {
        while let Some(entry) = entries.next_if(|entry| entry.position() <= position) {
            if entry.position() < position {
                self.report_index_entry(path, &entry, "no batch starts there");
            } else if entry.offset != base {
                self.report_index_entry(path, &entry, &format!("the batch there starts at {base}"));
            } else if entry.max_timestamp_before < max_timestamp {
                self.report_index_entry(
                    path,
                    &entry,
                    "an earlier batch has a later time than the index allows",
                );
            }
        }
    }

    fn report_index_entry(&mut self, path: &str, entry: &IndexEntry, why: &str) {
        self.findings.add(
            Severity::Corruption,
            path,
            0,
            entry.offset,
            format!(
                "the index has offset {} at position {} of the segment: {why}",
                entry.offset,
                entry.position()
            ),
        );
    }
}
