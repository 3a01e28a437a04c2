//! The group coordinator of one node (M21). It tracks the members' sessions, proposes changes to its groups to the metadata
//! quorum, and responds to the members when the image shows a change.
//!
//! Groups are hashed to *shards*, each of which has one coordinator, like the partitions of Kafka's `__consumer_offsets`.
//! A *tenant* is the user to whom a group is charged, so that one user cannot exhaust the limits that all users share.

mod classic;
mod commits;
mod deletions;
mod heartbeats;
mod limits;
mod mixed;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use imbl::ordmap::DiffItem;
use quorate_metadata::{
    AlterGroup, ClusterUptime, GROUP_SHARDS, Ledger, MemberChange, MetadataImage, Tenant,
    group_shard,
};
use quorate_types::{Bug, CoordinatorEpoch, ErrorCode, GroupId, GroupShard, NodeId, is_injected};

use crate::by_time::ByTime;
use crate::classic::{ClassicContext, ClassicState};
use crate::events::{Action, Context, GroupError, ProposalId, ProposalResult, RequestId};
use crate::plan::{next_change, without_growth};
use crate::sessions::{GroupSessions, ProposalInFlight};
use crate::timing::GroupTiming;

/// How long to wait before proposing again after a proposal was refused or its outcome is unknown.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// How long a group waits before it tries to grow again, after the quorum has rejected a change because of a limit.
const GROWTH_RETRY_DELAY: Duration = Duration::from_secs(1);
/// A gap between two events that is longer than this means that the node was paused. Sessions are extended by such a gap.
const PAUSE_THRESHOLD: Duration = Duration::from_millis(500);

/// The tenant that last used a group on this coordinator, and the memory that is charged to it for that group.
#[derive(Debug, Default)]
struct GroupClient {
    tenant: Tenant,
    bytes: u64,
}

/// The coordinator of the groups whose shards belong to this node.
#[derive(Debug)]
pub struct Coordinator {
    me: NodeId,
    timing: GroupTiming,
    /// When this process started. Until the controller has answered since then, the image may be
    /// long out of date.
    started_at: Duration,
    image: Arc<MetadataImage>,
    /// The shards that this node coordinates, with the coordinator epoch of each.
    shards: BTreeMap<GroupShard, CoordinatorEpoch>,
    /// The groups that use server-side assignment (KIP-848).
    groups: BTreeMap<GroupId, GroupSessions>,
    proposals: BTreeMap<ProposalId, GroupId>,
    /// Proposed deletions, with the request to answer.
    deletions: BTreeMap<ProposalId, RequestId>,
    last_proposal: ProposalId,
    /// When each group in `groups` next needs attention.
    deadlines: ByTime,
    /// The groups that use the classic protocol.
    classic: BTreeMap<GroupId, ClassicState>,
    classic_deadlines: ByTime,
    /// All groups of the cluster that have no members, ordered by the cluster's uptime at their last use. Classic groups
    /// without offsets have `None`, so they expire first.
    idle: ByTime<Option<ClusterUptime>>,
    /// The tenant of each group in `groups` or `classic` that a client has used on this coordinator.
    clients: BTreeMap<GroupId, GroupClient>,
    /// The bytes in `clients`, by tenant.
    memory: Ledger,
    last_tick: Duration,
    last_event: Duration,
    /// When sessions were last extended for a pause. [`Self::tick`] must not extend them for the same period again.
    extended_at: Duration,
}

impl Coordinator {
    /// Creates the coordinator of node `me`. It coordinates no groups until it has an image.
    pub fn new(me: NodeId, timing: GroupTiming, now: Duration) -> Self {
        Self {
            me,
            timing,
            started_at: now,
            image: Arc::new(MetadataImage::new()),
            shards: BTreeMap::new(),
            groups: BTreeMap::new(),
            proposals: BTreeMap::new(),
            deletions: BTreeMap::new(),
            last_proposal: ProposalId::default(),
            deadlines: ByTime::default(),
            classic: BTreeMap::new(),
            classic_deadlines: ByTime::default(),
            idle: ByTime::default(),
            clients: BTreeMap::new(),
            memory: Ledger::default(),
            last_tick: now,
            last_event: now,
            extended_at: now,
        }
    }

