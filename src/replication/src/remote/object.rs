//! The format of an object (TS-4). All numbers are big-endian.
//!
//! 1. The *head* has a fixed size and its own CRC, so that a search reads nothing else.
//! 2. The *index* lists the blocks and the aborted transactions, and ends with a CRC.
//! 3. The *blocks* are whole batches, as they are on disk. The index has a CRC for each, because a batch's own CRC does not
//!    cover its offset and leader epoch.

use std::ops::Range;

use bytes::{Buf, BufMut, Bytes};
use quorate_metadata::{RemoteTotals, WriterId};
use quorate_record::{AbortedTransaction, BatchHeader};
use quorate_types::{LeaderEpoch, Offset, ProducerId, StoredFormat, Timestamp, UnsupportedFormat};

/// The first bytes of an object. The digit is the version of the format.
const OBJECT_MAGIC: &[u8; 8] = b"quorobj2";
/// The first bytes of an object of any version.
pub const OBJECT_PREFIX: &[u8] = OBJECT_MAGIC.split_at(OBJECT_MAGIC.len() - 1).0;
const FORMAT: StoredFormat = StoredFormat {
    name: "object",
    oldest: 2,
    newest: 2,
};

const CRC_LEN: usize = 4;
const TOTALS_LEN: usize = 36;
const BLOCK_ENTRY_LEN: usize = 24;
const ABORTED_ENTRY_LEN: usize = 24;

fn crc(bytes: &[u8]) -> u32 {
    crc_fast::checksum(crc_fast::CrcAlgorithm::Crc32Iscsi, bytes) as u32
}

/// The checksum of an object's path, which ties the object to its cluster, topic, partition, number and run.
pub fn path_checksum(path: &str) -> u64 {
    crc_fast::checksum(crc_fast::CrcAlgorithm::Crc64Nvme, path.as_bytes())
}

/// Why an object cannot be decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ObjectDefect {
    /// The object ends inside its head or its index.
    #[error("it ends inside its {0}")]
    Truncated(&'static str),
    /// The head or the index is corrupt.
    #[error("the CRC of its {0} is wrong")]
    Checksum(&'static str),
    /// The magic number is wrong.
    #[error("it has an unknown format")]
    UnknownFormat,
    /// Another build has written the object.
    #[error(transparent)]
    Format(#[from] UnsupportedFormat),
    /// The index contradicts the head.
    #[error("its blocks do not cover its offsets")]
    MissingBlocks,
    /// The object ends inside the block that starts at this offset.
    #[error("it ends before the end of the block at offset {0}")]
    TruncatedBlock(Offset),
    /// The block that starts at this offset is corrupt.
    #[error("the CRC of the block at offset {0} is wrong")]
    BlockChecksum(Offset),
}

/// Takes `len` bytes that end with their CRC from the start of `bytes`, and returns them without it.
fn checked<'a>(bytes: &'a [u8], len: usize, part: &'static str) -> Result<&'a [u8], ObjectDefect> {
    let framed = bytes
        .get(..len)
        .and_then(|bytes| bytes.split_last_chunk::<CRC_LEN>());
    match framed {
        None => Err(ObjectDefect::Truncated(part)),
        Some((body, stored)) if crc(body) == u32::from_be_bytes(*stored) => Ok(body),
        Some(_) => Err(ObjectDefect::Checksum(part)),
    }
}

fn put_totals(out: &mut Vec<u8>, totals: &RemoteTotals) {
    out.put_u64(totals.end.get());
    out.put_u32(totals.last_epoch.get());
    out.put_u64(totals.bytes);
    out.put_i64(totals.max_timestamp.millis());
    out.put_i64(totals.retention_time.millis());
}

fn get_totals(bytes: &mut &[u8]) -> RemoteTotals {
    RemoteTotals {
        end: Offset::new(bytes.get_u64()),
        last_epoch: LeaderEpoch::new(bytes.get_u32()),
        bytes: bytes.get_u64(),
        max_timestamp: Timestamp::from_millis(bytes.get_i64()),
        retention_time: Timestamp::from_millis(bytes.get_i64()),
    }
}

/// An object's place in its remote log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ObjectPlan {
    /// The object's number.
    pub number: u64,
    /// The totals at the end of the previous object.
    pub before: RemoteTotals,
    /// The totals at the end of this object.
    pub after: RemoteTotals,
    /// The remote log's `start` as the writer knew it. The object may lack the records below it.
    pub log_start: Offset,
    /// The remote log's `next` as the writer knew it. All objects with lower numbers were stored by then (TS-27).
    pub log_next: u64,
    /// The [`path_checksum`] of the path to which the object was written.
    pub path_checksum: u64,
    /// The cluster that has written it (TS-31).
    pub writer: WriterId,
}

impl ObjectPlan {
    /// The offsets that the object covers.
    pub fn range(&self) -> Range<Offset> {
        self.before.end..self.after.end
    }
}

/// The fixed-size beginning of an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ObjectHead {
    /// The object's place in its remote log.
    pub plan: ObjectPlan,
    /// The highest timestamp in the first batch, or the lowest possible timestamp if there is no batch.
    pub first_timestamp: Timestamp,
    /// The highest timestamp in this object, or the lowest possible timestamp if there is no batch.
    pub max_timestamp: Timestamp,
    block_count: u32,
    aborted_count: u32,
}

