//! Plans a leader's objects and writes them (TS-7 to TS-9).
//!
//! The uploader takes its state from the metadata image. If the image has planned objects, it writes them, even if an
//! earlier leader planned them. Otherwise it plans new ones. A failed or abandoned attempt therefore needs no cleanup.

use std::ops::Range;
use std::time::Duration;

use futures::future::join_all;
use quorate_log::{Dir, LogReader, ReadError};
use quorate_metadata::{MAX_PLANNED_OBJECTS, RemoteChange, RemoteTotals};
use quorate_record::BatchHeader;
use quorate_types::{Bug, Offset, RaftIndex, Timestamp, is_injected};

use crate::remote::host::{ObjectSizes, RemoteError, RemoteHost, RemoteState};
use crate::remote::object::{ObjectPlan, encode_object};
use crate::remote::store::ObjectStore;

/// Uploads the records of one partition during one leader epoch.
#[derive(Debug, Default)]
pub struct Uploader {
    sizes: ObjectSizes,
    /// Since when records have been waiting for the next plan.
    waiting_since: Option<Duration>,
    /// Since when the records of the planned objects have been waiting.
    planned_since: Option<Duration>,
    /// The run and the first number of the last plan that was proposed. The image may not show that plan yet.
    last_proposal: Option<(RaftIndex, u64)>,
    /// The objects that the store has confirmed and the image does not show as done, by run and number. Each has the range
    /// of the records that it lacks.
    written: Vec<(RaftIndex, u64, Range<Offset>)>,
}

impl Uploader {
    /// Creates an uploader for objects of these sizes.
    pub fn new(sizes: ObjectSizes) -> Self {
        Self {
            sizes,
            ..Self::default()
        }
    }

    /// Since when the oldest record that is ready for its upload has been waiting, as far as this leader knows.
    pub fn waiting_since(&self) -> Option<Duration> {
        self.planned_since.or(self.waiting_since)
    }

    /// Takes the next step. Returns the monotonic time of the one after it, which may have passed. Call this also
    /// whenever the state has changed, and after [`remote_retry_delay`](crate::remote_retry_delay) if it has failed.
    ///
    /// # Errors
    /// [`RemoteError`].
    pub async fn step(
        &mut self,
        host: &impl RemoteHost,
        state: &RemoteState,
    ) -> Result<Option<Duration>, RemoteError> {
        if state.remote.planned.is_empty() {
            self.planned_since = None;
            return self.plan(host, state).await;
        }

        self.planned_since.get_or_insert(state.now);
        if !state.has_store {
            return Ok(Some(state.now + state.interval));
        }
        self.write_planned(host, state).await?;
        Ok(Some(state.now))
    }

    async fn plan(
        &mut self,
        host: &impl RemoteHost,
        state: &RemoteState,
    ) -> Result<Option<Duration>, RemoteError> {
        let remote = &state.remote;
        let range = remote.max_local_start().max(state.view.local_start)..state.view.upload_end;
        let proposal = Some((remote.current_run().id, remote.next));
        // If the records of a plan were deleted before the image showed it, nothing else would cause another step.
        let poll_at = (self.last_proposal == proposal).then(|| state.now + state.interval);
        if range.is_empty() {
            self.waiting_since = None;
            return Ok(poll_at);
        }

        let since = *self.waiting_since.get_or_insert(state.now);
        let due_at = since + state.interval;
        let reader = host.reader().clone();
        let size = reader
            .size_from(range.start)
            .saturating_sub(reader.size_from(range.end));
        if size < self.sizes.object && state.now < due_at {
            return Ok(Some(due_at));
        }

        let planner = Planner {
            previous: remote.stored,
            sizes: self.sizes,
            time: state.time,
            includes_rest: state.now >= due_at,
        };
        let objects = host.read_log(move || planner.plan(&reader, range)).await?;
        check_generation(host, state)?;
        if objects.is_empty() {
            // Compaction has left no batch in the range, so it becomes part of the next object.
            self.waiting_since = None;
            return Ok(poll_at);
        }

        let has_backlog = objects.len() == MAX_PLANNED_OBJECTS;
        let change = RemoteChange::Plan {
            next: remote.next,
            start: remote.log_start(state.view.local_start),
            objects,
        };
        self.last_proposal = proposal;
        state.propose(host, change).await?;
        self.planned_since = self.waiting_since;
        if !has_backlog {
            self.waiting_since = None;
        }
        Ok(Some(state.now))
    }

    /// Writes the planned objects concurrently, and notes as many as possible as done.
    async fn write_planned(
        &mut self,
        host: &impl RemoteHost,
        state: &RemoteState,
    ) -> Result<(), RemoteError> {
        let remote = &state.remote;
        let run = remote.current_run().id;
        self.written
            .retain(|(other_run, number, _)| *other_run == run && *number >= remote.next);

        let mut plans = Vec::new();
        let mut before = remote.stored;
        for (number, after) in (remote.next..).zip(&remote.planned) {
            if self.missing_in(number).is_none() {
                plans.push(ObjectPlan {
                    number,
                    before,
                    after: *after,
                    log_start: remote.start,
                    log_next: remote.next,
                });
            }
            before = *after;
        }

        let mut writes = Vec::new();
        for plan in &plans {
            writes.push(write_object(host, state, *plan, self.sizes));
        }
        let mut result = Ok(());
        for (plan, outcome) in plans.iter().zip(join_all(writes).await) {
            match outcome {
                Ok(missing) => self.written.push((run, plan.number, missing)),
                Err(error) => result = result.and(Err(error)),
            }
        }

        self.note_done(host, state).await?;
        result
    }

