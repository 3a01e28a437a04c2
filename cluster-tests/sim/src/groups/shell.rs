//! The state of the broker's shell around the shipped coordinator.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use quorate_group::{Context, Coordinator, ProposalId, RequestId};
use quorate_metadata::{AlterGroup, MetadataImage, OffsetCommit};

use super::CallId;

/// The requests behind a proposal, which get its outcome.
#[derive(Debug, Clone)]
pub(crate) enum GroupProposal {
    Changes(Vec<ProposalId>),
    Commits(Vec<(CallId, OffsetCommit)>),
}

/// A process's coordinator, with its pending requests and proposals.
pub(crate) struct GroupHost {
    pub(super) coordinator: Coordinator,
    /// By the node's clock. As in the shipped process, the coordinator's time counts from here.
    pub(super) started_at: Duration,
    /// When the last heartbeat that counts as answered was sent; zero before the first.
    pub(super) controller_contact: Duration,
    pub(super) requests: BTreeMap<RequestId, CallId>,
    pub(super) changes: VecDeque<(ProposalId, AlterGroup)>,
    pub(super) commits: VecDeque<(CallId, OffsetCommit)>,
    /// Fetches of offsets, with the index that the image must reach first.
    pub(super) reads: Vec<(usize, CallId)>,
    pub(super) proposal_scheduled: bool,
}

impl GroupHost {
    /// The answer to the heartbeat that was sent at this time counts.
    pub(crate) fn record_contact(&mut self, sent: Duration) {
        self.controller_contact = self.controller_contact.max(self.since(sent));
    }

    pub(super) fn since(&self, clock: Duration) -> Duration {
        clock.saturating_sub(self.started_at)
    }

    pub(super) fn context<'a>(
        &self,
        clock: Duration,
        image: &'a Arc<MetadataImage>,
    ) -> Context<'a> {
        Context {
            now: self.since(clock),
            controller_contact: self.controller_contact,
            image,
        }
    }
}
