//! The source's applications. Each reads any partition, writes its output to any other, and then commits its offset, with or
//! without a transaction.

use bytes::Bytes;
use quorate_types::{GroupId, TopicName};
use rand::RngExt;

use crate::links::source::batch::{BatchKind, ModelBatch};
use crate::links::source::cluster::{Application, Source};
use crate::links::source::history::{
    GroupCommit, PartitionKey, TopicIndex, TransactionFate, WrittenRecord,
};

/// The number of distinct keys in a compacted topic.
const KEY_COUNT: u8 = 6;

impl Source {
    /// Creates the first topics and the applications, and lets them run for a while.
    pub(crate) fn start(&mut self) {
        for producer in 0..self.rng.random_range(2..=3) {
            let group = GroupId::new(&format!("g{producer}")).expect("the name is valid");
            let broker = self.choose_broker();
            self.layout.coordinators.insert(group.clone(), broker);

            let is_transactional = self.rng.random_bool(0.5);
            let has_producer = is_transactional || self.rng.random_bool(0.5);
            self.applications.push(Application {
                group,
                // This cluster's clients have the same producer IDs.
                producer: if has_producer { producer } else { -1 },
                is_transactional,
                transaction: None,
                staged: Vec::new(),
                idle_turns: 0,
            });
        }

        for _ in 0..self.rng.random_range(1..=2) {
            self.create_topic(None);
        }
        for _ in 0..self.rng.random_range(0..15) {
            self.run_applications();
        }
    }

    /// Creates a topic with one partition, under a new name unless one is given.
    pub(super) fn create_topic(&mut self, name: Option<TopicName>) {
        let new_name = || TopicName::new(&format!("s{}", self.topics.len()));
        let name = name.unwrap_or_else(|| new_name().expect("the name is valid"));
        let compacts = self.rng.random_bool(0.35);
        let topic = self.add_unlisted_topic(&name, compacts);
        self.list_topic(topic);
        self.grow(topic);
    }

    /// Adds a partition, which an application uses at once.
    pub(super) fn grow(&mut self, topic: TopicIndex) {
        let start = [0, 0, 0, 7, 5_000][self.rng.random_range(0..5)];
        let output = self.add_partition(topic, start);
        let application = self.rng.random_range(0..self.applications.len());
        self.process(application, output);
    }

    /// Lets one application take a step, and the brokers write markers and compact.
    pub(crate) fn run_applications(&mut self) {
        self.advance_faults();
        let Some(key) = self.choose_partition() else {
            return;
        };

        let index = self.rng.random_range(0..self.applications.len());
        let application = &mut self.applications[index];
        if application.idle_turns > 0 {
            application.idle_turns -= 1;
        } else if application.transaction.is_some() && self.rng.random_bool(0.55) {
            self.end_transaction(index);
        } else if !self.topics[key.0].is_stopped || self.rng.random_bool(0.02) {
            self.process(index, key);
        }

        for key in Vec::from_iter(self.layout.leaders.keys().copied()) {
            if self.rng.random_bool(0.6) {
                self.write_markers(key);
            }
        }
        if self.topics[key.0].compacts && self.rng.random_bool(0.2) {
            self.notes.push(format!("{key:?} is compacted"));
            let log = &mut self.topics[key.0].partitions[key.1].log;
            log.compact(
                &mut self.history,
                &mut self.rng,
                self.plan.compacts_log_ends,
            );
        }
    }

    /// Writes a batch of output, and commits an offset in some partition.
    pub(super) fn process(&mut self, index: usize, output: PartitionKey) {
        let application = &mut self.applications[index];
        if application.is_transactional && application.transaction.is_none() {
            application.transaction = Some(self.history.transactions.len());
            self.history.transactions.push(TransactionFate::Open);
            if self.rng.random_bool(0.04) {
                application.idle_turns = self.rng.random_range(5..40);
            }
        }
        self.write(index, output);

        let input = self.choose_partition().unwrap_or(output);
        let last_stable = self.partition_mut(input).log.last_stable();
        let application = &mut self.applications[index];
        application.staged.push(GroupCommit {
            group: application.group.clone(),
            partition: input,
            offset: last_stable.saturating_sub(self.rng.random_range(0..3)),
            at: 0,
        });
        if application.transaction.is_none() {
            self.commit_offsets(index);
        }
    }

    fn write(&mut self, index: usize, key: PartitionKey) {
        // A producer's transaction cannot begin in a log before its previous one has ended there.
        self.write_markers(key);
        let count = self.rng.random_range(1..=3);
        let application = &self.applications[index];
        let mut batch = ModelBatch {
            producer: application.producer,
            transaction: application.transaction,
            has_log_append_time: self.rng.random_bool(0.1),
            ..self.next_batch(key, count)
        };

        let has_keys = self.topics[key.0].compacts;
        for offset in batch.offsets.clone() {
            let timestamp_ms = match self.rng.random_range(0..20) {
                _ if batch.has_log_append_time => self.time_ms,
                0 => -1,
                delay_ms => self.time_ms - delay_ms,
            };
            let is_tombstone = has_keys && self.rng.random_bool(0.3);
            let value = || vec![offset as u8; self.rng.random_range(0..60)].into();
            let record = WrittenRecord {
                partition: key,
                offset,
                timestamp_ms,
                value: (!is_tombstone).then(value),
                key: has_keys.then(|| Bytes::from(vec![self.rng.random_range(0..KEY_COUNT)])),
                transaction: batch.transaction,
                written_at: self.history.tick(),
                is_removed: false,
            };
            batch.records.push(self.history.records.len());
            self.history.records.push(record);
        }

        self.notes.push(format!(
            "{key:?} gets {:?} in transaction {:?}",
            batch.offsets, batch.transaction
        ));
        self.partition_mut(key).log.append(batch);
    }

    fn commit_offsets(&mut self, index: usize) {
        let at = self.history.tick();
        for commit in self.applications[index].staged.drain(..) {
            self.notes.push(format!(
                "commit {}: {} has offset {} in {:?}",
                self.history.commits.len(),
                commit.group,
                commit.offset,
                commit.partition
            ));
            self.history.commits.push(GroupCommit { at, ..commit });
        }
    }

    /// Commits or aborts an application's transaction, if it has one. Its markers are written later.
    pub(super) fn end_transaction(&mut self, index: usize) {
        let Some(transaction) = self.applications[index].transaction.take() else {
            return;
        };

        if self.rng.random_bool(0.7) {
            self.history.transactions[transaction] =
                TransactionFate::Committed(self.history.tick());
            self.commit_offsets(index);
        } else {
            self.notes.push(format!("transaction {transaction} aborts"));
            self.history.transactions[transaction] = TransactionFate::Aborted;
            self.applications[index].staged.clear();
        }
    }

    /// Writes the markers that a log lacks, including those that an unclean election has lost.
    pub(super) fn write_markers(&mut self, key: PartitionKey) {
        for (transaction, start) in self.partition_mut(key).log.open.clone() {
            let kind = match self.history.transactions[transaction] {
                TransactionFate::Open => continue,
                TransactionFate::Committed(_) => BatchKind::CommitMarker,
                TransactionFate::Aborted => BatchKind::AbortMarker,
            };
            let marker = ModelBatch {
                kind,
                producer: start.producer,
                transaction: Some(transaction),
                ..self.next_batch(key, 1)
            };

            let offset = marker.offsets.start;
            self.notes.push(format!(
                "{key:?} gets the marker of {transaction} at {offset}"
            ));
            self.partition_mut(key).log.append(marker);
        }
    }
}
