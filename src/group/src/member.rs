//! The state machine of a group member (KIP-848). It decides which partitions the member may read, what its heartbeats
//! report, which offsets it commits, and when it releases a partition. The client library, the `Subscribe` call and the
//! simulator all use it. They pass in the time and the coordinator's responses, send the heartbeats and commits, and read
//! the records.
//!
//! These invariants keep two members from reading a partition at the same time:
//! - A partition stays in the heartbeats until it is released, even after it was revoked.
//! - A revoked partition is released before it is read again, even if the coordinator assigns it back first, because some
//!   of its records may have been skipped.
//! - A member owns nothing once its session timeout, less a margin for clock drift, has passed since it sent the last
//!   heartbeat that got a response. It keeps its ID and epoch, so it gets its partitions back if it is still in the group,
//!   for example after an outage of the quorum.
//!
//! Records are *unprocessed* from when they are returned to the application until it reports them as processed. With auto
//! commit, it does that by polling again or by returning flow-control credit. Otherwise it does that by committing them.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_types::{
    Bug, CommitSeq, ErrorCode, GroupEpoch, LeaderEpoch, MemberId, Offset, is_injected,
};

use crate::events::Answer;

/// The heartbeat interval until the coordinator sets one.
const DEFAULT_INTERVAL: Duration = Duration::from_secs(5);
/// The member shortens its session by `1 / CLOCK_DRIFT`, because its clock may be slower than the coordinator's. A new
/// coordinator allows the same margin for the clock of its predecessor.
const CLOCK_DRIFT: u32 = 8;
/// The minimum number of heartbeats per session. The coordinator may hold each heartbeat for a whole interval, so the last
/// one that got a response was sent up to two intervals ago. The session must also survive a lost heartbeat.
pub const HEARTBEATS_PER_SESSION: u32 = 6;
/// The coordinator may hold a heartbeat only while at least this many intervals of the session remain.
const INTERVALS_TO_WAIT: u32 = 3;

/// The time without activity after which an application is assumed to be stuck or busy with its records. The member then
/// reports the partitions with unprocessed records as in use, and releases revoked partitions without waiting for the
/// application.
pub const SILENT_AFTER: Duration = Duration::from_secs(1);

/// An offset, and the leader epoch of the record before it.
pub type OffsetAndEpoch = (Offset, Option<LeaderEpoch>);

/// Identifies one period of reading a partition from a start offset. It changes with each new assignment and each seek, so
/// that events from an earlier period can be ignored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct AssignmentId(u64);

/// The state of a partition that a member owns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PartitionState {
    /// The start offset is being looked up. The application has not been told about the partition yet.
    Starting,
    /// The application may read the partition.
    Reading,
    /// The member must release the partition.
    Revoked,
    /// The application has been told that the partition is revoked, and its next poll releases it.
    Finishing,
}

#[derive(Debug)]
struct OwnedPartition {
    id: AssignmentId,
    state: PartitionState,
    start: Offset,
    /// The offset after the last returned record.
    next: OffsetAndEpoch,
    /// The offset after the last processed record.
    processed: OffsetAndEpoch,
    committed: Option<Offset>,
}

impl OwnedPartition {
    fn new(
        id: AssignmentId,
        state: PartitionState,
        start: OffsetAndEpoch,
        committed: Option<Offset>,
    ) -> Self {
        Self {
            id,
            state,
            start: start.0,
            next: start,
            processed: start,
            committed,
        }
    }

    fn has_unprocessed(&self) -> bool {
        self.processed.0 != self.next.0
    }

    /// Whether the offset was returned since reading started.
    fn has_returned(&self, offset: Offset) -> bool {
        (self.start..=self.next.0).contains(&offset)
    }
}

/// The member's state that a heartbeat reports, in addition to its ID, epoch and subscription.
#[derive(Debug)]
pub struct MemberReport<P> {
    /// The partitions that the member owns.
    pub owned: Vec<P>,
    /// The partitions for which an inactive application has unprocessed records.
    pub in_use: Vec<P>,
    /// How long the coordinator may hold the heartbeat while nothing changes.
    pub wait: Duration,
}

/// Whether an error means that the coordinator has ended the membership. `FENCED_MEMBER_EPOCH` does not: it only means that
/// the responding node has not yet seen the member's latest epoch.
pub fn is_membership_lost(code: ErrorCode) -> bool {
    use ErrorCode as E;
    matches!(
        code,
        E::UnknownMemberId | E::GroupIdNotFound | E::FencedInstanceId
    )
}

