//! I57: a conditional batch is only ever in a log at the offset that it expects. The end that a refusal names differs from
//! the expected one and is committed. A refused request appends nothing, and the retry of an idempotent batch that is in the
//! log is not refused. A batch that is conditional on its key never follows a record with that key at or after the offset
//! that it names, and is refused only for such a record.
//!
//! The last batch below a refusal's end counts as acknowledged from then on, so I3 and I8 check that no clean failover removes
//! it. R18 covers former leaders that refuse a batch which their successor has acknowledged.
//!
//! Not verified: batches from which compaction has removed records, in runs with transactions or after an unclean
//! election; and retries of batches that retention has deleted, because the leader may not know their producer (R11).

use std::collections::BTreeMap;

use quorate_record::Batch;

use crate::checks::observation::{Observation, ObservedReplica, ProduceRefusal, StepEvent};
use crate::checks::observed_batch::ObservedBatch;

pub(crate) const NAME: &str = "I57 conditional appends";

struct ConditionalBatch {
    /// The batch as its producer built it.
    sent: ObservedBatch,
    /// The offset that its condition names.
    expected_end: u64,
    /// Its key, if the condition is on that.
    key: Option<u8>,
    /// Requests that have reached a replica and were not refused for their condition.
    possible_appends: u32,
    is_acknowledged: bool,
}

impl ConditionalBatch {
    /// The payload's checksum alone has too few bits to distinguish the batches of many runs.
    fn matches(&self, batch: &ObservedBatch) -> bool {
        self.sent.payload == batch.payload
            && self.sent.producer == batch.producer
            && self.sent.end - self.sent.base == batch.end - batch.base
    }

    /// Whether the condition holds for an append at `base`.
    fn allows(&self, replica: &ObservedReplica, base: u64) -> bool {
        if self.key.is_none() {
            return base == self.expected_end;
        }
        let mut records = replica.batches.iter().flat_map(|batch| &batch.keys);
        !records.any(|(offset, key)| (self.expected_end..base).contains(offset) && *key == self.key)
    }
}

/// The conditional batches of one partition, by batch ID.
#[derive(Default)]
pub(crate) struct ConditionalAppends {
    batches: BTreeMap<u64, ConditionalBatch>,
}

impl ConditionalAppends {
    /// Registers a new batch. Its records must differ from those of every other batch.
    pub(crate) fn add(&mut self, batch_id: u64, batch: &Batch, expected_end: u64, key: Option<u8>) {
        let batch = ConditionalBatch {
            sent: ObservedBatch::of(batch),
            expected_end,
            key,
            possible_appends: 0,
            is_acknowledged: false,
        };
        self.batches.insert(batch_id, batch);
    }

    /// Records that a request with the batch has reached a replica.
    pub(crate) fn on_delivered(&mut self, batch_id: u64) {
        if let Some(batch) = self.batches.get_mut(&batch_id) {
            batch.possible_appends += 1;
        }
    }

    pub(crate) fn on_acknowledged(&mut self, batch_id: u64) {
        if let Some(batch) = self.batches.get_mut(&batch_id) {
            batch.is_acknowledged = true;
        }
    }

    pub(crate) fn is_acknowledged(&self, batch_id: u64) -> bool {
        let batch = self.batches.get(&batch_id);
        batch.is_some_and(|batch| batch.is_acknowledged)
    }

    /// Checks the replica that has stepped, and its refusal if it gave one.
    pub(crate) fn check(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Some((node, replica)) = observation.stepped_replica() else {
            return Ok(());
        };

        let mut result = self.check_new_batches(replica);
        if let StepEvent::ProduceRefused(refusal) = &observation.event {
            result = result.and(self.check_refusal(replica, refusal));
        }
        result.map_err(|reason| format!("node {node} {reason}"))
    }

    fn check_new_batches(&self, replica: &ObservedReplica) -> Result<(), String> {
        for (batch_id, batch) in &self.batches {
            let new_batches = replica.new_batches().iter();
            for stored in new_batches.filter(|stored| batch.matches(stored)) {
                if !batch.allows(replica, stored.base) {
                    return Err(format!(
                        "has batch {batch_id} at {}, but it expected {} for the key {:?}",
                        stored.base, batch.expected_end, batch.key
                    ));
                }
                if batch.possible_appends == 0 {
                    return Err(format!("has batch {batch_id}, which was refused"));
                }
            }
        }
        Ok(())
    }

    fn check_refusal(
        &mut self,
        replica: &ObservedReplica,
        refusal: &ProduceRefusal,
    ) -> Result<(), String> {
        let ProduceRefusal { batch_id, end } = *refusal;
        let Some(batch) = self.batches.get_mut(&batch_id) else {
            return Err(format!("refuses batch {batch_id}, which has no condition"));
        };
        batch.possible_appends -= 1;

        if end == batch.expected_end {
            return Err(format!(
                "refuses batch {batch_id} with the end that it expects, {end}"
            ));
        }
        if end > replica.high_watermark {
            return Err(format!(
                "refuses batch {batch_id} with the end {end}, but its high watermark is {}",
                replica.high_watermark
            ));
        }

        let mut stored = replica.batch_at(batch.expected_end);
        if batch.key.is_some() {
            // The record before the end is the one in the way.
            stored = replica.batches.iter().rfind(|stored| stored.base < end);
            let mut records = stored.iter().flat_map(|stored| &stored.keys);
            if end < batch.expected_end
                || records.any(|(offset, key)| offset + 1 == end && *key != batch.key)
            {
                return Err(format!(
                    "refuses batch {batch_id} for the record before {end}"
                ));
            }
        }
        let Some(stored) = stored.filter(|stored| batch.matches(stored)) else {
            return Ok(());
        };
        if batch.possible_appends == 0 {
            return Err(format!("refuses batch {batch_id}, but has appended it"));
        }

        // At or above the end, another request may have appended the batch while this refusal was waiting.
        if (replica.client_log_start..end).contains(&stored.base) {
            return Err(format!(
                "refuses a retry of batch {batch_id}, which it has at {}",
                stored.base
            ));
        }
        Ok(())
    }
}