impl ObjectHead {
    /// The size of a head in bytes.
    pub const LEN: usize = OBJECT_MAGIC.len() + 2 * TOTALS_LEN + 68 + CRC_LEN;

    fn encode(&self, out: &mut Vec<u8>) {
        out.put_slice(OBJECT_MAGIC);
        out.put_u64(self.plan.number);
        put_totals(out, &self.plan.before);
        put_totals(out, &self.plan.after);
        out.put_u64(self.plan.log_start.get());
        out.put_u64(self.plan.log_next);
        out.put_u64(self.plan.path_checksum);
        out.put_u32(self.plan.writer.number);
        out.put_u64(self.plan.writer.token);
        out.put_i64(self.first_timestamp.millis());
        out.put_i64(self.max_timestamp.millis());
        out.put_u32(self.block_count);
        out.put_u32(self.aborted_count);
        out.put_u32(crc(out));
    }

    /// Fails if the first bytes of an object name another version of the format. The size of the head, and so the place of
    /// its CRC, depends on that version.
    ///
    /// # Errors
    /// [`UnsupportedFormat`].
    pub fn check_format(bytes: &[u8]) -> Result<(), UnsupportedFormat> {
        let Some([digit @ b'0'..=b'9', rest @ ..]) = bytes.strip_prefix(OBJECT_PREFIX) else {
            return Ok(());
        };

        FORMAT.check(u32::from(digit - b'0')).or_else(|error| {
            // If the head is intact with this build's digit, the digit itself is damaged.
            let head = [OBJECT_MAGIC, &rest[..rest.len().min(Self::LEN)]].concat();
            checked(&head, Self::LEN, "head").map(drop).or(Err(error))
        })
    }

    /// Decodes the head from the first bytes of an object.
    ///
    /// # Errors
    /// [`ObjectDefect`].
    pub fn decode(bytes: &[u8]) -> Result<Self, ObjectDefect> {
        Self::check_format(bytes)?;
        let body = checked(bytes, Self::LEN, "head")?;
        let mut body = body
            .strip_prefix(OBJECT_MAGIC)
            .ok_or(ObjectDefect::UnknownFormat)?;

        let plan = ObjectPlan {
            number: body.get_u64(),
            before: get_totals(&mut body),
            after: get_totals(&mut body),
            log_start: Offset::new(body.get_u64()),
            log_next: body.get_u64(),
            path_checksum: body.get_u64(),
            writer: WriterId {
                number: body.get_u32(),
                token: body.get_u64(),
            },
        };
        Ok(Self {
            plan,
            first_timestamp: Timestamp::from_millis(body.get_i64()),
            max_timestamp: Timestamp::from_millis(body.get_i64()),
            block_count: body.get_u32(),
            aborted_count: body.get_u32(),
        })
    }

    /// The size of the head and the index together, which is the position of the first block.
    pub fn index_end(&self) -> usize {
        let blocks = self.block_count as usize * BLOCK_ENTRY_LEN;
        let aborted = self.aborted_count as usize * ABORTED_ENTRY_LEN;
        Self::LEN + blocks + aborted + CRC_LEN
    }
}

/// The index entry of one block.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BlockEntry {
    /// The offsets that the block covers. The blocks of an object cover its whole range, even offsets without a record.
    pub offsets: Range<Offset>,
    /// Its position in the object, in bytes. Empty if the object has no batches.
    pub bytes: Range<u64>,
    /// The highest timestamp in the block.
    pub max_timestamp: Timestamp,
    crc: u32,
}

impl BlockEntry {
    /// The size of the block in bytes.
    pub fn size(&self) -> usize {
        (self.bytes.end - self.bytes.start) as usize
    }

