//! The coordinator's side of classic groups: passes the members' requests to [`ClassicState`], and proposes its changes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate_metadata::{AlterGroup, ClassicChange, Group, MetadataImage};
use quorate_types::{Bug, GroupId, is_injected};

use super::Coordinator;
use crate::classic::events::{ClassicAnswer, ClassicRequest, RebalancingMembers};
use crate::classic::{ClassicContext, ClassicState};
use crate::events::{Action, Context, GroupError, RequestId};

impl Coordinator {
    /// Handles a request from a member of a classic group. It is answered exactly once, now or later.
    pub fn handle_classic_request(
        &mut self,
        cx: &Context<'_>,
        request_id: RequestId,
        request: ClassicRequest,
        out: &mut Vec<Action>,
    ) {
        self.detect_pause(cx);
        let id = request.group().clone();
        let is_heartbeat = matches!(request, ClassicRequest::Heartbeat(_));
        let result = self
            .handle_classic(cx, request_id, request, out)
            .transpose();

        // A successful heartbeat only extends a session. Skip `advance_classic`, whose cost grows with the group.
        let has_changed = !is_heartbeat || matches!(result, Some(Err(_)));
        if let Some(result) = result {
            out.push(Action::AnswerClassic {
                request: request_id,
                result,
            });
        }
        if has_changed {
            self.advance_classic(cx, &id, out);
        }
    }

    /// Returns this coordinator's classic groups that are waiting for their members to join. Only the coordinator knows
    /// this, because the image does not show the join phase.
    pub fn rebalancing_groups(&self, cx: &Context<'_>) -> BTreeSet<GroupId> {
        let rebalancing = self.classic.iter().filter(|(id, state)| {
            state.is_rebalancing(&ClassicContext {
                now: cx.now,
                timing: &self.timing,
                group: self.image.group(id).map(|group| &**group),
            })
        });
        rebalancing.map(|(id, _)| id.clone()).collect()
    }

    /// Returns the members of a classic group if it is one of [`Self::rebalancing_groups`].
    pub fn rebalancing_members(
        &self,
        cx: &Context<'_>,
        id: &GroupId,
    ) -> Option<RebalancingMembers> {
        self.classic.get(id)?.rebalancing_members(&ClassicContext {
            now: cx.now,
            timing: &self.timing,
            group: self.image.group(id).map(|group| &**group),
        })
    }

    /// Returns `Some` for a heartbeat. Join, sync and leave return `None`, and respond through `out`, now or later.
    fn handle_classic(
        &mut self,
        cx: &Context<'_>,
        request_id: RequestId,
        request: ClassicRequest,
        out: &mut Vec<Action>,
    ) -> Result<Option<ClassicAnswer>, GroupError> {
        let id = request.group().clone();
        self.ensure_is_coordinator(cx, &id)?;
        let image = Arc::clone(&self.image);
        let group = image.group(&id).map(|group| &**group);
        if let Some(members) = image.consumer_members(&id)
            && !members.members.is_empty()
        {
            return self.handle_in_mixed_group(cx, request_id, request, members, out);
        }

        if let ClassicRequest::Join(join) = &request {
            if group.is_none() {
                self.check_group_limit(&join.tenant)?;
            }
            self.check_memory(&join.tenant, join.pending_request_bytes())?;
            self.set_group_tenant(&id, &join.tenant);
        }

        let classic_cx = ClassicContext {
            now: cx.now,
            timing: &self.timing,
            group,
        };
        let version = group.map(Group::version);
        let state = self
            .classic
            .entry(id)
            .or_insert_with(|| ClassicState::new(version));

        match request {
            ClassicRequest::Join(join) => state.join(&classic_cx, request_id, join, out)?,
            ClassicRequest::Sync {
                caller,
                assignments,
            } => state.sync(&classic_cx, request_id, &caller, assignments, out)?,
            ClassicRequest::Heartbeat(caller) => {
                state.heartbeat(&classic_cx, &caller)?;
                return Ok(Some(ClassicAnswer::Done));
            }
            ClassicRequest::Leave {
                member, instance, ..
            } => {
                state.leave(&classic_cx, request_id, member, instance.as_ref(), out)?;
            }
        }
        Ok(None)
    }