/// A group member. `P` identifies a partition, by topic ID and for some callers also by topic name.
#[derive(Debug)]
pub struct Member<P> {
    id: MemberId,
    /// The number of the current session. Responses to heartbeats from an earlier session are ignored.
    incarnation: u64,
    previous_id: Option<MemberId>,
    epoch: GroupEpoch,
    interval: Duration,
    /// When its session ends unless another heartbeat is answered; `None` without a session.
    session_end: Option<Duration>,
    /// The assignment from the last answer.
    assigned: BTreeSet<P>,
    /// The partitions that it owns, including those that it has to release.
    partitions: BTreeMap<P, OwnedPartition>,
    /// Partitions that were taken away without an orderly revocation, and that the application has not been told about yet.
    lost: BTreeMap<P, OwnedPartition>,
    /// Whether a partition with unprocessed records has been lost or released.
    has_dropped_records: bool,
    auto_commit: bool,
    /// The partition whose records were returned last.
    returned: Option<P>,
    /// The time of the application's last activity, or `None` while it is polling.
    silent_since: Option<Duration>,
    last_assignment: u64,
    last_commit: u64,
}

impl<P: Ord + Clone> Member<P> {
    /// Creates a member that has not joined yet.
    pub fn new(id: MemberId, auto_commit: bool, now: Duration) -> Self {
        Self {
            id,
            incarnation: 0,
            previous_id: None,
            epoch: GroupEpoch::ZERO,
            interval: DEFAULT_INTERVAL,
            session_end: None,
            assigned: BTreeSet::new(),
            partitions: BTreeMap::new(),
            lost: BTreeMap::new(),
            has_dropped_records: false,
            auto_commit,
            returned: None,
            silent_since: Some(now),
            last_assignment: 0,
            last_commit: 0,
        }
    }

    /// The member ID, which changes when the member has to rejoin.
    pub fn id(&self) -> &MemberId {
        &self.id
    }

    /// The member epoch; 0 while it has not joined.
    pub fn epoch(&self) -> GroupEpoch {
        self.epoch
    }

    /// The number of the current session, which increases whenever a session ends.
    pub fn incarnation(&self) -> u64 {
        self.incarnation
    }

    /// When the session ends unless another heartbeat is answered; `None` without a session.
    pub fn session_end(&self) -> Option<Duration> {
        self.session_end
    }

    /// Whether the member has a session at this time.
    pub fn is_in_session(&self, now: Duration) -> bool {
        let outlives_session = is_injected(Bug::OutliveSession);
        self.session_end
            .is_some_and(|end| now < end || outlives_session)
    }

    /// How long the coordinator may hold a heartbeat while nothing changes.
    pub fn interval(&self) -> Duration {
        self.interval
    }

    /// Returns the state to report in the next heartbeat.
    pub fn report(&self, now: Duration) -> MemberReport<P> {
        let is_hidden = |owned: &OwnedPartition| {
            is_injected(Bug::HideRevoked) && owned.state == PartitionState::Revoked
        };
        let is_silent = self.is_silent_for(SILENT_AFTER, now);
        // A finishing partition is not reported as in use, because the next poll releases it.
        let is_in_use = |owned: &OwnedPartition| {
            is_silent && owned.has_unprocessed() && owned.state != PartitionState::Finishing
        };

        // If the session is missing or about to expire, the member needs an immediate response to renew it, so the
        // coordinator must not hold the heartbeat. A held heartbeat would also exceed `answer_timeout` at that point.
        let can_wait = self
            .session_end
            .is_some_and(|end| now + self.interval * INTERVALS_TO_WAIT <= end);

        MemberReport {
            owned: self.select(|owned| !is_hidden(owned)),
            in_use: self.select(is_in_use),
            wait: if can_wait {
                self.interval
            } else {
                Duration::ZERO
            },
        }
    }

    /// Returns how long to wait for the response to a heartbeat, or `None` without a session. If the response is lost, there
    /// must be time for another heartbeat within the session. A response may take one interval plus `grace`.
    pub fn answer_timeout(&self, now: Duration, grace: Duration) -> Option<Duration> {
        let half_remaining = self.session_end?.saturating_sub(now) / 2;
        Some(half_remaining.clamp(self.interval, self.interval + grace))
    }