    /// The records that a written object lacks, usually none. `None` if the object has not been written.
    fn missing_in(&self, number: u64) -> Option<Range<Offset>> {
        let object = self.written.iter().find(|(_, other, _)| *other == number);
        object.map(|(_, _, missing)| missing.clone())
    }

    async fn note_done(
        &mut self,
        host: &impl RemoteHost,
        state: &RemoteState,
    ) -> Result<(), RemoteError> {
        let next = state.remote.next;
        let numbers = (next..).take(state.remote.planned.len());
        let written: Vec<_> = numbers
            .map_while(|number| self.missing_in(number))
            .collect();
        if written.is_empty() {
            return Ok(());
        }

        let gaps = written.iter().filter(|missing| !missing.is_empty());
        let missing = gaps
            .map(|missing| (missing.start, missing.end))
            .reduce(|(start, _), (_, end)| (start, end));
        let count = written.len();
        let result = state
            .propose(
                host,
                RemoteChange::Done {
                    next,
                    count,
                    missing,
                },
            )
            .await;

        if result.is_err() && is_injected(Bug::DeleteAfterLostProposal) {
            self.written.clear();
            host.store()
                .delete(vec![state.remote.path(state.partition.partition, next)])
                .await?;
        }
        result
    }
}

/// Checks that no truncation has changed the log since `state`, which would mean that this node no longer leads.
fn check_generation(host: &impl RemoteHost, state: &RemoteState) -> Result<(), RemoteError> {
    if host.reader().generation() != state.view.generation {
        return Err(RemoteError::Log("it was truncated".to_owned()));
    }
    Ok(())
}

/// Writes one object. Returns the range of the records that it should have had, but that the local log lacks (TS-10).
async fn write_object(
    host: &impl RemoteHost,
    state: &RemoteState,
    plan: ObjectPlan,
    sizes: ObjectSizes,
) -> Result<Range<Offset>, RemoteError> {
    let mut end = plan.after.end;
    let wanted_start = plan.before.end.max(state.remote.start);
    let start = wanted_start.max(state.view.local_start);
    if is_injected(Bug::OwnUploadRange) {
        end = state.view.upload_end;
    }
    if state.view.log_end < end && start < end {
        return Err(RemoteError::Log(format!("it ends before offset {end}")));
    }

    let _memory = host
        .reserve((plan.after.bytes - plan.before.bytes) as usize)
        .await;
    let reader = host.reader().clone();
    let encode = move || {
        let mut aborted = reader.aborted(start..end);
        let mut blocks = Vec::new();
        let mut next = start;
        while next < end {
            let slice = reader.read(next, end, sizes.block)?;
            if slice.to <= next {
                return Err(ReadError::NotInLog(next));
            }
            next = slice.to;
            blocks.push(slice.bytes);
        }

        // A compaction pass from before the topic's policy changed may have removed markers during the read (TX-6).
        if reader.aborted(start..end) != aborted {
            return Err(ReadError::NotInLog(start));
        }
        if is_injected(Bug::OnlyAbortsInRange) {
            aborted.retain(|transaction| transaction.marker_offset < end);
        }
        Ok(encode_object(plan, blocks, &aborted))
    };
    let parts = host.read_log(encode).await?;
    check_generation(host, state)?;

    let path = state.remote.path(state.partition.partition, plan.number);
    match host.store().put(&path, parts).await {
        Err(error) if !is_injected(Bug::DoneBeforeStored) => Err(error.into()),
        _ => Ok(wanted_start..start.min(end)),
    }
}

/// Divides the records that follow a remote log into objects.
struct Planner {
    /// The totals of the last object.
    previous: RemoteTotals,
    sizes: ObjectSizes,
    /// The cluster time.
    time: Timestamp,
    /// Whether to also plan the last records, which do not fill an object. The first object is planned in any case.
    includes_rest: bool,
}

impl Planner {
    /// Reads the batches in `range`, and returns the totals of up to [`MAX_PLANNED_OBJECTS`] objects.
    fn plan<D: Dir>(
        mut self,
        reader: &LogReader<D>,
        range: Range<Offset>,
    ) -> Result<Vec<RemoteTotals>, ReadError> {
        let mut objects = Vec::new();
        let mut totals = self.previous;
        let mut next = range.start;
        while next < range.end {
            let slice = reader.read(next, range.end, self.sizes.block)?;
            for header in BatchHeader::read_all(&slice.bytes) {
                let size = totals.bytes - self.previous.bytes;
                if size > 0 && size + header.size as u64 > self.sizes.object {
                    objects.push(totals);
                    self.previous = totals;
                    if objects.len() == MAX_PLANNED_OBJECTS {
                        return Ok(objects);
                    }
                }
                self.add(&mut totals, &header);
            }

            if slice.to <= next {
                break;
            }
            next = slice.to;
        }

        if totals != self.previous && (self.includes_rest || objects.is_empty()) {
            objects.push(totals);
        }
        Ok(objects)
    }

    fn add(&self, totals: &mut RemoteTotals, header: &BatchHeader) {
        let newest = header.newest();
        let retention_time = if newest.millis() < 0 {
            self.time
        } else {
            newest.min(self.time)
        };

        totals.end = header.end_offset();
        totals.last_epoch = header.leader_epoch;
        totals.bytes += header.size as u64;
        totals.max_timestamp = totals.max_timestamp.max(newest);
        totals.retention_time = totals.retention_time.max(retention_time);
    }
}
