//! The state of the broker's shell around the production coordinator.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use quorate_group::{CommitPacing, CommitSender, Context, Coordinator, ProposalId, RequestId};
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
    pub(super) commit_pacing: CommitPacing,
    /// The waiting offset fetches, each with the index that the image must reach first.
    pub(super) reads: Vec<(usize, CallId)>,
    pub(super) proposal_scheduled: bool,
}

fn sender_of(commit: &OffsetCommit) -> CommitSender {
    CommitSender::new(&commit.group, commit.committer.as_ref())
}

impl GroupHost {
    pub(super) fn add_commit(&mut self, call: CallId, commit: OffsetCommit) {
        self.commit_pacing.on_commit(&sender_of(&commit));
        self.commits.push_back((call, commit));
    }

    /// Takes up to `max` commits for a proposal, if one is due. Unlike the server, this does not wait for the previous
    /// proposal, so that proposals overtake each other more often than only after a timeout.
    pub(super) fn take_commits(
        &mut self,
        max: usize,
        clock: Duration,
    ) -> Vec<(CallId, OffsetCommit)> {
        if self.commits.is_empty() || clock < self.commit_pacing.next_proposal_at() {
            return Vec::new();
        }

        let commits: Vec<_> = self.commits.drain(..self.commits.len().min(max)).collect();
        let senders = commits.iter().map(|(_, commit)| sender_of(commit));
        self.commit_pacing.on_proposal(senders, clock);
        commits
    }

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
