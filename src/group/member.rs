//! A group member (KIP-848): which partitions it may read, what its heartbeats say, how far its program has
//! processed the records, and when it gives a partition up. The client library, the `Subscribe` call and the
//! simulator run this code. They pass in the time and the answers, send heartbeats and commits, and read the records.
//!
//! These invariants keep two members from reading a partition at the same time:
//! - A partition stays in the heartbeats until it is released, even after it was revoked.
//! - A revoked partition is released before it is read again, even if the coordinator assigns it
//!   back first: some of its records may have been skipped.
//! - A member owns nothing once its session timeout has passed since it sent the last heartbeat
//!   that was answered. A margin allows for clocks that differ. It keeps its id and epoch, so it gets
//!   its partitions back if the coordinator still counts it as a member, as after an outage.
//!
//! Records are *in hand* from when they are returned to the program until it has processed them. With auto commit,
//! the next poll or returned credit says so, otherwise a commit does.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_types::{
    Bug, CommitSeq, ErrorCode, GroupEpoch, LeaderEpoch, MemberId, Offset, is_injected,
};

use crate::events::Answer;

/// The heartbeat interval until the coordinator sets one.
const DEFAULT_INTERVAL: Duration = Duration::from_secs(5);
/// The part of a session by which this member's clock may be slower than the coordinator's: an
/// eighth, as the coordinator itself assumes for earlier coordinators.
const CLOCK_DRIFT: u32 = 8;
/// The least number of heartbeats in a session. Each may wait one interval for changes, so the last
/// answered one was sent up to two intervals ago, and one may be lost.
pub const HEARTBEATS_PER_SESSION: u32 = 6;
/// The coordinator may hold a heartbeat only while at least this many intervals of the session remain.
const INTERVALS_TO_WAIT: u32 = 3;

/// A program that has shown no sign of life for this long may hang, or be busy with its records. Its member reports
/// those as in use, and releases revoked partitions without it.
pub const SILENT_AFTER: Duration = Duration::from_secs(1);

/// An offset, and the leader epoch of the record before it.
pub type OffsetAndEpoch = (Offset, Option<LeaderEpoch>);

/// Identifies the reading of a partition from one start offset. A new assignment and a seek change it, so that events
/// from before can be ignored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct AssignmentId(u64);

/// The state of a partition that a member owns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PartitionState {
    /// The start offset is being looked up. The program does not know of the partition yet.
    Starting,
    /// The program may read the partition.
    Reading,
    /// The member has to release the partition.
    Revoked,
    /// The same, and the program's next poll releases it.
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

    fn is_in_hand(&self) -> bool {
        self.processed.0 != self.next.0
    }

    /// Whether the offset was returned since reading started.
    fn has_returned(&self, offset: Offset) -> bool {
        (self.start..=self.next.0).contains(&offset)
    }
}

/// What a heartbeat says of its member, besides the id, the epoch and the subscription.
#[derive(Debug)]
pub struct MemberReport<P> {
    /// The partitions that the member owns.
    pub owned: Vec<P>,
    /// The partitions with records that a silent program is busy with.
    pub in_use: Vec<P>,
    /// How long the coordinator may hold the heartbeat while nothing changes.
    pub wait: Duration,
}

/// Whether an error means that the coordinator has ended the membership. `FENCED_MEMBER_EPOCH` does not mean that:
/// the answering node has not yet seen the latest epoch that the member was given.
pub fn is_membership_lost(code: ErrorCode) -> bool {
    use ErrorCode as E;
    matches!(
        code,
        E::UnknownMemberId | E::GroupIdNotFound | E::FencedInstanceId
    )
}

/// A group member. `P` names a partition: for some callers by its topic's id, for others also by the topic's name.
#[derive(Debug)]
pub struct Member<P> {
    id: MemberId,
    /// Counts its sessions: answers to an earlier one no longer count.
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
    /// Lost partitions that the program has not been told about yet.
    lost: BTreeMap<P, OwnedPartition>,
    /// A partition was lost or released with records in hand.
    has_dropped_records: bool,
    auto_commit: bool,
    /// The partition whose records were returned last.
    returned: Option<P>,
    /// Since when the program has shown no sign of life; `None` during a poll.
    silent_since: Option<Duration>,
    last_assignment: u64,
    last_commit: u64,
}

