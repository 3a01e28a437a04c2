//! Reads the records that are locked for a worker, within its permissions and the node's memory for responses (Q4).

use std::time::Duration;

use quorate_auth::{Operation, QuotaKind, Resource};
use quorate_broker::{FetchBudget, Holder};
use quorate_net::SharedPermit;
use quorate_queue::{Assembly, Grant};

use crate::caller::Caller;
use crate::groups::queues::worker::{Deliveries, Worker};

/// The maximum size of the records of one fetch. The first record may be larger.
const MAX_FETCH_BYTES: usize = 4 << 20;
/// How long a fetch waits for a record from the object store. The record is then set aside until it has arrived.
const STORE_WAIT: Duration = Duration::from_millis(200);

impl Worker {
    /// Assembles the records of a fetch, and gives back those that are gone, cannot be read or do not fit. Returns `None`
    /// if a failure has left nothing to send. The caller must then cancel the fetch, and pause before the next one.
    pub(super) async fn deliver(
        &self,
        caller: &Caller,
        grants: Vec<Grant>,
        max_bytes: usize,
    ) -> Option<Deliveries> {
        let budget = caller.logs().fetch_memory();
        let (room, mut memory) = budget.try_reserve(max_bytes.clamp(1, MAX_FETCH_BYTES));
        if memory.is_none() {
            memory = budget.reserve_exact(room, Holder::Response).await.ok()?;
        }

        let mut response = ResponseMemory {
            room,
            budget,
            memory,
            has_records: false,
            has_failed: false,
        };
        let mut topics = Vec::new();
        let mut assemblies = Vec::new();
        for grant in grants {
            let image = self.gateway.image();
            let topic = image
                .topic(grant.source.partition.topic_id)
                .filter(|topic| {
                    let resource = Resource::topic(topic.name.as_str());
                    caller.check(Operation::Read, resource).is_ok()
                });
            topics.push(topic.map(|topic| topic.name.clone()));
            if topic.is_some() {
                assemblies.push(self.assemble(caller, grant, &mut response).await);
            } else {
                self.subscription.lock().layout_version = None;
                response.has_failed = true;
                assemblies.push(Assembly::new(grant));
            }
        }
        if (response.has_failed && !response.has_records)
            || !self.with_session(|session| session.complete_fetch(&assemblies))
        {
            return None;
        }

        let parts = assemblies.into_iter().zip(topics);
        let partitions: Vec<_> = parts
            .filter_map(|(assembly, topic)| assembly.finish(topic?))
            .collect();
        let bytes: usize = partitions.iter().map(|part| part.batches.len()).sum();
        let count: usize = partitions.iter().map(|part| part.records.len()).sum();
        if let Some(memory) = &mut response.memory {
            memory.shrink_to(bytes);
        }

        // The next fetch waits for the quota. Waiting now would use up the time of the locks (SEC-30).
        caller
            .quotas()
            .charge(QuotaKind::ConsumerByteRate, bytes as f64);
        metrics::counter!("quorate_queue_deliveries_total").increment(count as u64);
        Some(Deliveries {
            partitions,
            errors: Vec::new(),
            memory: response.memory,
        })
    }

    /// Reads the records of one partition, up to the first one that does not fit.
    async fn assemble(
        &self,
        caller: &Caller,
        grant: Grant,
        response: &mut ResponseMemory,
    ) -> Assembly {
        let source = grant.source;
        let chunks = &self.gateway.queues().chunks;
        let mut assembly = Assembly::new(grant);
        while response.room > 0
            && let Some(offset) = assembly.next_offset()
        {
            let view = self.gateway.broker().read_view(&source.partition);
            let is_remote = view.is_some_and(|view| view.is_remote(offset));
            let max_wait = is_remote.then_some(STORE_WAIT);
            match chunks.get(source, offset, caller.tenant(), max_wait).await {
                Ok(chunk) => assembly.add(&chunk, |size| response.make_room(size)),
                Err(_) => assembly.skip_unreadable(view),
            }
        }
        assembly
    }
}

struct ResponseMemory {
    /// The reserved bytes that are still unused.
    room: usize,
    budget: FetchBudget,
    memory: Option<SharedPermit>,
    has_records: bool,
    /// Whether records were left out for lack of permission or memory.
    has_failed: bool,
}

impl ResponseMemory {
    /// Returns whether a record fits. The first one may exceed the response's size if there is memory for it.
    fn make_room(&mut self, size: usize) -> bool {
        let mut fits = size <= self.room;
        if !self.has_records && !fits {
            self.memory = None;
            self.memory = self.budget.try_reserve_exact(size);
            fits = self.memory.is_some();
            self.has_failed |= !fits;
        }
        self.room = self.room.saturating_sub(size);
        self.has_records |= fits;
        fits
    }
}