    /// Applies the response to a heartbeat that this incarnation of the member sent at `sent_at`, and returns the newly
    /// revoked partitions. Call [`Self::expire`] first, so that a late response does not revive an expired session.
    pub fn on_answer(&mut self, incarnation: u64, sent_at: Duration, answer: Answer<P>) -> Vec<P> {
        if incarnation != self.incarnation {
            return Vec::new();
        }

        let session_timeout = answer.session_timeout;
        let session_end = sent_at + session_timeout - session_timeout / CLOCK_DRIFT;
        self.session_end = self.session_end.max(Some(session_end));
        if answer.epoch < self.epoch {
            // A newer answer has arrived already.
            return Vec::new();
        }

        let interval = answer.heartbeat_interval;
        self.interval = interval
            .min(session_timeout / HEARTBEATS_PER_SESSION)
            .max(Duration::from_millis(1));
        self.epoch = answer.epoch;
        self.assigned = answer.assigned.into_iter().collect();

        let mut revoked = Vec::new();
        self.partitions.retain(|partition, owned| {
            if self.assigned.contains(partition) {
                return true;
            }
            if owned.state == PartitionState::Reading {
                owned.state = PartitionState::Revoked;
                revoked.push(partition.clone());
            }
            // A partition that has not started yet can be dropped immediately, because the application has no records of it.
            owned.state != PartitionState::Starting
        });
        revoked
    }

    /// Ends the session if it has expired, in which case all partitions are lost. Returns whether it has.
    pub fn expire(&mut self, now: Duration) -> bool {
        let has_expired = self.session_end.is_some() && !self.is_in_session(now);
        if has_expired {
            self.end_session();
        }
        has_expired
    }

    fn end_session(&mut self) {
        self.incarnation += 1;
        self.session_end = None;
        self.assigned.clear();
        self.lost.append(&mut self.partitions);
    }

    /// Ends the membership. All partitions are lost, and the member rejoins under `new_id`.
    pub fn join_again(&mut self, new_id: MemberId) {
        let previous_id = std::mem::replace(&mut self.id, new_id);
        if self.epoch > GroupEpoch::ZERO {
            self.previous_id = Some(previous_id);
        }
        self.epoch = GroupEpoch::ZERO;
        self.end_session();
    }

    /// The member's previous ID, under which it must leave before it rejoins. Otherwise, the group would wait for the old
    /// session to expire.
    pub fn previous_id(&self) -> Option<&MemberId> {
        self.previous_id.as_ref()
    }

    /// Records that the member has left under its previous ID.
    pub fn on_previous_left(&mut self) {
        self.previous_id = None;
    }

    /// Records the start of a poll. With auto commit, the records that were returned last now count as processed.
    pub fn on_poll_start(&mut self) {
        self.silent_since = None;
        if let Some(partition) = self.returned.take()
            && self.auto_commit
            && let Some(owned) = self.partitions.get_mut(&partition)
        {
            owned.processed = owned.next;
        }
    }

    /// Records activity of the application, such as the end of a poll or the arrival of a message from it.
    pub fn on_sign_of_life(&mut self, now: Duration) {
        self.silent_since = Some(now);
    }

    /// The time of the application's last activity, or `None` while it is polling.
    pub fn silent_since(&self) -> Option<Duration> {
        self.silent_since
    }

    /// Whether the application has been inactive for at least `duration`.
    pub fn is_silent_for(&self, duration: Duration, now: Duration) -> bool {
        self.silent_since
            .is_some_and(|since| now >= since + duration)
    }

    fn select(&self, predicate: impl Fn(&OwnedPartition) -> bool) -> Vec<P> {
        self.partitions
            .iter()
            .filter(|(_, owned)| predicate(owned))
            .map(|(partition, _)| partition.clone())
            .collect()
    }

    /// The partitions in this state.
    pub fn in_state(&self, state: PartitionState) -> impl Iterator<Item = (&P, AssignmentId)> {
        self.partitions
            .iter()
            .filter(move |(_, owned)| owned.state == state)
            .map(|(partition, owned)| (partition, owned.id))
    }

    /// Whether there are revoked partitions that the application has not been told about.
    pub fn has_revoked(&self) -> bool {
        self.in_state(PartitionState::Revoked).next().is_some()
    }

    /// All partitions that the member owns.
    pub fn owned(&self) -> impl Iterator<Item = &P> {
        self.partitions.keys()
    }

    /// The state of a partition, or `None` if the assignment ID is out of date.
    pub fn state(&self, partition: &P, id: AssignmentId) -> Option<PartitionState> {
        let owned = self.partitions.get(partition)?;
        (owned.id == id).then_some(owned.state)
    }

    fn is_in(&self, partition: &P, state: PartitionState) -> bool {
        self.partitions
            .get(partition)
            .is_some_and(|owned| owned.state == state)
    }

    /// Whether the application may read a partition.
    pub fn may_read(&self, partition: &P) -> bool {
        self.is_in(partition, PartitionState::Reading)
    }