    /// Returns the time by which [`Self::tick`] must be called, in addition to the regular calls.
    pub fn next_deadline(&self) -> Option<Duration> {
        let deadlines = [self.deadlines.first(), self.classic_deadlines.first()];
        deadlines.into_iter().flatten().min()
    }

    /// The number of this coordinator's groups that have members or pending changes.
    pub fn active_groups(&self) -> usize {
        self.groups.len() + self.classic.len()
    }

    /// Applies the newest image.
    pub fn take_image(&mut self, cx: &Context<'_>, out: &mut Vec<Action>) {
        self.detect_pause(cx);
        let old_image = std::mem::replace(&mut self.image, Arc::clone(cx.image));

        let mut affected_groups = self.update_shards(out);
        for item in old_image.groups().diff(cx.image.groups()) {
            let (id, group) = match item {
                DiffItem::Add(id, group)
                | DiffItem::Update {
                    new: (id, group), ..
                } => (id, Some(group)),
                DiffItem::Remove(id, _) => (id, None),
            };
            self.update_idle(id, group);
            if self.shards.contains_key(&group_shard(id)) {
                affected_groups.insert(id.clone());
            }
        }

        // A topic that was created, deleted or expanded can change the assignment of any group.
        let partition_counts = |image: &MetadataImage| -> Vec<_> {
            let topics = image.topics().values();
            topics.map(|topic| (topic.id, topic.partitions)).collect()
        };
        if !old_image.topics().ptr_eq(self.image.topics())
            && partition_counts(&old_image) != partition_counts(&self.image)
        {
            affected_groups.extend(self.groups.keys().cloned());
        }

        for id in affected_groups {
            self.update_classic(cx, &id, &old_image, out);
            let image = Arc::clone(&self.image);
            let group = image.consumer_members(&id);
            if group.is_none()
                && self.groups.contains_key(&id)
                && image
                    .group(&id)
                    .is_some_and(|group| !group.members.is_empty())
            {
                // Classic members were faster. The members that were joining must retry, which converts the group (G9).
                self.drop_group(&id, &GroupError::Undecided, out);
                self.update_memory(&id);
            }
            if group.is_none() && !self.groups.contains_key(&id) {
                continue;
            }
            let state = self.groups.entry(id.clone()).or_default();
            state.update_from_image(group, cx.now, &self.timing);
            self.advance(cx, &id, out);
        }

        // Offset retention is measured in the time that the cluster has been running, which advances every ten minutes.
        if old_image.cluster_uptime() != self.image.cluster_uptime() {
            self.delete_expired_groups(cx, out);
        }
    }

    /// Updates the shards that this node coordinates and drops the groups of lost shards. Returns
    /// the groups with members in the gained shards.
    fn update_shards(&mut self, out: &mut Vec<Action>) -> BTreeSet<GroupId> {
        let mut gained = BTreeSet::new();
        let mut lost = BTreeSet::new();
        for shard in (0..GROUP_SHARDS).map(GroupShard::new) {
            let assignment = self.image.shard(shard);
            let new_epoch = (assignment.coordinator == Some(self.me)).then_some(assignment.epoch);
            let old_epoch = match new_epoch {
                Some(epoch) => self.shards.insert(shard, epoch),
                None => self.shards.remove(&shard),
            };
            if old_epoch.is_some() && old_epoch != new_epoch {
                lost.insert(shard);
            }
            if new_epoch.is_some() && old_epoch != new_epoch {
                gained.insert(shard);
            }
        }

        if !lost.is_empty() {
            let groups = self.groups.keys().chain(self.classic.keys());
            let lost_groups = groups.filter(|id| lost.contains(&group_shard(id)));
            for id in lost_groups.cloned().collect::<Vec<_>>() {
                self.drop_group(&id, &self.not_coordinator(&id), out);
                self.drop_classic(&id, out);
                self.update_memory(&id);
            }
        }

        if gained.is_empty() {
            return BTreeSet::new();
        }
        let groups = self.image.groups().iter();
        let with_members = groups.filter(|(_, group)| !group.members.is_empty());
        with_members
            .map(|(id, _)| id)
            .filter(|id| gained.contains(&group_shard(id)))
            .cloned()
            .collect()
    }

