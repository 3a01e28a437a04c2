//! The protocol state of a classic group's member, which determines its next request.

use std::sync::Arc;
use std::time::Duration;

use quorate_group::{ClassicCaller, ClassicRequest, Join};
use quorate_metadata::{Assignment, ClassicMember, MemberProfile, Tenant};
use quorate_types::{GroupEpoch, MemberId};

use super::CallId;

/// The protocol type and the assignor name of all simulated members.
const PROTOCOL: &str = "consumer";

#[derive(Debug, Default)]
pub(super) struct ClassicClient {
    /// Whether the coordinator has assigned a member ID.
    pub(super) has_id: bool,
    /// The members of the generation, if this member is its leader.
    pub(super) led_members: Option<Vec<MemberId>>,
    /// Whether the member knows its assignment in this generation.
    pub(super) has_assignment: bool,
    /// The pending request and its deadline.
    pub(super) pending: Option<(CallId, Duration)>,
    /// When the last commit arrives. The next one must arrive later, because they share a connection.
    pub(super) last_commit_arrival: Duration,
}

impl ClassicClient {
    /// Builds the next request. `plan` is the number of the assignment plan, if the member is the leader.
    pub(super) fn next_request(
        &self,
        profile: &MemberProfile,
        caller: ClassicCaller,
        plan: u64,
    ) -> ClassicRequest {
        if caller.generation == GroupEpoch::ZERO {
            return ClassicRequest::Join(Box::new(Join {
                group: caller.group,
                member: self.has_id.then(|| caller.member.clone()),
                // The node that receives the request replaces this ID.
                new_id: caller.member,
                requires_known_member_id: caller.instance.is_none(),
                can_skip_assignment: true,
                protocol_type: PROTOCOL.to_owned(),
                protocols: vec![(PROTOCOL.to_owned(), Arc::from(*b"all topics"))],
                profile: ClassicMember {
                    instance: caller.instance,
                    client_id: String::new(),
                    client_host: String::new(),
                    session_timeout_ms: profile.session_timeout_ms,
                    rebalance_timeout_ms: profile.rebalance_timeout_ms,
                    metadata: Arc::default(),
                    assignment: Arc::default(),
                },
                tenant: Tenant::Privileged,
            }));
        }

        if self.has_assignment {
            return ClassicRequest::Heartbeat(caller);
        }

        let members = (0_u64..).zip(self.led_members.iter().flatten());
        let assignments = members.map(|(part, member)| Assignment {
            member: member.clone(),
            assignment: Arc::from([plan.to_be_bytes(), part.to_be_bytes()].concat()),
        });
        ClassicRequest::Sync {
            assignments: assignments.collect(),
            caller,
        }
    }
}
