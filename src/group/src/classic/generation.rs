//! The join phase of a rebalance, which starts when a member joins or leaves, and ends with a new generation.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quorate_metadata::{ClassicChange, ClassicMember, ClassicMembers};

use super::{ClassicContext, ClassicSession, ClassicState, JoinPhase, answer};
use crate::events::{Action, GroupError};

impl ClassicState {
    /// Starts the join phase, in which all members must rejoin.
    pub(super) fn start_rebalance(&mut self, cx: &ClassicContext<'_>, out: &mut Vec<Action>) {
        for session in self.sessions.values_mut() {
            if let Some(request) = session.sync.take() {
                answer(out, request, Err(GroupError::Rebalancing));
            }
        }
        self.assignments = None;

        if self.joining.is_none() {
            let is_first = cx
                .members()
                .is_none_or(|generation| generation.members.is_empty());
            let longest_timeout = self
                .sessions
                .values()
                .map(|session| session.rebalance_timeout)
                .max();
            let wait = if is_first {
                cx.timing.first_join_delay
            } else {
                longest_timeout.unwrap_or_default()
            };
            self.joining = Some(JoinPhase {
                until: cx.now + wait,
                waits_for_more: is_first,
            });
            self.sync_until = None;
        }
    }

    /// Returns the next generation once all members have joined or the join phase has timed out.
    pub(super) fn next_generation(
        &mut self,
        cx: &ClassicContext<'_>,
        out: &mut Vec<Action>,
    ) -> Option<ClassicChange> {
        let joining = self.joining?;
        let has_timed_out = joining.until <= cx.now;
        let has_missing_member = self.sessions.values().any(|session| session.join.is_none());
        if !has_timed_out && (has_missing_member || joining.waits_for_more) {
            return None;
        }

        let current = cx.members();
        if self.sessions.is_empty()
            && current.is_none_or(|generation| generation.members.is_empty())
        {
            self.joining = None;
            return None;
        }

        // Remove the members that have not rejoined. Static members keep their place until their session expires.
        let absent_members: Vec<_> = self
            .sessions
            .iter()
            .filter(|(_, session)| session.join.is_none() && session.instance.is_none())
            .map(|(id, _)| id.clone())
            .collect();
        for member in absent_members {
            if let Some(mut session) = self.sessions.remove(&member) {
                session.fail_requests(&GroupError::UnknownMember(member), out);
            }
        }

        if !self.sessions.is_empty() && self.sessions.values().all(|session| session.join.is_none())
        {
            // Only absent static members remain, so nobody could be the group leader. Keep waiting.
            self.joining = Some(JoinPhase {
                until: cx.now + Duration::from_secs(60),
                waits_for_more: false,
            });
            return None;
        }

        self.joining = None;
        let next = self.choose_generation(current);
        Some(ClassicChange::Generation(next.to_stored()))
    }

    /// Builds a generation from the members that have joined and the static members that are absent.
    fn choose_generation(&mut self, current: Option<&ClassicMembers>) -> ClassicMembers {
        let mut protocol = self.common_protocol(current);
        if protocol.is_empty() {
            // Absent members have metadata only for the current assignor, so they cannot stay if it has to change.
            self.sessions.retain(|_, session| session.join.is_some());
            protocol = self.common_protocol(current);
        }

        let members = self.sessions.iter_mut().filter_map(|(id, session)| {
            let Some(pending) = &mut session.join else {
                return Some((id.clone(), Arc::clone(current?.members.get(id)?)));
            };
            pending.is_proposed = true;
            let join = &pending.join;
            let (_, metadata) = join.protocols.iter().find(|(name, _)| *name == protocol)?;
            let member = ClassicMember {
                metadata: Arc::clone(metadata),
                ..join.profile.clone()
            };
            Some((id.clone(), Arc::new(member)))
        });
        let members: imbl::OrdMap<_, _> = members.collect();

        // The leader stays the same if it has rejoined. Otherwise the member that joined first becomes the leader.
        let joins = || {
            let sessions = self.sessions.iter();
            sessions.filter_map(|(id, session)| Some((id, session.join.as_ref()?)))
        };
        let former_leader = current
            .and_then(|generation| generation.leader.as_ref())
            .filter(|leader| joins().any(|(id, _)| id == *leader));
        let first_join = || joins().min_by_key(|(_, pending)| pending.request);
        let leader = former_leader
            .or_else(|| first_join().map(|(id, _)| id))
            .cloned();
        let protocol_type = first_join()
            .map(|(_, pending)| pending.join.protocol_type.clone())
            .or_else(|| Some(current?.protocol_type.clone()));

        ClassicMembers {
            protocol_type: protocol_type.unwrap_or_default(),
            protocol,
            leader,
            is_assigned: false,
            members,
        }
    }

    /// Returns the most preferred assignor among those that all members support, or an empty string if there is none.
    fn common_protocol(&self, current: Option<&ClassicMembers>) -> String {
        // An absent member supports only the current assignor, because its metadata for other assignors is unknown.
        let current_protocol = current.map(|generation| generation.protocol.as_str());
        let supports = |session: &ClassicSession, name: &str| match session.join {
            Some(_) => session.protocols.iter().any(|protocol| protocol == name),
            None => current_protocol == Some(name),
        };

        let names: BTreeSet<&String> = self
            .sessions
            .values()
            .flat_map(|session| &session.protocols)
            .collect();
        let common: BTreeSet<&String> = names
            .into_iter()
            .filter(|name| {
                self.sessions
                    .values()
                    .all(|session| supports(session, name))
            })
            .collect();

        let mut votes: BTreeMap<&String, usize> = BTreeMap::new();
        for session in self.sessions.values() {
            if let Some(preferred) = session.protocols.iter().find(|name| common.contains(name)) {
                *votes.entry(preferred).or_default() += 1;
            }
        }
        let winner = votes.into_iter().max_by_key(|(_, count)| *count);
        winner.map(|(name, _)| name.clone()).unwrap_or_default()
    }
}
