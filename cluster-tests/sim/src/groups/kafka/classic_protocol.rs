//! A consumer that uses the classic protocol. An eager one gives up all partitions before it rejoins. A cooperative one
//! keeps reading, and rejoins once more after it has given up those that it was not assigned again (KIP-429).

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_group::{ClassicCaller, ClassicRequest, GroupError, Join, Joined};
use quorate_metadata::{Assignment, ClassicMember, MemberProfile, MetadataImage, Tenant};
use quorate_types::{Assignor, ErrorCode, GroupEpoch, GroupId, MemberId, TopicName};

use super::assignor::EncodedSubscriptions;
use super::membership::{Membership, Partitions};

#[derive(Debug, Default)]
enum RebalancePhase {
    #[default]
    Joining,
    /// With the assignments of all members, if the consumer is the group leader.
    Syncing(Vec<Assignment>),
    Stable,
}

#[derive(Debug, Default)]
pub(super) struct ClassicProtocol {
    is_cooperative: bool,
    phase: RebalancePhase,
    is_leader: bool,
    must_rejoin: bool,
    /// The topics of the last JoinGroup request.
    joined_topics: BTreeSet<TopicName>,
    /// The encoded subscription of the last JoinGroup request.
    subscription: Arc<[u8]>,
}

impl ClassicProtocol {
    pub(super) fn new(is_cooperative: bool) -> Self {
        Self {
            is_cooperative,
            ..Self::default()
        }
    }

    /// Whether the consumer has its assignment, and sends heartbeats and commits.
    pub(super) fn is_stable(&self) -> bool {
        matches!(self.phase, RebalancePhase::Stable)
    }

    pub(super) fn is_idle(&self) -> bool {
        self.is_stable() && !self.must_rejoin
    }

    pub(super) fn is_joining_with(&self, subscription: &[u8]) -> bool {
        matches!(self.phase, RebalancePhase::Joining) && *self.subscription == *subscription
    }

    /// Starts a rebalance if the consumer is the group leader.
    pub(super) fn reassign(&mut self) {
        self.must_rejoin |= self.is_leader;
    }

    /// Starts to rejoin if the coordinator has asked for that, or if the subscription or its topics have changed.
    pub(super) fn advance(
        &mut self,
        membership: &mut Membership,
        profile: &MemberProfile,
        image: &MetadataImage,
    ) {
        if !self.is_stable() || membership.reconciliation.is_some() {
            return;
        }
        let mut reading = membership.reading.iter();
        self.must_rejoin |= self.joined_topics != profile.topics
            || reading.any(|partition| image.partition(partition).is_none());
        if !self.must_rejoin {
            return;
        }

        if self.is_cooperative || membership.reading.is_empty() {
            self.phase = RebalancePhase::Joining;
        } else {
            membership.reconcile(Partitions::new());
        }
    }

    pub(super) fn next_request(
        &mut self,
        group: GroupId,
        membership: &Membership,
        profile: &MemberProfile,
        image: &MetadataImage,
        subscriptions: &mut EncodedSubscriptions,
    ) -> ClassicRequest {
        let caller = |member: &MemberId| ClassicCaller {
            group: group.clone(),
            member: member.clone(),
            instance: profile.instance.clone(),
            generation: membership.epoch,
        };

        match (&self.phase, &membership.id) {
            (RebalancePhase::Stable, Some(id)) => return ClassicRequest::Heartbeat(caller(id)),
            (RebalancePhase::Syncing(assignments), Some(id)) => {
                return ClassicRequest::Sync {
                    caller: caller(id),
                    assignments: assignments.clone(),
                };
            }
            _ => {}
        }

        self.must_rejoin = false;
        self.joined_topics.clone_from(&profile.topics);
        let owned = &membership.reading;
        self.subscription = subscriptions.encode(image, &profile.topics, owned, membership.epoch);

        let assignor = match profile.assignor {
            Assignor::Range => "range",
            Assignor::Uniform if self.is_cooperative => "cooperative-sticky",
            Assignor::Uniform => "roundrobin",
        };
        ClassicRequest::Join(Box::new(Join {
            group,
            member: membership.id.clone(),
            // The node that receives the request replaces this ID.
            new_id: MemberId::new("unnamed").expect("the name is valid"),
            requires_known_member_id: true,
            can_skip_assignment: true,
            protocol_type: "consumer".to_owned(),
            protocols: vec![(assignor.to_owned(), Arc::clone(&self.subscription))],
            profile: classic_member(profile),
            tenant: Tenant::Privileged,
        }))
    }

    pub(super) fn on_joined(
        &mut self,
        membership: &mut Membership,
        joined: Joined,
        image: &MetadataImage,
        subscriptions: &EncodedSubscriptions,
    ) {
        if membership.reading.is_empty() {
            membership.session_facts.joined_at = joined.generation;
        }
        self.is_leader = joined.leader.as_ref() == Some(&joined.member);
        let assignments = if self.is_leader && !joined.skips_assignment {
            subscriptions.assign(image, &joined.members)
        } else {
            Vec::new()
        };

        self.phase = RebalancePhase::Syncing(assignments);
        membership.id = Some(joined.member);
        membership.epoch = joined.generation;
    }

    pub(super) fn on_assigned(&mut self, membership: &mut Membership, assignment: Partitions) {
        self.phase = RebalancePhase::Stable;
        self.must_rejoin = !membership.reading.is_subset(&assignment);
        if assignment != membership.reading {
            membership.reconcile(assignment);
        }
    }

    /// Handles an error, and returns whether it is one that the protocol itself answers by rejoining.
    pub(super) fn on_error(&mut self, membership: &mut Membership, error: &GroupError) -> bool {
        match (error, error.code()) {
            (GroupError::MemberIdRequired(id), _) => membership.id = Some(id.clone()),
            (_, ErrorCode::RebalanceInProgress) if self.is_stable() => {
                self.must_rejoin = true;
                return true;
            }
            (_, ErrorCode::RebalanceInProgress) => {}
            (_, ErrorCode::IllegalGeneration) => membership.lose_partitions(),
            (_, ErrorCode::UnknownMemberId) => {
                membership.lose_partitions();
                membership.id = None;
                membership.session_facts.lost_at = GroupEpoch::ZERO;
            }
            _ => return false,
        }
        self.phase = RebalancePhase::Joining;
        true
    }

    /// A request has failed or got no response. SyncGroup is not retried.
    pub(super) fn on_failure(&mut self) {
        if !self.is_stable() {
            self.phase = RebalancePhase::Joining;
        }
    }
}

/// A member with this profile, and without a subscription or an assignment.
pub(super) fn classic_member(profile: &MemberProfile) -> ClassicMember {
    ClassicMember {
        instance: profile.instance.clone(),
        client_id: String::new(),
        client_host: String::new(),
        session_timeout_ms: profile.session_timeout_ms,
        rebalance_timeout_ms: profile.rebalance_timeout_ms,
        metadata: Arc::default(),
        assignment: Arc::default(),
    }
}