impl<P: Ord + Clone> Member<P> {
    /// Makes a member that has not joined yet.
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

    /// The member id. It changes when the member has to join again.
    pub fn id(&self) -> &MemberId {
        &self.id
    }

    /// The member epoch; 0 while it has not joined.
    pub fn epoch(&self) -> GroupEpoch {
        self.epoch
    }

    /// Counts the member's sessions.
    pub fn incarnation(&self) -> u64 {
        self.incarnation
    }

    /// When the session ends unless another heartbeat is answered; `None` without a session.
    pub fn session_end(&self) -> Option<Duration> {
        self.session_end
    }

    /// Whether the member has a session at this time.
    pub fn is_in_session(&self, now: Duration) -> bool {
        let outlives = is_injected(Bug::OutliveSession);
        self.session_end.is_some_and(|end| now < end || outlives)
    }

    /// How long the coordinator may hold a heartbeat while nothing changes.
    pub fn interval(&self) -> Duration {
        self.interval
    }

    /// What the next heartbeat says.
    pub fn report(&self, now: Duration) -> MemberReport<P> {
        let hides = |owned: &OwnedPartition| {
            is_injected(Bug::HideRevoked) && owned.state == PartitionState::Revoked
        };
        let is_silent = self.is_silent_for(SILENT_AFTER, now);
        // The program will soon release what it is finishing.
        let is_in_use = |owned: &OwnedPartition| {
            is_silent && owned.is_in_hand() && owned.state != PartitionState::Finishing
        };
        // A member whose session is missing or close to its end needs the answer more than news of a change. A held
        // heartbeat would also take longer than `answer_timeout` then allows.
        let can_wait = self
            .session_end
            .is_some_and(|end| now + self.interval * INTERVALS_TO_WAIT <= end);

        MemberReport {
            owned: self.select(|owned| !hides(owned)),
            in_use: self.select(is_in_use),
            wait: if can_wait {
                self.interval
            } else {
                Duration::ZERO
            },
        }
    }

    /// How long to wait for the answer to a heartbeat: if it is lost, there must be time for another one within the
    /// session. An answer may take `grace` longer than the coordinator may hold the heartbeat. `None` without a session.
    pub fn answer_timeout(&self, now: Duration, grace: Duration) -> Option<Duration> {
        let half = self.session_end?.saturating_sub(now) / 2;
        Some(half.clamp(self.interval, self.interval + grace))
    }