    /// Checks that `bytes` are this block.
    ///
    /// # Errors
    /// [`ObjectDefect`].
    pub fn check(&self, bytes: &[u8]) -> Result<(), ObjectDefect> {
        let first = self.offsets.start;
        if bytes.len() != self.size() {
            return Err(ObjectDefect::TruncatedBlock(first));
        }
        if crc(bytes) != self.crc {
            return Err(ObjectDefect::BlockChecksum(first));
        }
        Ok(())
    }
}

/// Everything in an object but its batches.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObjectIndex {
    /// The head.
    pub head: ObjectHead,
    /// The blocks in order. There is at least one.
    pub blocks: Vec<BlockEntry>,
    /// All aborted transactions that overlap the object's range, wherever their markers are.
    pub aborted: Vec<AbortedTransaction>,
}

impl ObjectIndex {
    /// Decodes the head and the index from the first [`ObjectHead::index_end`] bytes of an object.
    ///
    /// # Errors
    /// [`ObjectDefect`].
    pub fn decode(bytes: &[u8]) -> Result<Self, ObjectDefect> {
        let head = ObjectHead::decode(bytes)?;
        // The CRC also covers the head, so that the two cannot come from different versions of the object.
        let mut body = &checked(bytes, head.index_end(), "index")?[ObjectHead::LEN..];

        let mut blocks = Vec::new();
        let mut offset = head.plan.before.end;
        let mut position = head.index_end() as u64;
        for _ in 0..head.block_count {
            let block = BlockEntry {
                offsets: offset..Offset::new(body.get_u64()),
                bytes: position..position + u64::from(body.get_u32()),
                max_timestamp: Timestamp::from_millis(body.get_i64()),
                crc: body.get_u32(),
            };
            offset = block.offsets.end;
            position = block.bytes.end;
            blocks.push(block);
        }
        if offset != head.plan.after.end || blocks.is_empty() {
            return Err(ObjectDefect::MissingBlocks);
        }

        let aborted = (0..head.aborted_count).map(|_| AbortedTransaction {
            producer: ProducerId::new(body.get_u64()),
            first_offset: Offset::new(body.get_u64()),
            marker_offset: Offset::new(body.get_u64()),
        });
        Ok(Self {
            head,
            blocks,
            aborted: aborted.collect(),
        })
    }

    /// The position in [`Self::blocks`] of the block that covers `offset`, or else of the nearest one.
    pub fn block_at(&self, offset: Offset) -> usize {
        let index = self
            .blocks
            .partition_point(|block| block.offsets.end <= offset);
        index.min(self.blocks.len() - 1)
    }
}

/// Encodes an object, and returns its parts. Each of `blocks` holds whole batches within the plan's range.
pub fn encode_object(
    plan: ObjectPlan,
    mut blocks: Vec<Bytes>,
    aborted: &[AbortedTransaction],
) -> Vec<Bytes> {
    blocks.retain(|block| !block.is_empty());
    if blocks.is_empty() {
        blocks.push(Bytes::new());
    }

    let lowest = Timestamp::from_millis(i64::MIN);
    let mut max_timestamp = lowest;
    let mut index = Vec::new();
    for (number, block) in blocks.iter().enumerate() {
        let mut end = plan.after.end;
        let mut block_max = lowest;
        for header in BatchHeader::read_all(block) {
            block_max = block_max.max(header.newest());
            if number + 1 < blocks.len() {
                end = header.end_offset();
            }
        }

        max_timestamp = max_timestamp.max(block_max);
        index.put_u64(end.get());
        index.put_u32(block.len() as u32);
        index.put_i64(block_max.millis());
        index.put_u32(crc(block));
    }
    for transaction in aborted {
        index.put_u64(transaction.producer.get());
        index.put_u64(transaction.first_offset.get());
        index.put_u64(transaction.marker_offset.get());
    }

    let first_batch = BatchHeader::read_all(&blocks[0]).next();
    let head = ObjectHead {
        plan,
        first_timestamp: first_batch.map_or(lowest, |header| header.newest()),
        max_timestamp,
        block_count: blocks.len() as u32,
        aborted_count: aborted.len() as u32,
    };
    let mut prefix = Vec::with_capacity(head.index_end());
    head.encode(&mut prefix);
    prefix.put_slice(&index);
    prefix.put_u32(crc(&prefix));

    blocks.insert(0, prefix.into());
    blocks
}
