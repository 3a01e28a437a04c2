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
    next: u64,
    /// The tombstone horizon when it began, or when it was last beyond it.
    horizon: u64,
    /// The highest log start so far. After a failover, expired records may be there again.
    log_start: u64,
    /// The last record of each key: its offset, and its value unless it deletes the key.
    last: BTreeMap<Bytes, (u64, Option<Bytes>)>,
}

impl LatestValues {
    /// Everything that a replica has of the committed records.
    pub(super) fn all(core: &Replica<NodeDisk>, horizon: u64, high_watermark: u64) -> Self {
        let mut values = Self::default();
        while values.read(core, horizon, high_watermark, usize::MAX) {}
        values
    }

    /// Reads on, below the high watermark. Returns whether there was something to read.
    pub(super) fn read(
        &mut self,
        core: &Replica<NodeDisk>,
        horizon: u64,
        high_watermark: u64,
        max: usize,
    ) -> bool {
        if horizon > self.horizon && self.next < horizon {
            *self = Self {
                log_start: self.log_start,
                ..Self::default()
            };
        }
        // An unclean election sets it to 0 for a moment.
        if horizon > 0 {
            self.horizon = horizon;
        }
        let client_log_start = core.log().log_start().get();
        self.log_start = self.log_start.max(client_log_start);
        let from = self.next.max(client_log_start);
        let (start, end) = (Offset::new(from), Offset::new(high_watermark));
        let Some(read) = (start < end)
            .then(|| core.log().reader().read(start, end, max).ok())
            .flatten()
        else {
            return false;
        };
        for batch in Batch::split(read.bytes).expect("a log holds batches") {
            for record in batch.records().expect("producers send valid records") {
                if let Some(key) = record.key.filter(|_| record.offset >= start) {
                    self.last.insert(key, (record.offset.get(), record.value));
                }
            }
        }
        self.next = read.to.get();
        self.next > from
    }

    /// How the last values differ from those of the leader, if they do.
    pub(super) fn differs(&self, leader: &Self) -> Option<String> {
        let log_start = self.log_start.max(leader.log_start);
        let (read, stored) = (self.values(log_start), leader.values(log_start));
        (read != stored).then(|| format!("it has {read:?}, and the leader {stored:?}"))
    }

    /// The keys that are not deleted, if their last record has not expired.
    fn values(&self, log_start: u64) -> BTreeMap<&Bytes, &Bytes> {
        let known = self.last.iter().filter(|(_, (at, _))| *at >= log_start);
        let values = known.filter_map(|(key, (_, value))| Some((key, value.as_ref()?)));
        values.collect()
    }
}
