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
use tracing::warn;

use crate::remote::host::{ObjectSizes, RemoteError, RemoteHost, RemoteState, SpaceNeed};
use crate::remote::object::{ObjectPlan, encode_object, path_checksum};
use crate::remote::store::{Creation, ObjectStore, StoreError};

/// How long records wait before the leader notes that in the image. A busy partition has uploaded them by then.
const NOTE_DELAY: Duration = Duration::from_secs(2);
/// How long records wait if there is a reason not to wait for `store-interval`.
const SHORT_WAIT: Duration = Duration::from_secs(2);
/// The size from which records are uploaded early for a moderate need of space, in bytes. Such a need can last, and must not
/// turn each record into an object.
const MIN_EARLY_BYTES: u64 = 1 << 20;
/// How often a plan is attempted while the cluster time is unknown or disputed.
const TIME_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The time that records have been waiting for their upload, which may have begun before this process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UploadWait {
    /// A monotonic time.
    at: Duration,
    /// How long the records had been waiting then.
    earlier: Duration,
}

impl UploadWait {
    fn since(at: Duration) -> Self {
        let earlier = Duration::ZERO;
        Self { at, earlier }
    }

    /// How long the records have been waiting at the monotonic time `now`.
    pub fn duration(self, now: Duration) -> Duration {
        self.earlier + now.saturating_sub(self.at)
    }

    /// The monotonic time at which the records have been waiting for `duration`, or else one that has passed.
    fn reaches(self, duration: Duration) -> Duration {
        self.at + duration.saturating_sub(self.earlier)
    }

    fn extend_to(&mut self, duration: Duration, now: Duration) {
        self.earlier += duration.saturating_sub(self.duration(now));
    }
}

/// Uploads the records of one partition during one leader epoch.
#[derive(Debug, Default)]
pub struct Uploader {
    sizes: ObjectSizes,
    /// The wait of the records that are not planned yet.
    unplanned: Option<UploadWait>,
    /// The wait of the records of the planned objects.
    planned: Option<UploadWait>,
    /// When the last writes began. Records that have arrived during them are seen only afterward.
    writing_since: Option<Duration>,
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

    /// The wait of the oldest record that is ready for its upload, under this leader and earlier ones.
    pub fn oldest_wait(&self) -> Option<UploadWait> {
        self.planned.or(self.unplanned)
    }

    /// Updates [`Self::oldest_wait`]. Each step does that too, but may take long to return.
    pub fn observe(&mut self, state: &RemoteState) {
        let remote = &state.remote;
        if remote.planned.is_empty() {
            self.planned = None;
        } else if self.planned.is_none() {
            self.planned = self.unplanned.or(Some(UploadWait::since(state.now)));
            // Only a full plan leaves records behind that have been waiting for long.
            if remote.planned.len() < MAX_PLANNED_OBJECTS {
                self.unplanned = None;
            }
        }

        let arrival = self.writing_since.take().unwrap_or(state.now);
        let unplanned_start = first_waiting(state).max(remote.planned_end());
        if unplanned_start < state.view.upload_end {
            self.unplanned.get_or_insert(UploadWait::since(arrival));
        } else {
            self.unplanned = None;
        }

        if let Some(duration) = noted_wait(state) {
            let waits = [
                (&mut self.planned, first_waiting(state)),
                (&mut self.unplanned, unplanned_start),
            ];
            for (wait, start) in waits {
                if let Some(wait) = wait
                    && is_inherited(state, start)
                {
                    wait.extend_to(duration, state.now);
                }
            }
        }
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
        self.observe(state);
        let note_at = self.note_wait(host, state).await?;

        let step_at = if state.remote.planned.is_empty() {
            self.plan(host, state).await?
        } else if state.has_store {
            self.writing_since = Some(state.now);
            self.write_planned(host, state).await?;
            Some(state.now)
        } else {
            Some(state.now + state.interval)
        };
        Ok(step_at.into_iter().chain(note_at).min())
    }

