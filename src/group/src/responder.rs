//! Responds to a request that the coordinator has handled as a heartbeat, in the protocol of that request (G8).

use quorate_types::MemberId;

use crate::classic::consumer_protocol::CONSUMER;
use crate::classic::events::{ClassicAnswer, Joined};
use crate::events::{Action, Answer, GroupError, RequestId};

/// A request that has not been answered yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Responder {
    Heartbeat(RequestId),
    JoinGroup {
        request: RequestId,
        member: MemberId,
        /// The client-side assignor that the response must name.
        assignor: String,
    },
    LeaveGroup(RequestId),
}

impl Responder {
    pub(crate) fn is_join_group(&self) -> bool {
        matches!(self, Self::JoinGroup { .. })
    }

    pub(crate) fn send(self, result: Result<Answer, GroupError>, out: &mut Vec<Action>) {
        out.push(match self {
            Self::Heartbeat(request) => Action::Answer { request, result },
            Self::JoinGroup {
                request,
                member,
                assignor,
            } => {
                let result = result.map(|answer| {
                    ClassicAnswer::Joined(Joined {
                        member,
                        generation: answer.epoch,
                        protocol_type: CONSUMER.to_owned(),
                        protocol: assignor,
                        leader: None,
                        members: Vec::new(),
                        skips_assignment: false,
                    })
                });
                Action::AnswerClassic { request, result }
            }
            Self::LeaveGroup(request) => {
                let result = result.map(|_| ClassicAnswer::Done);
                Action::AnswerClassic { request, result }
            }
        });
    }
}