    /// Forgets the sessions of a group with server-side assignment, and fails its waiting requests with `error`.
    fn drop_group(&mut self, id: &GroupId, error: &GroupError, out: &mut Vec<Action>) {
        self.deadlines.set(id, None);
        let Some(state) = self.groups.remove(id) else {
            return;
        };

        let waiting = state
            .sessions
            .into_values()
            .filter_map(|session| session.waiting)
            .map(|waiting| waiting.responder);
        let leaving = state.leaving.into_values().map(|leave| leave.responder);
        for responder in waiting.chain(leaving) {
            responder.send(Err(error.clone()), out);
        }
    }

    fn not_coordinator(&self, id: &GroupId) -> GroupError {
        let coordinator = self.image.coordinator(id).coordinator;
        GroupError::NotCoordinator {
            coordinator: coordinator.filter(|node| *node != self.me),
        }
    }

    /// Checks that this node may currently act as the coordinator of a group, and returns its coordinator epoch.
    ///
    /// # Errors
    /// [`GroupError::NotCoordinator`], [`GroupError::CutOff`].
    pub fn ensure_is_coordinator(
        &self,
        cx: &Context<'_>,
        id: &GroupId,
    ) -> Result<CoordinatorEpoch, GroupError> {
        let epoch = self
            .shards
            .get(&group_shard(id))
            .ok_or_else(|| self.not_coordinator(id))?;
        if self.is_cut_off(cx) {
            return Err(GroupError::CutOff);
        }
        Ok(*epoch)
    }

    /// Whether this node lacks recent contact with the controller, and may therefore have been replaced as coordinator.
    fn is_cut_off(&self, cx: &Context<'_>) -> bool {
        let since_contact = cx.now.saturating_sub(cx.controller_contact);
        let is_cut_off = since_contact > self.timing.controller_timeout
            || cx.controller_contact < self.started_at;
        is_cut_off && !is_injected(Bug::AnswerCutOff)
    }

    fn new_proposal_id(&mut self) -> ProposalId {
        self.last_proposal.0 += 1;
        self.last_proposal
    }

    /// Handles the outcome of a proposal.
    pub fn on_proposal_result(
        &mut self,
        cx: &Context<'_>,
        id: ProposalId,
        outcome: ProposalResult,
        out: &mut Vec<Action>,
    ) {
        self.detect_pause(cx);
        if let Some(request) = self.deletions.remove(&id) {
            let result = match outcome {
                ProposalResult::Applied => Ok(self.timing.leave_answer()),
                ProposalResult::Refused(ErrorCode::NonEmptyGroup) => Err(GroupError::NonEmpty),
                ProposalResult::Refused(_) | ProposalResult::Unknown => Err(GroupError::Undecided),
            };
            out.push(Action::Answer { request, result });
            return;
        }

        let Some(group) = self.proposals.remove(&id) else {
            return;
        };
        let limit_error = match outcome {
            ProposalResult::Refused(code) => self.limit_error(code),
            ProposalResult::Applied | ProposalResult::Unknown => None,
        };

        if let Some(state) = self.classic.get_mut(&group) {
            if let Some(error) = &limit_error {
                let classic_cx = ClassicContext {
                    now: cx.now,
                    timing: &self.timing,
                    group: self.image.group(&group).map(Arc::as_ref),
                };
                state.refuse_growth(&classic_cx, id, error, out);
            }
            let is_applied = outcome == ProposalResult::Applied;
            state.on_proposal_result(id, is_applied, cx.now + RETRY_DELAY);
            self.advance_classic(cx, &group, out);
        }

        if let Some(state) = self.groups.get_mut(&group)
            && let Some(proposal) = &mut state.in_flight
            && proposal.id == id
        {
            if outcome == ProposalResult::Applied {
                proposal.applied = true;
            } else {
                state.in_flight = None;
                state.not_before = cx.now + RETRY_DELAY;
            }
            if let Some(error) = &limit_error {
                state.refuse_growth(error, out);
            }
            state.dirty = true;
            self.advance(cx, &group, out);
        }
    }

