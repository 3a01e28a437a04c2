//! `Groups.Subscribe`: the node is a group member on the client's behalf. Each call has one task,
//! which joins the group, sends heartbeats, reads the assigned partitions within the client's
//! credit, commits offsets, and leaves the group when the call ends.
//!
//! *Credit* is the number of bytes that the client is willing to receive. It limits the records in flight, and this
//! node reads at most a few fetches ahead. The numbers of commits in flight and of unread responses are limited too.
//! The node ends the call if the client reads nothing for
//! [`GrpcConfig::client_read_timeout`](crate::GrpcConfig::client_read_timeout).

mod call;
mod commits;
mod credit;
mod heartbeats;
mod options;
mod readers;
pub(crate) mod shutdown;

use futures::stream::{self, StreamExt};
use quorate_gateway::Caller;
use quorate_proto::v1;
use tokio::sync::{mpsc, oneshot};
use tonic::Status;
use tracing::Instrument;

use self::call::QueuedResponse;
use crate::messages::Messages;
use crate::services::GrpcServices;

/// Starts the task for a call. The task outlives the call until the member has left the group.
pub(crate) fn serve(
    services: GrpcServices,
    requests: Messages<v1::SubscribeRequest>,
    caller: Caller,
) -> Messages<v1::SubscribeResponse> {
    // A capacity of 1 is enough, because unread responses wait in the call's outbox, which is bounded.
    let (sender, receiver) = mpsc::channel(1);
    let (error_sender, error_receiver) = oneshot::channel();
    let calls = services.subscriptions().calls.clone();
    let call = call::task::run(services, requests, caller, sender, error_sender);
    calls.spawn(call.in_current_span());

    let error = stream::once(error_receiver)
        .filter_map(|status: Result<Status, _>| std::future::ready(status.ok().map(Err)));
    let responses = stream::unfold((receiver, None), |(mut receiver, permits)| async move {
        // The client is asking for the next response, so the previous one has left this node.
        drop(permits);
        let next: QueuedResponse = receiver.recv().await?;
        Some((Ok(next.response), (receiver, next.permits)))
    });
    Box::pin(responses.chain(error))
}