    /// Applies the answer to the heartbeat that this incarnation of the member sent at `sent`. Returns the partitions
    /// that are newly revoked. Call [`Self::expire`] before: an answer that arrives after the session has ended does
    /// not revive it.
    pub fn on_answer(&mut self, incarnation: u64, sent: Duration, answer: Answer<P>) -> Vec<P> {
        if incarnation != self.incarnation {
            return Vec::new();
        }
        let session = answer.session_timeout;
        let session_end = sent + session - session / CLOCK_DRIFT;
        self.session_end = self.session_end.max(Some(session_end));
        if answer.epoch < self.epoch {
            // A newer answer has arrived already.
            return Vec::new();
        }
        let interval = answer.heartbeat_interval;
        self.interval = interval
            .min(session / HEARTBEATS_PER_SESSION)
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
            // The program has no records of a partition that it does not know.
            owned.state != PartitionState::Starting
        });
        revoked
    }

    /// Ends the session if its time is over: all partitions are lost. Returns whether it was.
    pub fn expire(&mut self, now: Duration) -> bool {
        let is_over = self.session_end.is_some() && !self.is_in_session(now);
        if is_over {
            self.end_session();
        }
        is_over
    }

    fn end_session(&mut self) {
        self.incarnation += 1;
        self.session_end = None;
        self.assigned.clear();
        self.lost.append(&mut self.partitions);
    }

    /// Ends the membership: all partitions are lost, and the member joins again under the id `next`.
    pub fn join_again(&mut self, next: MemberId) {
        let previous_id = std::mem::replace(&mut self.id, next);
        if self.epoch > GroupEpoch::ZERO {
            self.previous_id = Some(previous_id);
        }
        self.epoch = GroupEpoch::ZERO;
        self.end_session();
    }

    /// The id under which it has to leave before it joins again: otherwise the group waits for that
    /// one's session to end.
    pub fn previous_id(&self) -> Option<&MemberId> {
        self.previous_id.as_ref()
    }

    /// The member has left under its previous id.
    pub fn on_previous_left(&mut self) {
        self.previous_id = None;
    }

    /// The program polls. With auto commit, it has processed the records that were returned last.
    pub fn on_poll_start(&mut self) {
        self.silent_since = None;
        let returned = self.returned.take().filter(|_| self.auto_commit);
        if let Some(owned) = returned.and_then(|partition| self.partitions.get_mut(&partition)) {
            owned.processed = owned.next;
        }
    }

    /// The program has shown a sign of life: a poll has ended, or a message has arrived.
    pub fn on_sign_of_life(&mut self, now: Duration) {
        self.silent_since = Some(now);
    }

    /// Since when the program has shown no sign of life; `None` during a poll.
    pub fn silent_since(&self) -> Option<Duration> {
        self.silent_since
    }

    /// Whether the program has shown no sign of life for this long.
    pub fn is_silent_for(&self, time: Duration, now: Duration) -> bool {
        self.silent_since.is_some_and(|since| now >= since + time)
    }

    fn select(&self, is_wanted: impl Fn(&OwnedPartition) -> bool) -> Vec<P> {
        let wanted = self.partitions.iter().filter(|(_, owned)| is_wanted(owned));
        wanted.map(|(partition, _)| partition.clone()).collect()
    }

    /// The partitions in this state.
    pub fn in_state(&self, state: PartitionState) -> impl Iterator<Item = (&P, AssignmentId)> {
        let all = self.partitions.iter();
        let matching = all.filter(move |(_, owned)| owned.state == state);
        matching.map(|(partition, owned)| (partition, owned.id))
    }

    /// Whether the member has to release partitions that its program has not been told about.
    pub fn has_revoked(&self) -> bool {
        self.in_state(PartitionState::Revoked).next().is_some()
    }

    /// All partitions that the member owns.
    pub fn owned(&self) -> impl Iterator<Item = &P> {
        self.partitions.keys()
    }

    /// The state of a partition; `None` if the id is outdated.
    pub fn state(&self, partition: &P, id: AssignmentId) -> Option<PartitionState> {
        let found = self.partitions.get(partition)?;
        (found.id == id).then_some(found.state)
    }

    fn is_in(&self, partition: &P, state: PartitionState) -> bool {
        let found = self.partitions.get(partition);
        found.is_some_and(|owned| owned.state == state)
    }

    /// Whether the program may read a partition.
    pub fn may_read(&self, partition: &P) -> bool {
        self.is_in(partition, PartitionState::Reading)
    }

    fn next_assignment_id(&mut self) -> AssignmentId {
        self.last_assignment += 1;
        AssignmentId(self.last_assignment)
    }

    /// Takes ownership of newly assigned partitions, also of those that were assigned again before they were released.
    /// [`Self::on_started`] has to follow for each.
    pub fn take_assigned(&mut self) -> Vec<(P, AssignmentId)> {
        let assigned = self.assigned.iter();
        let is_new = |partition: &&P| !self.partitions.contains_key(partition);
        let new: Vec<P> = assigned.filter(is_new).cloned().collect();
        let take = |partition: P| {
            let id = self.next_assignment_id();
            let start = (Offset::ZERO, None);
            let owned = OwnedPartition::new(id, PartitionState::Starting, start, Some(start.0));
            self.partitions.insert(partition.clone(), owned);
            (partition, id)
        };
        new.into_iter().map(take).collect()
    }

    /// The start offset is known. If it is not the committed one, it will be committed, so that the next owner starts
    /// there even if no record arrives until then. Returns false if the partition was revoked or assigned again
    /// meanwhile.
    pub fn on_started(
        &mut self,
        partition: &P,
        id: AssignmentId,
        start: OffsetAndEpoch,
        is_committed: bool,
    ) -> bool {
        let is_starting = self.state(partition, id) == Some(PartitionState::Starting);
        if let Some(owned) = self.partitions.get_mut(partition).filter(|_| is_starting) {
            let committed = is_committed.then_some(start.0);
            *owned = OwnedPartition::new(id, PartitionState::Reading, start, committed);
        }
        is_starting
    }

    /// A partition that the program knows of.
    fn started(&mut self, partition: &P) -> Option<&mut OwnedPartition> {
        let found = self.partitions.get_mut(partition);
        found.filter(|owned| owned.state != PartitionState::Starting)
    }

    /// The records before `next` are returned to the program, or skipped.
    pub fn on_returned(&mut self, partition: &P, next: OffsetAndEpoch) {
        if let Some(owned) = self.started(partition) {
            owned.next = next;
            self.returned = Some(partition.clone());
        }
    }

    /// The offsets before `next` have no records for the program, for example because they are transaction markers.
    pub fn on_returned_nothing(&mut self, partition: &P, next: OffsetAndEpoch) {
        let auto_commit = self.auto_commit;
        if let Some(owned) = self.started(partition)
            && !auto_commit
            && !owned.is_in_hand()
        {
            owned.processed = next;
        }
        self.on_returned(partition, next);
    }

    /// The program has processed the records before `upto`. With auto commit, an earlier offset changes nothing.
    pub fn on_processed(&mut self, partition: &P, upto: OffsetAndEpoch) {
        let auto_commit = self.auto_commit;
        if let Some(owned) = self.started(partition)
            && (!auto_commit || upto.0 > owned.processed.0)
        {
            owned.processed = upto;
        }
    }

    /// The program continues at another offset. Earlier records no longer count as in hand.
    pub fn seek(&mut self, partition: &P, to: OffsetAndEpoch) -> Option<AssignmentId> {
        let id = self.next_assignment_id();
        let owned = self.started(partition)?;
        *owned = OwnedPartition::new(id, owned.state, to, owned.committed);
        Some(id)
    }

    /// The log lacks the next records, so the program continues at `to`. With auto commit, the records that it has in hand stay
    /// so until [`Self::on_processed`] names `to` or a later offset.
    pub fn skip_to(&mut self, partition: &P, to: OffsetAndEpoch) -> Option<AssignmentId> {
        let owned = self.started(partition)?;
        let (start, processed) = (owned.start, owned.processed);
        let id = self.seek(partition, to)?;
        let auto_commit = self.auto_commit;
        if let Some(owned) = self.started(partition).filter(|_| auto_commit) {
            (owned.start, owned.processed) = (start.min(to.0), processed.min(to));
        }
        Some(id)
    }

    /// The number of the next commit, which orders it after all earlier ones.
    pub fn next_commit_seq(&mut self) -> CommitSeq {
        self.last_commit += 1;
        CommitSeq::new(self.last_commit)
    }

    /// The offsets after all returned records, where they are not committed yet.
    pub fn uncommitted_returned(&self) -> Vec<(P, OffsetAndEpoch)> {
        self.uncommitted(|owned| owned.next)
    }

    /// The offsets after all processed records, where they are not committed yet.
    pub fn uncommitted_processed(&self) -> Vec<(P, OffsetAndEpoch)> {
        self.uncommitted(|owned| owned.processed)
    }

    fn uncommitted(
        &self,
        upto: impl Fn(&OwnedPartition) -> OffsetAndEpoch,
    ) -> Vec<(P, OffsetAndEpoch)> {
        let all = self.partitions.iter();
        let uncommitted = all.filter(|(_, owned)| owned.committed != Some(upto(owned).0));
        uncommitted
            .map(|(partition, owned)| (partition.clone(), upto(owned)))
            .collect()
    }

    /// Whether the program may commit this offset: it was returned since reading started, not in an earlier assignment
    /// or for another topic of that name.
    ///
    /// # Errors
    /// `PARTITION_NOT_OWNED`, `OFFSET_OUT_OF_RANGE`.
    pub fn check_commit(&self, partition: &P, offset: Offset) -> Result<(), ErrorCode> {
        let found = self.partitions.get(partition);
        let started = found.filter(|owned| owned.state != PartitionState::Starting);
        let has_returned = started
            .ok_or(ErrorCode::PartitionNotOwned)?
            .has_returned(offset);
        has_returned
            .then_some(())
            .ok_or(ErrorCode::OffsetOutOfRange)
    }

    /// The coordinator has accepted these commits. Without auto commit, the program has processed the records before
    /// them; an offset from an earlier assignment says nothing of this one.
    pub fn on_committed(&mut self, commits: &[(P, OffsetAndEpoch)]) {
        let auto_commit = self.auto_commit;
        for (partition, upto) in commits {
            if let Some(owned) = self.started(partition) {
                owned.committed = Some(upto.0);
                if !auto_commit && owned.has_returned(upto.0) {
                    owned.processed = *upto;
                }
            }
        }
    }

    /// The revoked partitions that the program has not been told about yet. Its next poll releases them.
    pub fn take_revoked(&mut self) -> Vec<P> {
        let revoked = self.select(|owned| owned.state == PartitionState::Revoked);
        for partition in &revoked {
            if let Some(owned) = self.started(partition) {
                owned.state = PartitionState::Finishing;
            }
        }
        revoked
    }

    /// The program will not process the records of a revoked partition that it has in hand.
    pub fn abandon(&mut self, partition: &P) {
        if self.is_in(partition, PartitionState::Revoked) {
            let processed = self.partitions[partition].processed;
            self.seek(partition, processed);
        }
    }

    /// The revoked partitions that can be released without the program: it has no records of them in hand and, with
    /// auto commit, all that it has processed are committed.
    pub fn releasable(&self) -> Vec<P> {
        self.select(|owned| {
            let is_committed = !self.auto_commit || owned.committed == Some(owned.processed.0);
            owned.state == PartitionState::Revoked && !owned.is_in_hand() && is_committed
        })
    }

    /// Gives up ownership of a revoked partition. Returns false if it was not revoked.
    pub fn release(&mut self, partition: &P) -> bool {
        let is_revoked = self.is_in(partition, PartitionState::Revoked)
            || self.is_in(partition, PartitionState::Finishing);
        if is_revoked && let Some(owned) = self.partitions.remove(partition) {
            self.has_dropped_records |= owned.is_in_hand();
        }
        is_revoked
    }

    /// Gives up ownership of a partition that the program still counts as its own: it is told that it is lost.
    pub fn lose(&mut self, partition: &P) {
        self.lost.extend(self.partitions.remove_entry(partition));
    }

    /// The partitions that were lost since the last call, without those that the program does not know of.
    pub fn take_lost(&mut self) -> Vec<P> {
        self.has_dropped_records |= self.has_lost_records();
        let lost = std::mem::take(&mut self.lost).into_iter();
        let known = lost.filter(|(_, owned)| owned.state != PartitionState::Starting);
        known.map(|(partition, _)| partition).collect()
    }

    /// Whether the member has ever lost or released a partition before its returned records were committed. Results of those
    /// records must not be committed in a transaction, because the next owner reads them again (I25).
    pub fn has_dropped_records(&self) -> bool {
        self.has_dropped_records || self.has_lost_records()
    }

    /// Whether returned records of partitions that [`Self::take_lost`] would return are not committed.
    pub fn has_lost_records(&self) -> bool {
        let mut lost = self.lost.values();
        lost.any(|owned| {
            if self.auto_commit {
                owned.committed != Some(owned.next.0) && owned.next.0 != owned.start
            } else {
                owned.is_in_hand()
            }
        })
    }
}