    /// Expires sessions, answers heartbeats and retries proposals that are due at `cx.now`.
    pub fn tick(&mut self, cx: &Context<'_>, out: &mut Vec<Action>) {
        self.detect_pause(cx);
        let elapsed = cx.now.saturating_sub(self.last_tick.max(self.extended_at));
        self.last_tick = cx.now;
        if self.is_cut_off(cx) {
            self.extend_sessions(elapsed);
        }

        while let Some(id) = self.deadlines.pop_due(cx.now) {
            self.advance(cx, &id, out);
        }
        while let Some(id) = self.classic_deadlines.pop_due(cx.now) {
            self.advance_classic(cx, &id, out);
        }
    }

    /// Extends all sessions if this node was paused, because heartbeats may be queued that it has not seen yet. Every event
    /// handler calls this first.
    fn detect_pause(&mut self, cx: &Context<'_>) {
        let elapsed = cx.now.saturating_sub(self.last_event);
        self.last_event = cx.now;
        if elapsed > PAUSE_THRESHOLD {
            self.extended_at = cx.now;
            self.extend_sessions(elapsed);
        }
    }

    /// Extends every session by a period in which this node could not receive heartbeats.
    fn extend_sessions(&mut self, by: Duration) {
        for session in self
            .groups
            .values_mut()
            .flat_map(|state| state.sessions.values_mut())
        {
            session.expires_at += by;
            session.revocation_deadline = session.revocation_deadline.map(|deadline| deadline + by);
        }
        self.classic.values_mut().for_each(|state| state.extend(by));
    }

    /// Runs after every change of a group: expires sessions, answers heartbeats and proposes the
    /// next change.
    fn advance(&mut self, cx: &Context<'_>, id: &GroupId, out: &mut Vec<Action>) {
        let image = Arc::clone(&self.image);
        let version = image.group(id).map(|group| group.version());
        let group = image.consumer_members(id);
        let Some(state) = self.groups.get_mut(id) else {
            return;
        };
        state.clear_applied_proposal(version);
        state.update_sessions(&self.timing, &image.group_settings(id), group, cx.now, out);

        if state.dirty && state.in_flight.is_none() && state.not_before <= cx.now {
            state.dirty = false;
            let mut change = next_change(&image, id, &state.pending);
            if std::mem::take(&mut state.must_not_grow) {
                change = change.and_then(without_growth);
                state.dirty = true;
                state.not_before = cx.now + GROWTH_RETRY_DELAY;
            }
            if let Some(change) = change {
                self.propose(change, out);
            }
        }

        if self.groups.get(id).is_some_and(GroupSessions::is_idle) {
            self.groups.remove(id);
        }
        self.update_memory(id);
        let Some(state) = self.groups.get(id) else {
            return self.deadlines.set(id, None);
        };

        // Members whose removal is pending need no timer: the proposal's outcome triggers the next
        // step.
        let sessions = state
            .sessions
            .iter()
            .filter(|(id, _)| !state.pending.removed.contains(*id))
            .map(|(_, session)| session.deadline());
        let leaving = state.leaving.values().map(|leave| leave.until);
        let retry_at = state
            .dirty
            .then_some(state.not_before.max(cx.now + RETRY_DELAY));
        let deadline = sessions.chain(leaving).chain(retry_at).min();
        self.deadlines.set(
            id,
            deadline.map(|deadline| deadline.max(cx.now + Duration::from_millis(1))),
        );
    }

    fn propose(&mut self, mut change: AlterGroup, out: &mut Vec<Action>) {
        // A claim charges the group to the tenant that last used it, and fails if that tenant is at a limit. A change that
        // does not grow the group must not fail that way, so it carries no claim.
        let grows = |member: &MemberChange| member.profile.is_some() || !member.assign.is_empty();
        if change.members.iter().any(grows) {
            change.claim = self.claim_for(&change.group);
        }

        let id = self.new_proposal_id();
        self.proposals.insert(id, change.group.clone());
        if let Some(state) = self.groups.get_mut(&change.group) {
            state.in_flight = Some(ProposalInFlight {
                id,
                from: change.version,
                applied: false,
            });
        }
        out.push(Action::Propose { id, change });
    }
}