    fn next_assignment_id(&mut self) -> AssignmentId {
        self.last_assignment += 1;
        AssignmentId(self.last_assignment)
    }

    /// Takes ownership of the newly assigned partitions, including those that were assigned back before the member had
    /// released them. The caller must look up the start offset of each one and call [`Self::on_started`].
    pub fn take_assigned(&mut self) -> Vec<(P, AssignmentId)> {
        let is_new = |partition: &&P| !self.partitions.contains_key(partition);
        let new_partitions: Vec<P> = self.assigned.iter().filter(is_new).cloned().collect();

        let take = |partition: P| {
            let id = self.next_assignment_id();
            let start = (Offset::ZERO, None);
            let owned = OwnedPartition::new(id, PartitionState::Starting, start, Some(start.0));
            self.partitions.insert(partition.clone(), owned);
            (partition, id)
        };
        new_partitions.into_iter().map(take).collect()
    }

    /// Records a partition's start offset, which lets the application read it. If the offset is not the committed one, it
    /// will be committed, so that the next owner starts there even if no record arrives until then. Returns `false` if the
    /// partition has been revoked or assigned again in the meantime.
    pub fn on_started(
        &mut self,
        partition: &P,
        id: AssignmentId,
        start: OffsetAndEpoch,
        is_committed: bool,
    ) -> bool {
        let is_starting = self.state(partition, id) == Some(PartitionState::Starting);
        if is_starting && let Some(owned) = self.partitions.get_mut(partition) {
            let committed = is_committed.then_some(start.0);
            *owned = OwnedPartition::new(id, PartitionState::Reading, start, committed);
        }
        is_starting
    }

    /// Returns an owned partition, unless it is still starting.
    fn started(&mut self, partition: &P) -> Option<&mut OwnedPartition> {
        self.partitions
            .get_mut(partition)
            .filter(|owned| owned.state != PartitionState::Starting)
    }

    /// Records that everything before `next` has been returned to the application or skipped.
    pub fn on_returned(&mut self, partition: &P, next: OffsetAndEpoch) {
        if let Some(owned) = self.started(partition) {
            owned.next = next;
            self.returned = Some(partition.clone());
        }
    }

    /// Records that the offsets before `next` hold nothing for the application, for example only transaction markers.
    pub fn on_returned_nothing(&mut self, partition: &P, next: OffsetAndEpoch) {
        let auto_commit = self.auto_commit;
        if let Some(owned) = self.started(partition)
            && !auto_commit
            && !owned.has_unprocessed()
        {
            owned.processed = next;
        }
        self.on_returned(partition, next);
    }

    /// Records that the application has processed everything before `end`. With auto commit, the position never moves back.
    pub fn on_processed(&mut self, partition: &P, end: OffsetAndEpoch) {
        let auto_commit = self.auto_commit;
        if let Some(owned) = self.started(partition)
            && (!auto_commit || end.0 > owned.processed.0)
        {
            owned.processed = end;
        }
    }

    /// Moves the read position to `to`. The records that were returned before no longer count as unprocessed.
    pub fn seek(&mut self, partition: &P, to: OffsetAndEpoch) -> Option<AssignmentId> {
        let id = self.next_assignment_id();
        let owned = self.started(partition)?;
        *owned = OwnedPartition::new(id, owned.state, to, owned.committed);
        Some(id)
    }

    /// Moves the read position to `to`, because the next records are no longer in the log. With auto commit, unprocessed
    /// records stay unprocessed until [`Self::on_processed`] is called with `to` or a later offset.
    pub fn skip_to(&mut self, partition: &P, to: OffsetAndEpoch) -> Option<AssignmentId> {
        let owned = self.started(partition)?;
        let start = owned.start;
        let processed = owned.processed;

        let id = self.seek(partition, to)?;
        if self.auto_commit
            && let Some(owned) = self.started(partition)
        {
            owned.start = start.min(to.0);
            owned.processed = processed.min(to);
        }
        Some(id)
    }

    /// Returns the sequence number for the next commit, which orders it after all earlier ones.
    pub fn next_commit_seq(&mut self) -> CommitSeq {
        self.last_commit += 1;
        CommitSeq::new(self.last_commit)
    }

    /// Returns the offset after the last returned record, for each partition where that offset is not committed yet.
    pub fn uncommitted_returned(&self) -> Vec<(P, OffsetAndEpoch)> {
        self.uncommitted(|owned| owned.next)
    }

