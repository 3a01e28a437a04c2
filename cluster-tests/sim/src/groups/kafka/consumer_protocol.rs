//! A client of Kafka's consumer protocol (KIP-848). It sends each field once, and everything after an error. It reports its
//! partitions only after it has reconciled them with a new assignment, and it rejoins under its old ID.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_group::PartialHeartbeat;
use quorate_metadata::MemberProfile;
use quorate_types::{GroupEpoch, TopicName};

use super::membership::{Membership, Partitions};

/// A successful ConsumerGroupHeartbeat response.
#[derive(Debug, Clone)]
pub(crate) struct HeartbeatResponse {
    pub(super) epoch: GroupEpoch,
    /// `None` if it has not changed.
    pub(super) assignment: Option<Partitions>,
}

#[derive(Debug, Default)]
pub(super) struct ConsumerProtocol {
    /// Like franz-go, the client sends either all fields or none, and none while it reconciles, even after an error.
    /// Otherwise it sends the fields that have changed, like Java and librdkafka.
    is_all_or_nothing: bool,
    /// The subscription that the coordinator knows. `None` after an error.
    sent_topics: Option<BTreeSet<TopicName>>,
    /// The last assignment.
    target: Partitions,
    has_new_target: bool,
    /// Whether a reconciliation has ended and is not reported yet. The next one starts only after the report.
    must_report: bool,
}

impl ConsumerProtocol {
    pub(super) fn new(is_all_or_nothing: bool) -> Self {
        Self {
            is_all_or_nothing,
            ..Self::default()
        }
    }

    pub(super) fn is_idle(&self, membership: &Membership) -> bool {
        !self.has_new_target && !self.has_urgent_request(membership)
    }

    /// Whether the next heartbeat does not wait for the heartbeat interval.
    pub(super) fn has_urgent_request(&self, membership: &Membership) -> bool {
        self.must_report || membership.epoch == GroupEpoch::ZERO
    }

    pub(super) fn next_request(
        &mut self,
        membership: &mut Membership,
        profile: &MemberProfile,
    ) -> PartialHeartbeat {
        let mut request = PartialHeartbeat {
            epoch: membership.epoch,
            ..PartialHeartbeat::default()
        };
        if self.is_all_or_nothing && membership.reconciliation.is_some() {
            return request;
        }

        let follows_error = self.sent_topics.is_none();
        if follows_error {
            let reconciling = membership.reconciliation.iter();
            let upcoming = reconciling
                .flat_map(|reconciliation| &reconciliation.target)
                .chain(&self.target);
            let unreported = upcoming.filter(|partition| !membership.reading.contains(partition));
            membership.session_facts.unreported.extend(unreported);
        }

        let has_new_topics = self.sent_topics.as_ref() != Some(&profile.topics);
        let must_report = std::mem::take(&mut self.must_report);
        let is_full = follows_error || (self.is_all_or_nothing && (has_new_topics || must_report));
        if is_full {
            let timeout = Duration::from_millis(profile.rebalance_timeout_ms.into());
            request.instance.clone_from(&profile.instance);
            request.rebalance_timeout = Some(timeout);
            request.assignor = Some(profile.assignor);
        }

        if is_full || has_new_topics {
            request.topics = Some(profile.topics.clone());
            self.sent_topics = Some(profile.topics.clone());
        }

        if is_full || must_report {
            request.owned = Some(membership.reading.clone());
        }

        self.start_reconciliation(membership);
        request
    }

    pub(super) fn on_response(&mut self, membership: &mut Membership, response: HeartbeatResponse) {
        if membership.epoch == GroupEpoch::ZERO {
            membership.session_facts.joined_at = response.epoch;
        }
        membership.epoch = response.epoch;

        if let Some(assignment) = response.assignment {
            let unreported = &mut membership.session_facts.unreported;
            unreported.retain(|partition| !assignment.contains(partition));
            self.has_new_target |= assignment != self.target;
            self.target = assignment;
        }
        self.start_reconciliation(membership);
    }

    fn start_reconciliation(&mut self, membership: &mut Membership) {
        if self.has_new_target && !self.must_report && membership.reconciliation.is_none() {
            self.has_new_target = false;
            membership.reconcile(self.target.clone());
        }
    }

    /// Whether an assignment with new partitions has arrived during a reconciliation, and waits for its end.
    pub(super) fn has_deferred_partitions(&self, membership: &Membership) -> bool {
        self.has_new_target && !self.target.is_subset(&membership.reading)
    }

    pub(super) fn on_reconciled(&mut self) {
        self.must_report = true;
    }

    /// A heartbeat has failed or got no response.
    pub(super) fn on_failure(&mut self) {
        self.sent_topics = None;
    }

    /// The coordinator has rejected the member's ID or epoch.
    pub(super) fn on_fenced(&mut self, membership: &mut Membership) {
        membership.lose_partitions();
        *self = Self::new(self.is_all_or_nothing);
    }
}
