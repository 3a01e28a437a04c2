//! Creates queues, and retries their dead letters.

use quorate_config::QueueStart;
use quorate_gateway::Caller;
use quorate_proto::v1;
use quorate_types::ErrorCode;
use quorate_wire::{ErrorInfo, group_id_from_proto, subscription_from_proto};

use crate::convert::status::invalid_request;

pub(super) async fn create(
    request: &v1::CreateQueueRequest,
    caller: &Caller,
) -> Result<v1::CreateQueueResponse, ErrorInfo> {
    let id = group_id_from_proto(&request.group)?;
    let topics = subscription_from_proto(&request.topics)?;
    let start = match request.start.map(v1::Position::try_from) {
        None => None,
        Some(Ok(v1::Position::Earliest)) => Some(QueueStart::Earliest),
        Some(Ok(v1::Position::Latest)) => Some(QueueStart::Latest),
        Some(Err(_)) => return Err(invalid_request("start is not a valid position")),
    };

    // The gateway leaves these two refusals to the coordinator of a worker that joins.
    let caller = caller.forwarding();
    caller.groups().start_queue(&id, &topics, start).await?;
    match caller.newest_metadata().await.group(&id) {
        Some(group) if group.is_queue || group.members.is_empty() => Ok(v1::CreateQueueResponse {}),
        Some(_) => Err(ErrorInfo::new(
            ErrorCode::InconsistentGroupProtocol,
            format!("{id} is a consumer group with members; stop them, or choose another name"),
        )),
        None => Err(ErrorInfo::new(
            ErrorCode::PolicyViolation,
            "there are too many groups; delete those that are no longer needed",
        )),
    }
}

pub(super) async fn retry_dead_letters(
    request: &v1::RetryDeadLettersRequest,
    caller: &Caller,
) -> Result<v1::RetryDeadLettersResponse, ErrorInfo> {
    let id = group_id_from_proto(&request.group)?;
    let result = caller.forwarding().groups().retry_dead_letters(&id).await?;
    Ok(v1::RetryDeadLettersResponse {
        retried: result.retried,
        skipped: result.skipped,
        has_more: result.has_more,
    })
}
