//! What a member of a classic group knows besides its partitions, and what it asks next.

use std::sync::Arc;
use std::time::Duration;

use quorate_group::{ClassicCaller, ClassicRequest, Join};
use quorate_metadata::{Assignment, ClassicMember, MemberProfile, Tenant};
use quorate_types::{GroupEpoch, MemberId};

use super::CallId;

/// What all simulated members call themselves and their assignor.
const PROTOCOL: &str = "consumer";

#[derive(Debug, Default)]
pub(super) struct ClassicProgram {
    /// Whether the coordinator has named the member.
    pub(super) has_id: bool,
    /// The members of its generation, if it leads them.
    pub(super) leads: Option<Vec<MemberId>>,
    /// Whether it knows what it was assigned in its generation.
    pub(super) has_assignment: bool,
    /// The request whose answer it waits for, and until when.
    pub(super) pending: Option<(CallId, Duration)>,
    /// When its last commit arrives. The next one comes later: they use one connection.
    pub(super) commit_arrives: Duration,
}

impl ClassicProgram {
    /// The request with which the member continues. `plan` is the number of what it assigns, if it leads.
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
                // The node that receives the request sets it.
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
        let members = (0_u64..).zip(self.leads.iter().flatten());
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