    /// Proposes to convert a classic group to server-side assignment, unless it is rebalancing or being changed (G9).
    ///
    /// # Errors
    /// The reason why the group cannot be converted.
    pub(super) fn convert(
        &mut self,
        cx: &Context<'_>,
        id: &GroupId,
        out: &mut Vec<Action>,
    ) -> Result<(), GroupError> {
        let classic_cx = ClassicContext {
            now: cx.now,
            timing: &self.timing,
            group: self.image.group(id).map(|group| &**group),
        };
        if let Some(state) = self.classic.get_mut(id)
            && let Some(change) = state.conversion(&classic_cx, &self.image)?
        {
            self.propose_classic(id, change, out);
        }
        Ok(())
    }

    /// Updates a classic group's state from the image.
    pub(super) fn update_classic(
        &mut self,
        cx: &Context<'_>,
        id: &GroupId,
        old_image: &MetadataImage,
        out: &mut Vec<Action>,
    ) {
        let image = Arc::clone(&self.image);
        let group = image.group(id).map(|group| &**group);
        let is_classic = |group: &Group| group.members.classic().is_some();
        if !group.is_some_and(is_classic) && !self.classic.contains_key(id) {
            return;
        }

        let classic_cx = ClassicContext {
            now: cx.now,
            timing: &self.timing,
            group,
        };
        // A node that is catching up after a restart has no sessions for the members of the generations that it replays.
        let knows_sessions = !self.is_cut_off(cx);
        let state = self.classic.entry(id.clone()).or_default();
        if knows_sessions
            && let Some(members) = image.consumer_members(id)
            && let Some(generation) = old_image.group(id).and_then(|old| old.members.classic())
        {
            for member in state.departed_members(generation, members) {
                let sessions = self.groups.entry(id.clone()).or_default();
                sessions.pending.removed.insert(member.clone());
            }
        }
        state.update_from_image(&classic_cx, out);
        self.advance_classic(cx, id, out);
    }

    /// Runs after every change of a classic group: proposes its next change, and updates its deadline and its memory use.
    pub(super) fn advance_classic(
        &mut self,
        cx: &Context<'_>,
        id: &GroupId,
        out: &mut Vec<Action>,
    ) {
        let image = Arc::clone(&self.image);
        let timing = self.timing;
        let classic_cx = ClassicContext {
            now: cx.now,
            timing: &timing,
            group: image.group(id).map(|group| &**group),
        };

        let Some(state) = self.classic.get_mut(id) else {
            return;
        };
        if let Some(change) = state.advance(&classic_cx, out) {
            if is_injected(Bug::ReuseGeneration) {
                // Injected bug: reveal the generation to the members before it is committed.
                self.propose_classic(id, change.clone(), out);
                if let Some(state) = self.classic.get_mut(id) {
                    state.apply_before_commit(&classic_cx, change, out);
                }
            } else {
                self.propose_classic(id, change, out);
            }
        }

        let deadline = match self.classic.get(id) {
            Some(state) if !state.is_idle() => state.deadline(cx.now),
            _ => {
                self.classic.remove(id);
                None
            }
        };
        self.update_memory(id);

        // The deadline must be in the future, or `tick` would loop forever.
        let earliest = cx.now + Duration::from_millis(1);
        self.classic_deadlines
            .set(id, deadline.map(|deadline| deadline.max(earliest)));
    }

    fn propose_classic(&mut self, id: &GroupId, classic: ClassicChange, out: &mut Vec<Action>) {
        let version = self.image.group(id).map(|group| group.version());
        let proposal = self.new_proposal_id();
        self.proposals.insert(proposal, id.clone());
        if let Some(state) = self.classic.get_mut(id) {
            state.on_proposed(proposal, classic.clone());
        }

        let coordinator_epoch = self.image.coordinator(id).epoch;
        let change = AlterGroup {
            classic: Some(classic),
            // Tells the quorum which tenant to charge for the group.
            claim: self.claim_for(id),
            ..AlterGroup::of(id.clone(), coordinator_epoch, version)
        };
        out.push(Action::Propose {
            id: proposal,
            change,
        });
    }

    /// Fails the waiting requests of a group that this node no longer coordinates.
    pub(super) fn drop_classic(&mut self, id: &GroupId, out: &mut Vec<Action>) {
        self.classic_deadlines.set(id, None);
        if let Some(state) = self.classic.remove(id) {
            state.fail_all(&self.not_coordinator(id), out);
        }
    }
}
