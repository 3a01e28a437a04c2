//! The oracle for transactions (I13 to I16, I24, I25 and I56). It compares what the clients have done and were told
//! with what the quorum has decided and what `read_committed` consumers see.
//!
//! Not verified: that committed records survive an unclean election, except below the range that an election by report
//! names (OPS-34).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use quorate_metadata::{MetadataImage, TransactionStatus};
use quorate_record::{AbortedBatches, Batch, Record};
use quorate_replication::Replica;
use quorate_types::{
    GroupId, LeaderEpoch, Offset, TopicPartition, TransactionKey, TransactionalId,
};

use crate::environment::disk::NodeDisk;
use crate::invariants::committed_offset;

/// The group that reads the pipeline's input.
pub(super) fn pipeline_group() -> GroupId {
    GroupId::new("chain").expect("the name is valid")
}

/// A record that was acknowledged.
pub(super) struct AckedRecord {
    partition: TopicPartition,
    offset: Offset,
    key: Option<Bytes>,
    value: Option<Bytes>,
}

impl AckedRecord {
    pub(super) fn new(partition: TopicPartition, offset: Offset, batch: &Batch) -> Self {
        let Record { key, value, .. } = batch
            .records()
            .expect("clients send valid records")
            .remove(0);
        Self {
            partition,
            offset,
            key,
            value,
        }
    }
}

/// A transaction as its client sees it.
pub(super) struct Attempt {
    /// The open key of its producer when it began.
    key: Option<TransactionKey>,
    /// The offset of the pipeline's input that it processes.
    input: Option<u64>,
    /// For a writer, its transactional ID and the number of this transaction.
    writer: Option<(TransactionalId, u64)>,
    pub(super) writes: Vec<AckedRecord>,
    pub(super) asked_to_commit: bool,
    /// Whether it was committed, once the quorum has decided.
    outcome: Option<bool>,
}

impl Attempt {
    pub(super) fn new(
        key: Option<TransactionKey>,
        input: Option<u64>,
        writer: Option<(TransactionalId, u64)>,
    ) -> Self {
        Self {
            key,
            input,
            writer,
            writes: Vec::new(),
            asked_to_commit: false,
            outcome: None,
        }
    }
}

#[derive(Default)]
pub(crate) struct Oracle {
    pub(super) attempts: Vec<Attempt>,
    undecided: BTreeSet<usize>,
    /// The number of inputs that have a committed output.
    processed: u64,
    writer_numbers: BTreeSet<(TransactionalId, u64)>,
    /// The transactions that were not committed in the image from which a recovery started.
    uncommitted: BTreeSet<TransactionKey>,
    /// The last stable offset of each leader.
    pub(super) last_stable_offsets: BTreeMap<(TopicPartition, LeaderEpoch), Offset>,
}

impl Oracle {
    pub(super) fn begin(&mut self, attempt: Attempt) {
        if attempt.key.is_some() {
            self.undecided.insert(self.attempts.len());
        }
        self.attempts.push(attempt);
    }

    /// Forgets the commits that a recovery from `image` loses. Their records may still be visible (OPS-45).
    pub(super) fn on_recovery(&mut self, image: &MetadataImage, input: Option<TopicPartition>) {
        let transactions = image.transactions();
        let keys = self.attempts.iter().filter_map(|attempt| attempt.key);
        self.uncommitted
            .extend(keys.filter(|key| transactions.status(*key) != TransactionStatus::Committed));

        self.writer_numbers.retain(|(name, number)| {
            let producer = transactions.by_name(name);
            producer.is_some_and(|producer| *number <= producer.last_committed_number)
        });
        let committed =
            input.and_then(|id| Some(image.offsets(&pipeline_group()).get(&id)?.offset));
        self.processed = committed.map_or(0, committed_offset);
    }

    /// Records the outcomes that an entry has decided, and returns the number of commits. `input` is the pipeline's
    /// input partition, unless that is deleted.
    pub(super) fn on_entry(
        &mut self,
        image: &MetadataImage,
        input: Option<TopicPartition>,
    ) -> Result<u64, String> {
        let is_committed = |key: &&TransactionKey| {
            image.transactions().status(**key) == TransactionStatus::Committed
        };
        if let Some(key) = self.uncommitted.iter().find(is_committed) {
            return Err(format!(
                "I56 a recovery has committed the transaction of {key}"
            ));
        }

        let mut commits = 0;
        for number in self.undecided.clone() {
            let attempt = &mut self.attempts[number];
            let status = attempt.key.map(|key| image.transactions().status(key));
            if status == Some(TransactionStatus::Open) {
                continue;
            }

            self.undecided.remove(&number);
            let is_committed = status == Some(TransactionStatus::Committed);
            attempt.outcome = Some(is_committed);
            if !is_committed {
                continue;
            }

            commits += 1;
            if !attempt.asked_to_commit {
                return Err(format!(
                    "I14, I24 attempt {number} is committed, but its client has not asked for that"
                ));
            }
            if attempt
                .writer
                .clone()
                .is_some_and(|writer| !self.writer_numbers.insert(writer))
            {
                return Err(format!(
                    "I15 attempt {number} commits a transaction number that its writer has committed before"
                ));
            }

            if let Some(processed) = attempt.input
                && input.is_some()
            {
                if processed != self.processed {
                    return Err(format!(
                        "I25 attempt {number} has an output for input {processed}, but the next input is {}",
                        self.processed
                    ));
                }
                self.processed += 1;
            }
        }

        let committed =
            input.and_then(|id| Some(image.offsets(&pipeline_group()).get(&id)?.offset));
        match committed {
            Some(offset) if offset != Offset::new(self.processed).into() => Err(format!(
                "I14 {offset:?} is committed, but {} inputs have an output",
                self.processed
            )),
            _ => Ok(commits),
        }
    }

