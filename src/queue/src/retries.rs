//! Finds a queue's letters in its dead-letter topic, and decides which of their records to open again (Q20).

use std::collections::BTreeMap;
use std::ops::Range;
use std::str::FromStr;

use bytes::Bytes;
use quorate_metadata::{CommittedOffset, MAX_OPEN_AFTER_RETRY, MetadataImage, RetryDeadLetters};
use quorate_record::{Batch, BatchError, Record};
use quorate_types::{GroupId, LeaderEpoch, Offset, PartitionId, TopicName, TopicPartition};

use crate::dead_letters::HEADER_PREFIX;

/// A scan ends after this many of the queue's letters, or after it has decoded this many bytes.
const MAX_LETTERS: usize = 1_000;
const MAX_SCAN_BYTES: usize = 16 << 20;
/// The cost of decoding a record without its content, in bytes.
const RECORD_OVERHEAD: usize = 64;

/// The queue's letters in a range of one partition of the dead-letter topic.
#[derive(Debug)]
pub struct LetterScan {
    group: GroupId,
    partition: TopicPartition,
    /// The offset of each letter, and the record that it names. `None` if the queue cannot deliver that.
    letters: Vec<(Offset, Option<(TopicPartition, Offset)>)>,
    end: Offset,
}

/// The next step of a retry.
#[derive(Debug)]
pub struct RetryPlan {
    /// The command to propose.
    pub command: RetryDeadLetters,
    /// The number of letters that it retries.
    pub retried: u64,
    /// The number of the queue's letters that it passes over, because their records cannot be delivered.
    pub skipped: u64,
    /// Whether it stops at a letter for which the queue has no room.
    pub is_full: bool,
}

fn header<T: FromStr>(letter: &Record, name: &str) -> Option<T> {
    let value = letter
        .headers
        .last_value(&format!("{HEADER_PREFIX}{name}"))?;
    std::str::from_utf8(&value).ok()?.parse().ok()
}

/// Returns `None` if another record may have the offset now, because its topic was deleted or an election has lost it.
fn named_record(image: &MetadataImage, letter: &Record) -> Option<(TopicPartition, Offset)> {
    let name = TopicName::new(&header::<String>(letter, "topic")?).ok()?;
    let topic = image.topic_by_name(&name)?;
    let partition = TopicPartition::new(topic.id, PartitionId::new(header(letter, "partition")?));
    let offset = Offset::new(header(letter, "offset")?);
    let epoch = LeaderEpoch::new(header(letter, "leader.epoch")?);

    let mut losses = image.partition(&partition)?.losses.iter();
    let is_lost = losses.any(|loss| loss.epoch > epoch && loss.from <= offset);
    let is_same_topic = header::<String>(letter, "topic.id")? == topic.id.to_string();
    (is_same_topic && !is_lost).then_some((partition, offset))
}

impl LetterScan {
    /// Reads the committed `batches` that cover `range` in a partition. It may stop early, but passes at least one offset.
    ///
    /// # Errors
    /// If a batch is malformed.
    pub fn new(
        image: &MetadataImage,
        group: GroupId,
        partition: TopicPartition,
        range: Range<Offset>,
        batches: Bytes,
    ) -> Result<Self, BatchError> {
        let positions = image.offsets(&group);
        let mut scan = Self {
            group,
            partition,
            letters: Vec::new(),
            end: range.end,
        };

        let mut bytes = 0;
        for batch in Batch::split(batches)? {
            for letter in batch.iter(Batch::MAX_DECOMPRESSED)? {
                let letter = letter?;
                if !range.contains(&letter.offset) {
                    continue;
                }
                if scan.letters.len() >= MAX_LETTERS || bytes >= MAX_SCAN_BYTES {
                    scan.end = letter.offset;
                    return Ok(scan);
                }

                bytes += RECORD_OVERHEAD + letter.content_len();
                if header::<String>(&letter, "group").as_deref() == Some(scan.group.as_str()) {
                    let record = named_record(image, &letter);
                    let record = record.filter(|(id, _)| positions.contains_key(id));
                    scan.letters.push((letter.offset, record));
                }
            }
        }
        Ok(scan)
    }

    /// The partitions of the records that the letters name, with repetitions.
    pub fn sources(&self) -> impl Iterator<Item = TopicPartition> {
        let records = self.letters.iter().filter_map(|(_, record)| *record);
        records.map(|(partition, _)| partition)
    }

    /// Plans the retry of the letters, as far as the queue has room for their records. `from` is the offset up to which
    /// letters had been retried before the scan, and `log_starts` has the first offset of each [source](Self::sources).
    pub fn plan(
        self,
        image: &MetadataImage,
        from: Offset,
        log_starts: &BTreeMap<TopicPartition, Offset>,
    ) -> RetryPlan {
        let positions = image.offsets(&self.group);
        let mut records = BTreeMap::<TopicPartition, Vec<Offset>>::new();
        let mut until = self.end;
        let mut retried = 0;
        let mut skipped = 0;
        for (letter, record) in self.letters {
            let record = record.filter(|(id, offset)| log_starts.get(id) <= Some(offset));
            let Some((partition, offset)) = record else {
                skipped += 1;
                continue;
            };

            let open = positions
                .get(&partition)
                .map_or(0, CommittedOffset::open_records);
            let added = records.get(&partition).map_or(0, Vec::len);
            if open as usize + added >= MAX_OPEN_AFTER_RETRY {
                until = letter;
                break;
            }
            records.entry(partition).or_default().push(offset);
            retried += 1;
        }

        RetryPlan {
            command: RetryDeadLetters {
                group: self.group,
                letters: self.partition,
                from,
                until,
                records: records.into_iter().collect(),
            },
            retried,
            skipped,
            is_full: until < self.end,
        }
    }
}