    /// Notes in the image since when records have been waiting, so that a change of the leader does not restart their wait.
    /// Returns when to do that if it is too early.
    async fn note_wait(
        &self,
        host: &impl RemoteHost,
        state: &RemoteState,
    ) -> Result<Option<Duration>, RemoteError> {
        let (Some(wait), Some(time)) = (self.oldest_wait(), state.time.undisputed()) else {
            return Ok(None);
        };
        if state.remote.waiting_since.is_some() {
            return Ok(None);
        }
        let duration = wait.duration(state.now);
        if duration < NOTE_DELAY && !is_inherited(state, first_waiting(state)) {
            return Ok(Some(wait.reaches(NOTE_DELAY)));
        }

        let duration_ms = i64::try_from(duration.as_millis()).unwrap_or(i64::MAX);
        let change = RemoteChange::ReportWaiting {
            next: state.remote.next,
            since: Timestamp::from_millis(time.millis().saturating_sub(duration_ms)),
        };
        state.propose(host, change).await?;
        Ok(None)
    }

    async fn plan(
        &mut self,
        host: &impl RemoteHost,
        state: &RemoteState,
    ) -> Result<Option<Duration>, RemoteError> {
        let remote = &state.remote;
        let range = first_waiting(state)..state.view.upload_end;
        let proposal = Some((remote.current_run().id, remote.next));
        // If the records of a plan were deleted before the image showed it, nothing else would cause another step.
        let poll_at = (self.last_proposal == proposal).then(|| state.now + state.interval);
        let Some(wait) = self.unplanned else {
            return Ok(poll_at);
        };

        let reader = host.reader().clone();
        let size = reader
            .size_from(range.start)
            .saturating_sub(reader.size_from(range.end));
        let due_at = wait.reaches(max_wait(state, size));
        if size < self.sizes.object && state.now < due_at {
            return Ok(Some(due_at));
        }

        // A plan fixes for good when its records expire, and no later object can expire before them.
        let Some(time) = state.time.undisputed() else {
            return Ok(Some(state.now + state.interval.min(TIME_CHECK_INTERVAL)));
        };
        let has_cluster_time = state.time.agreed().is_some();
        let planner = Planner {
            previous: remote.stored,
            sizes: self.sizes,
            time,
            has_cluster_time,
            includes_rest: state.now >= due_at,
        };
        let objects = host.read_log(move || planner.plan(&reader, range)).await?;
        check_generation(host, state)?;
        if objects.is_empty() && !has_cluster_time {
            return Err(RemoteError::UnknownTime);
        }
        if objects.is_empty() {
            // Compaction has left no batch in the range, so it becomes part of the next object.
            self.unplanned = None;
            return Ok(poll_at);
        }

        let change = RemoteChange::Plan {
            next: remote.next,
            start: remote.log_start(state.view.local_start),
            objects,
        };
        self.last_proposal = proposal;
        state.propose(host, change).await?;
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
                    path_checksum: path_checksum(&remote.path(state.partition.partition, number)),
                    writer: state.writers.current(),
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
                Err(RemoteError::NameTaken(_)) if plan.number == remote.next => {
                    let next = remote.next;
                    warn!(
                        object = next,
                        "the store has a foreign object under a planned name, so the upload continues under other names"
                    );
                    return state.propose(host, RemoteChange::BeginRun { next }).await;
                }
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
                RemoteChange::ConfirmUpload {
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

/// The offset of the oldest record that is neither stored nor deleted.
fn first_waiting(state: &RemoteState) -> Offset {
    state.remote.max_local_start().max(state.view.local_start)
}

/// Whether the record at `offset` was written under an earlier leader.
fn is_inherited(state: &RemoteState, offset: Offset) -> bool {
    let leading = state.view.leading;
    leading.is_some_and(|(_, epoch_start)| offset < epoch_start)
}

/// How long records have been waiting according to the image. `None` if it has no note, or if the time cannot tell.
fn noted_wait(state: &RemoteState) -> Option<Duration> {
    let since = state.remote.waiting_since?;
    let time = state.time.undisputed()?;
    let millis = u64::try_from(time.millis().saturating_sub(since.millis())).ok()?;
    Some(Duration::from_millis(millis))
}

/// How long records that do not fill an object wait for more. `size` is theirs, in bytes.
fn max_wait(state: &RemoteState, size: u64) -> Duration {
    if first_waiting(state) < state.requested_end {
        return Duration::ZERO;
    }

    // Without a usable time, each new leader would start the wait over.
    let is_time_usable = match state.remote.waiting_since {
        Some(_) => noted_wait(state).is_some(),
        None => state.time.undisputed().is_some(),
    };
    let is_age_unknown = is_inherited(state, first_waiting(state)) && !is_time_usable;
    let needs_space = match state.space_need {
        SpaceNeed::None => false,
        SpaceNeed::Moderate => size >= MIN_EARLY_BYTES,
        SpaceNeed::Urgent => true,
    };

    if is_age_unknown || needs_space {
        state.interval.min(SHORT_WAIT)
    } else {
        state.interval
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
    match host.store().create(&path, parts).await {
        Err(error) if !is_injected(Bug::DoneBeforeStored) => return Err(error.into()),
        Ok(Creation::Exists) if !is_injected(Bug::AdoptForeignObject) => {
            check_existing(host, state, plan).await?;
        }
        _ => {}
    }
    Ok(wanted_start..start.min(end))
}

/// Checks that the existing object under a planned name comes from an earlier attempt to write this plan, by any leader.
async fn check_existing(
    host: &impl RemoteHost,
    state: &RemoteState,
    plan: ObjectPlan,
) -> Result<(), RemoteError> {
    match state.reader(host).head(plan.number).await {
        Ok(head) if head.plan.before == plan.before && head.plan.after == plan.after => Ok(()),
        Ok(_) | Err(StoreError::Damaged { .. }) => Err(RemoteError::NameTaken(plan.number)),
        Err(error) => Err(error.into()),
    }
}

/// Divides the records that follow a remote log into objects.
struct Planner {
    /// The totals of the last object.
    previous: RemoteTotals,
    sizes: ObjectSizes,
    /// The cluster time, or else its best estimate.
    time: Timestamp,
    /// Whether a majority agrees on `time`.
    has_cluster_time: bool,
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
        'blocks: while next < range.end {
            let slice = reader.read(next, range.end, self.sizes.block)?;
            for header in BatchHeader::read_all(&slice.bytes) {
                let Some(retention_time) = self.retention_time_of(&header) else {
                    break 'blocks;
                };
                let size = totals.bytes - self.previous.bytes;
                if size > 0 && size + header.size as u64 > self.sizes.object {
                    objects.push(totals);
                    self.previous = totals;
                    if objects.len() == MAX_PLANNED_OBJECTS {
                        return Ok(objects);
                    }
                }
                add_batch(&mut totals, &header, retention_time);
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

    /// The time from which retention measures a batch's age (TS-21). `None` if only the cluster time could tell: one clock
    /// that is behind must not make records older, and a timestamp in the future would keep them for too long.
    fn retention_time_of(&self, header: &BatchHeader) -> Option<Timestamp> {
        let newest = header.newest();
        if !self.has_cluster_time {
            let plausible = 0..=self.time.millis();
            return plausible.contains(&newest.millis()).then_some(newest);
        }

        Some(if newest.millis() < 0 {
            self.time
        } else {
            newest.min(self.time)
        })
    }
}

fn add_batch(totals: &mut RemoteTotals, header: &BatchHeader, retention_time: Timestamp) {
    totals.end = header.end_offset();
    totals.last_epoch = header.leader_epoch;
    totals.bytes += header.size as u64;
    totals.max_timestamp = totals.max_timestamp.max(header.newest());
    totals.retention_time = totals.retention_time.max(retention_time);
}
