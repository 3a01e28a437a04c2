//! The state of the broker's shell around the production coordinator.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use quorate_group::{Context, Coordinator, ProposalId, RequestId};
use quorate_metadata::{AlterGroup, MetadataImage, OffsetCommit};

use super::CallId;

/// The requests that are waiting for the outcome of a proposal.
#[derive(Debug, Clone)]
pub(crate) enum GroupProposal {
    Changes(Vec<ProposalId>),
    Commits(Vec<(CallId, OffsetCommit)>),
}

/// A process's coordinator, with its pending requests and proposals.
pub(crate) struct GroupHost {
    pub(super) coordinator: Coordinator,
    /// When the process started, by the node's clock. As in the server, the coordinator's time counts from here.
    pub(super) started_at: Duration,
    /// When the node sent the last heartbeat that counts as answered, or zero if there is none.
    pub(super) controller_contact: Duration,
    pub(super) requests: BTreeMap<RequestId, CallId>,
    pub(super) changes: VecDeque<(ProposalId, AlterGroup)>,
    pub(super) commits: VecDeque<(CallId, OffsetCommit)>,
    /// The waiting offset fetches, each with the index that the image must reach first.
    pub(super) reads: Vec<(usize, CallId)>,
    pub(super) proposal_scheduled: bool,
}

impl GroupHost {
    /// Records that the controller has answered the heartbeat that was sent at this time.
    pub(crate) fn record_contact(&mut self, sent: Duration) {
        self.controller_contact = self.controller_contact.max(self.since_start(sent));
    }

    pub(super) fn since_start(&self, clock: Duration) -> Duration {
        clock.saturating_sub(self.started_at)
    }

    pub(super) fn context<'a>(
        &self,
        clock: Duration,
        image: &'a Arc<MetadataImage>,
    ) -> Context<'a> {
        Context {
            now: self.since_start(clock),
            controller_contact: self.controller_contact,
            image,
        }
    }
}