    pub(super) fn check_reported_outcome(
        &self,
        number: usize,
        commits: bool,
    ) -> Result<(), String> {
        let outcome = self.attempts[number].outcome;
        if outcome.unwrap_or_default() == commits {
            return Ok(());
        }
        Err(format!(
            "I14 attempt {number} was reported as committed={commits}, but its outcome is {outcome:?}"
        ))
    }

    /// Reads a replica's local log as a committed reader. Returns the records of transactions by their offsets.
    pub(super) fn read(
        &self,
        replica: &Replica<NodeDisk>,
    ) -> Result<BTreeMap<Offset, Bytes>, String> {
        let view = replica.read_view();
        let reader = replica.log().reader();
        let mut next = view.log_start.max(view.local_start);
        let mut visible_records = BTreeMap::new();
        let clean_end = reader.compacted().clean_end;
        while let Ok(slice) = reader.read(next, view.last_stable, 1_500)
            && slice.to > next
        {
            let aborted = AbortedBatches::new(&reader.aborted(slice.from..slice.to));
            next = slice.to;
            let batches = Batch::split(slice.bytes).expect("a log holds batches");
            for batch in batches
                .iter()
                .filter(|batch| !batch.header().is_control && !aborted.contains(batch.header()))
            {
                if batch.header().is_transactional && batch.end_offset() <= clean_end {
                    return Err(format!(
                        "I22 the batch at {} is compacted and needs its marker",
                        batch.base_offset()
                    ));
                }
                self.check_visible_batch(batch, &mut visible_records)?;
            }
        }
        Ok(visible_records)
    }

    /// Checks a batch that a committed reader gets, and adds the records of transactions to `visible_records`.
    pub(super) fn check_visible_batch(
        &self,
        batch: &Batch,
        visible_records: &mut BTreeMap<Offset, Bytes>,
    ) -> Result<(), String> {
        for record in batch.records().expect("clients send valid records") {
            // A dead letter is not part of the transaction whose record it copies.
            if record.headers.last_value("__dlq.errors.group").is_some() {
                continue;
            }

            let value = record.value.unwrap_or_default();
            let text = String::from_utf8_lossy(&value).into_owned();
            let attempt_number = text
                .strip_prefix('t')
                .and_then(|rest| rest.split('/').next()?.parse::<usize>().ok());
            let Some(number) = attempt_number else {
                continue;
            };
            if self.attempts[number].outcome != Some(true) {
                return Err(format!(
                    "I13 a committed reader sees {text} at offset {}",
                    record.offset
                ));
            }

            if visible_records.values().any(|other| *other == value) {
                return Err(format!("I15 a committed reader sees {text} twice"));
            }
            visible_records.insert(record.offset, value);
        }
        Ok(())
    }

    /// Finds a committed record in `range` that a consumer has not seen, and that compaction cannot have removed.
    pub(super) fn find_missing_record(
        &self,
        id: TopicPartition,
        range: Range<Offset>,
        compacts: bool,
        visible_records: &BTreeMap<Offset, Bytes>,
    ) -> Option<String> {
        let committed = self
            .attempts
            .iter()
            .filter(|attempt| attempt.outcome == Some(true));
        let writes: Vec<_> = committed
            .flat_map(|attempt| &attempt.writes)
            .filter(|write| write.partition == id)
            .collect();
        let is_replaced = |write: &AckedRecord| {
            compacts
                && writes
                    .iter()
                    .any(|other| other.key == write.key && other.offset > write.offset)
        };

        let is_missing = |write: &&&AckedRecord| {
            range.contains(&write.offset)
                && visible_records.get(&write.offset) != write.value.as_ref()
                && !is_replaced(write)
        };
        let lost = writes.iter().find(is_missing)?;
        Some(format!(
            "I15 a committed reader does not see {:?} at offset {}",
            lost.value, lost.offset
        ))
    }
}
