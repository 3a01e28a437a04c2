//! A consumer of a compacted partition that remembers the last value of each key, for invariant I23.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_record::Batch;
use quorate_replication::Replica;
use quorate_types::Offset;

use crate::environment::disk::NodeDisk;

/// What a consumer has read of a compacted partition.
#[derive(Default)]
pub(crate) struct LatestValues {
    next_offset: u64,
    /// The tombstone horizon when the consumer started, or when its position was last above the horizon.
    horizon: u64,
    /// The highest log start so far. After a failover, expired records may be there again.
    log_start: u64,
    /// The last record of each key: its offset, and its value unless it deletes the key.
    last: BTreeMap<Bytes, (u64, Option<Bytes>)>,
}

impl LatestValues {
    /// Reads all of a replica's committed records.
    pub(super) fn read_all(replica: &Replica<NodeDisk>, horizon: u64, high_watermark: u64) -> Self {
        let mut values = Self::default();
        while values.read(replica, horizon, high_watermark, usize::MAX) {}
        values
    }

    /// Reads the next records below the high watermark. Returns whether there were any.
    pub(super) fn read(
        &mut self,
        replica: &Replica<NodeDisk>,
        horizon: u64,
        high_watermark: u64,
        max_bytes: usize,
    ) -> bool {
        if horizon > self.horizon && self.next_offset < horizon {
            *self = Self {
                log_start: self.log_start,
                ..Self::default()
            };
        }

        // An unclean election briefly resets the horizon to 0.
        if horizon > 0 {
            self.horizon = horizon;
        }

        let client_log_start = replica.log().log_start().get();
        self.log_start = self.log_start.max(client_log_start);
        let from = self.next_offset.max(client_log_start);
        let start = Offset::new(from);
        let end = Offset::new(high_watermark);
        if start >= end {
            return false;
        }
        let Ok(read) = replica.log().reader().read(start, end, max_bytes) else {
            return false;
        };

        let batches = Batch::split(read.bytes).expect("a log holds batches");
        for batch in batches.iter().filter(|batch| !batch.header().is_control) {
            for record in batch.records().expect("producers send valid records") {
                if let Some(key) = record.key
                    && record.offset >= start
                {
                    self.last.insert(key, (record.offset.get(), record.value));
                }
            }
        }
        self.next_offset = read.to.get();
        self.next_offset > from
    }

    /// Describes how the latest values differ from the leader's, if they do.
    pub(super) fn difference_from(&self, leader: &Self) -> Option<String> {
        let log_start = self.log_start.max(leader.log_start);
        let values = self.values(log_start);
        let leader_values = leader.values(log_start);
        (values != leader_values)
            .then(|| format!("it has {values:?}, and the leader {leader_values:?}"))
    }

    /// The keys that are not deleted, if their last record has not expired.
    fn values(&self, log_start: u64) -> BTreeMap<&Bytes, &Bytes> {
        let unexpired = self
            .last
            .iter()
            .filter(|(_, (offset, _))| *offset >= log_start);
        let values = unexpired.filter_map(|(key, (_, value))| Some((key, value.as_ref()?)));
        values.collect()
    }
}