    /// Returns the offset after the last processed record, for each partition where that offset is not committed yet.
    pub fn uncommitted_processed(&self) -> Vec<(P, OffsetAndEpoch)> {
        self.uncommitted(|owned| owned.processed)
    }

    fn uncommitted(
        &self,
        position: impl Fn(&OwnedPartition) -> OffsetAndEpoch,
    ) -> Vec<(P, OffsetAndEpoch)> {
        self.partitions
            .iter()
            .filter(|(_, owned)| owned.committed != Some(position(owned).0))
            .map(|(partition, owned)| (partition.clone(), position(owned)))
            .collect()
    }

    /// Checks that the application may commit this offset. It must have been returned since reading started, and not in an
    /// earlier assignment or from a deleted topic with the same name.
    ///
    /// # Errors
    /// `PARTITION_NOT_OWNED`, `OFFSET_OUT_OF_RANGE`.
    pub fn check_commit(&self, partition: &P, offset: Offset) -> Result<(), ErrorCode> {
        let owned = self
            .partitions
            .get(partition)
            .filter(|owned| owned.state != PartitionState::Starting)
            .ok_or(ErrorCode::PartitionNotOwned)?;
        if owned.has_returned(offset) {
            Ok(())
        } else {
            Err(ErrorCode::OffsetOutOfRange)
        }
    }

    /// Records that the coordinator has accepted these commits. Without auto commit, the records before them now count as
    /// processed, unless the offset belongs to an earlier assignment.
    pub fn on_committed(&mut self, commits: &[(P, OffsetAndEpoch)]) {
        let auto_commit = self.auto_commit;
        for (partition, position) in commits {
            if let Some(owned) = self.started(partition) {
                owned.committed = Some(position.0);
                if !auto_commit && owned.has_returned(position.0) {
                    owned.processed = *position;
                }
            }
        }
    }

    /// Returns the revoked partitions that the application has not been told about yet. Its next poll releases them.
    pub fn take_revoked(&mut self) -> Vec<P> {
        let revoked = self.select(|owned| owned.state == PartitionState::Revoked);
        for partition in &revoked {
            if let Some(owned) = self.started(partition) {
                owned.state = PartitionState::Finishing;
            }
        }
        revoked
    }

    /// Records that the application will not process its remaining records of a revoked partition.
    pub fn abandon(&mut self, partition: &P) {
        if self.is_in(partition, PartitionState::Revoked) {
            let processed = self.partitions[partition].processed;
            self.seek(partition, processed);
        }
    }

    /// Returns the revoked partitions that can be released without waiting for the application: they have no unprocessed
    /// records and, with auto commit, all processed records are committed.
    pub fn releasable(&self) -> Vec<P> {
        self.select(|owned| {
            let is_committed = !self.auto_commit || owned.committed == Some(owned.processed.0);
            owned.state == PartitionState::Revoked && !owned.has_unprocessed() && is_committed
        })
    }

    /// Gives up ownership of a revoked partition. Returns false if it was not revoked.
    pub fn release(&mut self, partition: &P) -> bool {
        let is_revoked = self.is_in(partition, PartitionState::Revoked)
            || self.is_in(partition, PartitionState::Finishing);
        if is_revoked && let Some(owned) = self.partitions.remove(partition) {
            self.has_dropped_records |= owned.has_unprocessed();
        }
        is_revoked
    }

    /// Gives up ownership of a partition that the application believes it owns. [`Self::take_lost`] then reports it.
    pub fn lose(&mut self, partition: &P) {
        self.lost.extend(self.partitions.remove_entry(partition));
    }

    /// Returns the partitions that were lost since the last call, except those that the application was never told about.
    pub fn take_lost(&mut self) -> Vec<P> {
        self.has_dropped_records |= self.has_lost_records();
        std::mem::take(&mut self.lost)
            .into_iter()
            .filter(|(_, owned)| owned.state != PartitionState::Starting)
            .map(|(partition, _)| partition)
            .collect()
    }

    /// Whether the member has ever lost or released a partition before its returned records were committed. The application
    /// must not commit what it derived from those records in a transaction, because the next owner reads them again (I25).
    pub fn has_dropped_records(&self) -> bool {
        self.has_dropped_records || self.has_lost_records()
    }

    /// Whether a partition that [`Self::take_lost`] would report has records that were returned but not committed.
    pub fn has_lost_records(&self) -> bool {
        let mut lost = self.lost.values();
        lost.any(|owned| {
            if self.auto_commit {
                owned.committed != Some(owned.next.0) && owned.next.0 != owned.start
            } else {
                owned.has_unprocessed()
            }
        })
    }
}
