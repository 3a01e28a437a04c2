//! Classic groups: takes their members' requests to [`ClassicState`], and proposes its changes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate_metadata::{AlterGroup, ClassicChange, Group};
use quorate_types::{Bug, GroupId, is_injected};

use super::Coordinator;
use crate::classic::{ClassicState, Surroundings};
use crate::classic_events::{ClassicAnswer, ClassicRequest};
use crate::events::{Action, Context, GroupError, RequestId};

impl Coordinator {
    /// Handles a request of a member of a classic group. It is answered exactly once, now or later.
    pub fn classic(
        &mut self,
        cx: &Context<'_>,
        request: RequestId,
        event: ClassicRequest,
        out: &mut Vec<Action>,
    ) {
        self.detect_pause(cx);
        let id = event.group().clone();
        let is_heartbeat = matches!(event, ClassicRequest::Heartbeat(_));
        let handled = self.handle_classic(cx, request, event, out).transpose();
        // A heartbeat extends a session, and nothing else becomes due. Its cost must not grow with the group.
        let has_changed = !is_heartbeat || matches!(handled, Some(Err(_)));
        if let Some(result) = handled {
            out.push(Action::AnswerClassic { request, result });
        }
        if has_changed {
            self.advance_classic(cx, &id, out);
        }
    }

    /// The classic groups of this coordinator that wait for their members to join. The image does not show that.
    pub fn rebalancing_groups(&self, cx: &Context<'_>) -> BTreeSet<GroupId> {
        let rebalancing = self.classic.iter().filter(|(id, state)| {
            state.is_rebalancing(&Surroundings {
                now: cx.now,
                timing: &self.timing,
                group: self.image.group(id).map(|group| &**group),
            })
        });
        rebalancing.map(|(id, _)| id.clone()).collect()
    }

    /// Returns the answer if there is one already.
    fn handle_classic(
        &mut self,
        cx: &Context<'_>,
        request: RequestId,
        event: ClassicRequest,
        out: &mut Vec<Action>,
    ) -> Result<Option<ClassicAnswer>, GroupError> {
        let id = event.group().clone();
        self.check(cx, &id)?;
        let image = Arc::clone(&self.image);
        let group = image.group(&id).map(|group| &**group);
        if let ClassicRequest::Join(join) = &event {
            self.check_joinable(&join.tenant, group, |members| members.classic().is_some())?;
            self.check_memory(&join.tenant, join.memory())?;
            self.set_client(&id, &join.tenant);
        }
        let at = Surroundings {
            now: cx.now,
            timing: &self.timing,
            group,
        };
        let version = group.map(Group::version);
        let state = self
            .classic
            .entry(id)
            .or_insert_with(|| ClassicState::new(version));
        match event {
            ClassicRequest::Join(join) => state.join(&at, request, join, out)?,
            ClassicRequest::Sync {
                caller,
                assignments,
            } => state.sync(&at, request, &caller, assignments, out)?,
            ClassicRequest::Heartbeat(caller) => {
                state.heartbeat(&at, &caller)?;
                return Ok(Some(ClassicAnswer::Done));
            }
            ClassicRequest::Leave {
                member, instance, ..
            } => {
                state.leave(&at, request, member, instance.as_ref(), out)?;
            }
        }
        Ok(None)
    }

    /// Takes over a classic group's state from the image.
    pub(super) fn update_classic(&mut self, cx: &Context<'_>, id: &GroupId, out: &mut Vec<Action>) {
        let image = Arc::clone(&self.image);
        let group = image.group(id).map(|group| &**group);
        let is_classic = |group: &Group| group.members.classic().is_some();
        if !group.is_some_and(is_classic) && !self.classic.contains_key(id) {
            return;
        }
        let at = Surroundings {
            now: cx.now,
            timing: &self.timing,
            group,
        };
        let state = self.classic.entry(id.clone()).or_default();
        state.update_from_image(&at, out);
        self.advance_classic(cx, id, out);
    }

    /// Runs after every change of a classic group.
    pub(super) fn advance_classic(
        &mut self,
        cx: &Context<'_>,
        id: &GroupId,
        out: &mut Vec<Action>,
    ) {
        let (image, timing) = (Arc::clone(&self.image), self.timing);
        let at = Surroundings {
            now: cx.now,
            timing: &timing,
            group: image.group(id).map(|group| &**group),
        };
        let Some(state) = self.classic.get_mut(id) else {
            return;
        };
        if let Some(change) = state.advance(&at, out) {
            let early = (is_injected(Bug::ReuseGeneration)).then(|| change.clone());
            self.propose_classic(id, change, out);
            if let Some((change, state)) = early.zip(self.classic.get_mut(id)) {
                state.show_early(&at, change, out);
            }
        }
        let busy = self.classic.get(id).filter(|state| !state.is_idle());
        // Never now, so that a tick ends.
        let soon = cx.now + Duration::from_millis(1);
        let until = busy.map(|state| state.deadline(cx.now).map(|at| at.max(soon)));
        if until.is_none() {
            self.classic.remove(id);
        }
        self.update_memory(id);
        self.classic_deadlines.set(id, until.flatten());
    }

    fn propose_classic(&mut self, id: &GroupId, classic: ClassicChange, out: &mut Vec<Action>) {
        let version = self.image.group(id).map(|group| group.version());
        let proposal = self.new_proposal_id();
        self.proposals.insert(proposal, id.clone());
        if let Some(state) = self.classic.get_mut(id) {
            state.proposed(proposal, classic.clone());
        }
        let coordinator_epoch = self.image.coordinator(id).epoch;
        let change = AlterGroup {
            classic: Some(classic),
            claim: self.claim_for(id),
            ..AlterGroup::of(id.clone(), coordinator_epoch, version)
        };
        out.push(Action::Propose {
            id: proposal,
            change,
        });
    }

    /// Ends the requests of a group that another node coordinates now.
    pub(super) fn drop_classic(&mut self, id: &GroupId, out: &mut Vec<Action>) {
        self.classic_deadlines.set(id, None);
        if let Some(state) = self.classic.remove(id) {
            state.give_up(&self.not_coordinator(id), out);
        }
    }
}
