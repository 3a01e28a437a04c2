//! Finds the sessions of a queue's workers by member ID.

use std::collections::BTreeMap;

use quorate_types::MemberId;

use crate::share::partition::WorkerSession;

/// The sessions of each worker. There are several while an earlier one has not ended yet.
#[derive(Default)]
pub(super) struct MemberSessions(BTreeMap<MemberId, Vec<WorkerSession>>);

impl MemberSessions {
    pub(super) fn add(&mut self, member: &MemberId, session: WorkerSession) {
        self.0.entry(member.clone()).or_default().push(session);
    }

    pub(super) fn remove(&mut self, member: &MemberId, session: WorkerSession) {
        if let Some(sessions) = self.0.get_mut(member) {
            sessions.retain(|other| *other != session);
            if sessions.is_empty() {
                self.0.remove(member);
            }
        }
    }

    /// A worker's sessions, oldest first.
    pub(super) fn sessions_of(&self, member: &MemberId) -> &[WorkerSession] {
        self.0.get(member).map_or(&[], Vec::as_slice)
    }
}
