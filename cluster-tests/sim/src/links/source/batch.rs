//! The batches of the source, and their encoding in Kafka's message format 2.

use std::ops::Range;

use bytes::{BufMut, Bytes};
use crc_fast::{CrcAlgorithm, checksum};

use crate::links::source::history::{INDEX_HEADER, RecordIndex, SourceHistory, TransactionIndex};

const LOG_APPEND_TIME: i16 = 1 << 3;
const TRANSACTIONAL: i16 = 1 << 4;
const CONTROL: i16 = 1 << 5;
const DELETE_HORIZON: i16 = 1 << 6;
const DAY_MS: i64 = 86_400_000;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum BatchKind {
    Data,
    CommitMarker,
    AbortMarker,
}

#[derive(Clone)]
pub(crate) struct ModelBatch {
    pub(crate) offsets: Range<u64>,
    /// `None` if the source has no leader epochs.
    pub(crate) epoch: Option<u32>,
    pub(crate) kind: BatchKind,
    /// The producer's ID, or -1.
    pub(crate) producer: i64,
    pub(crate) transaction: Option<TransactionIndex>,
    /// The records that compaction has left.
    pub(crate) records: Vec<RecordIndex>,
    /// The time of the append.
    pub(crate) time_ms: i64,
    pub(crate) has_log_append_time: bool,
    /// Whether compaction has seen its tombstones or its marker, and may remove them in its next pass (KIP-534).
    pub(crate) has_delete_horizon: bool,
}

fn put_varint(out: &mut Vec<u8>, value: i64) {
    let mut rest = ((value << 1) ^ (value >> 63)) as u64;
    while rest >= 0x80 {
        out.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    out.push(rest as u8);
}

fn put_field(out: &mut Vec<u8>, field: Option<&[u8]>) {
    put_varint(out, field.map_or(-1, |field| field.len() as i64));
    out.extend_from_slice(field.unwrap_or_default());
}

/// Appends a record. `write_fields` writes what follows its deltas.
fn put_record(
    out: &mut Vec<u8>,
    time_delta: i64,
    offset_delta: u64,
    write_fields: impl FnOnce(&mut Vec<u8>),
) {
    let mut record = Vec::with_capacity(128);
    record.push(0);
    put_varint(&mut record, time_delta);
    put_varint(&mut record, offset_delta as i64);
    write_fields(&mut record);
    put_field(out, Some(&record));
}

impl ModelBatch {
    fn attributes(&self) -> i16 {
        let flags = [
            (self.has_log_append_time, LOG_APPEND_TIME),
            (self.transaction.is_some(), TRANSACTIONAL),
            (self.kind != BatchKind::Data, CONTROL),
            (self.has_delete_horizon, DELETE_HORIZON),
        ];
        let set_flags = flags.into_iter().filter(|(is_set, _)| *is_set);
        set_flags.map(|(_, bit)| bit).sum()
    }

    /// Returns the number of records and their encoding.
    fn encode_records(&self, history: &SourceHistory, base_time: i64) -> (usize, Vec<u8>) {
        let mut out = Vec::new();
        if self.kind != BatchKind::Data {
            let key = [0, 0, 0, u8::from(self.kind == BatchKind::CommitMarker)];
            put_record(&mut out, self.time_ms - base_time, 0, |out| {
                put_field(out, Some(&key));
                put_field(out, Some(&[0; 6]));
                put_varint(out, 0);
            });
            return (1, out);
        }

        for index in &self.records {
            let record = &history.records[*index];
            // With `LogAppendTime`, the records keep the producer's timestamps, which readers must ignore.
            let time = record.timestamp_ms - i64::from(self.has_log_append_time);
            let offset_delta = record.offset - self.offsets.start;
            put_record(&mut out, time - base_time, offset_delta, |out| {
                put_field(out, record.key.as_deref());
                put_field(out, record.value.as_deref());
                put_varint(out, 1);
                put_field(out, Some(INDEX_HEADER.as_bytes()));
                put_field(out, Some(&(*index as u32).to_be_bytes()));
            });
        }
        (self.records.len(), out)
    }

    pub(crate) fn encode(&self, history: &SourceHistory) -> Bytes {
        let times = self.records.iter();
        let mut times = times.map(|index| history.records[*index].timestamp_ms);
        let max_time = times.clone().max().unwrap_or(self.time_ms);
        let base_time = if self.has_delete_horizon {
            self.time_ms + DAY_MS
        } else {
            times.next().unwrap_or(self.time_ms)
        };
        let (count, records) = self.encode_records(history, base_time);

        let has_sequence = self.producer >= 0 && self.kind == BatchKind::Data;
        let mut checked = Vec::with_capacity(40 + records.len());
        checked.put_i16(self.attributes());
        checked.put_u32((self.offsets.end - self.offsets.start - 1) as u32);
        checked.put_i64(base_time);
        checked.put_i64(max_time);
        checked.put_i64(self.producer);
        checked.put_i16(if self.producer >= 0 { 0 } else { -1 });
        checked.put_i32(if has_sequence {
            self.offsets.start as i32
        } else {
            -1
        });
        checked.put_u32(count as u32);
        checked.extend_from_slice(&records);

        let mut out = Vec::with_capacity(21 + checked.len());
        out.put_u64(self.offsets.start);
        out.put_u32(9 + checked.len() as u32);
        out.put_i32(self.epoch.map_or(-1, |epoch| epoch as i32));
        out.put_u8(2);
        out.put_u32(checksum(CrcAlgorithm::Crc32Iscsi, &checked) as u32);
        out.extend_from_slice(&checked);
        out.into()
    }
}
