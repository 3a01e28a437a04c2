//! Fetches many partitions of this node at once, for a client that finds the leaders itself.
//!
//! The records leave this module only after the caller's quota has been charged for them and its permission has been checked.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_broker::{
    FetchError, FetchLimits, FetchPosition, FetchSet, Fetched, FetchedSet, Holder,
};
use quorate_macros::boxed;
use quorate_net::SharedPermit;
use quorate_types::{LinkName, RequestError, TopicPartition};

use crate::caller::Logs;
use crate::calls::PartitionMetadata;
use crate::logs::racks::RackView;
use crate::logs::skipping::{RecordFormat, SkippingReader};

/// The partitions that a client fetches in consecutive requests. A fetch visits only those that are [due](Self::due) (G12).
pub struct PartitionSet {
    set: FetchSet,
    reader: SkippingReader,
}

impl PartitionSet {
    /// Adds a partition, or replaces its position. The partition becomes due.
    pub fn insert(&mut self, id: TopicPartition, position: FetchPosition) {
        self.set.insert(id, position);
    }

    /// Removes a partition, if it is in the set.
    pub fn remove(&mut self, id: &TopicPartition) {
        self.set.remove(id);
    }

    /// See [`FetchSet::due`].
    pub fn due(&mut self) -> &BTreeSet<TopicPartition> {
        self.set.due()
    }

    /// The position of a partition's next read. It differs from the inserted one if a fetch has skipped batches.
    pub fn position(&self, id: &TopicPartition) -> Option<FetchPosition> {
        self.set.position(id)
    }

    /// Sets the rack of the consumer. If this node is in it, its in-sync followers serve the set too (OPS-44).
    pub fn set_rack(&mut self, rack: Option<&RackView<'_>>) {
        self.set
            .allow_followers(rack.is_some_and(RackView::is_local));
    }
}

/// The results of [`Logs::fetch_all`], which [`Logs::take_result`] hands out.
pub struct FetchResults(FetchedSet);

impl FetchResults {
    /// The partitions whose results have not been taken.
    pub fn partitions(&self) -> Vec<TopicPartition> {
        self.0.partitions.keys().copied().collect()
    }

    /// The memory that is reserved for the records. It must be held until they have been sent.
    pub fn into_memory(self) -> Option<SharedPermit> {
        self.0.memory
    }
}

impl<'a> Logs<'a> {
    /// Creates an empty set.
    pub fn partition_set(self) -> PartitionSet {
        PartitionSet {
            set: self.gateway.broker().fetch_set(Holder::Response),
            reader: SkippingReader::default(),
        }
    }

    /// Reads the due partitions of a set as [`FetchSet::read`] does, and charges the records to the caller's quota and to its
    /// share of the fetch memory. It skips batches in which the client would find no record, but does not remove markers or
    /// aborted batches (TX-7).
    #[boxed('a)]
    pub async fn fetch_all(
        self,
        partitions: &mut PartitionSet,
        limits: FetchLimits,
        format: RecordFormat,
    ) -> FetchResults {
        let PartitionSet { set, reader } = partitions;
        set.charge_to(self.caller.tenant());
        if let Some(link) = LinkName::from_client_id(&self.caller.login().client_id) {
            set.note_standby(&link);
        }

        let work_queue = self.gateway.record_work();
        let mut fetched = reader.read(set, limits, format, work_queue).await;

        let reads = fetched.partitions.values().flatten();
        let bytes = reads.map(|read| read.bytes.len()).sum();
        if self.pay_for_read(bytes).await.is_err() {
            // As in Kafka, a throttled response has no records. Their partitions remain due.
            for read in fetched.partitions.values_mut().flatten() {
                read.bytes = Bytes::new();
                read.aborted = None;
            }
            fetched.memory = None;
        }
        FetchResults(fetched)
    }

    /// Authorizes and returns the result of one partition. `partition` must have been looked up before the fetch, because its
    /// leader epoch confirms a final error (R18).
    ///
    /// # Errors
    /// As for [`Self::fetch`]; `NOT_LEADER_OR_FOLLOWER` if the partition is not in the set.
    pub async fn take_result(
        self,
        partitions: &PartitionSet,
        results: &mut FetchResults,
        partition: &PartitionMetadata,
    ) -> Result<Fetched, RequestError> {
        let result = match results.0.partitions.remove(&partition.id) {
            // If the node is short of memory, the client gets the records with a later fetch.
            None | Some(Err(FetchError::Throttled)) => {
                partitions.set.without_records(&partition.id)
            }
            Some(result) => result,
        };
        self.check_fetched(partition, result).await
    }
}
