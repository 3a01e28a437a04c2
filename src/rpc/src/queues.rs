//! `Groups.Work`: the node is a worker of a queue on the client's behalf (Q13).
//!
//! Each call has one task. It keeps the worker in the group, and has a *session* at every node that leads a partition of
//! the worker's topics. Sessions use the internal `Queues` service, or the same messages without a network if this node
//! is the leader.
//!
//! The workers of the HTTP API are such calls too, which `pool` keeps between requests (Q18).

mod call;
mod in_flight;
mod membership;
pub(crate) mod pool;
mod receipts;
pub(crate) mod service;
mod session;
mod sessions;

use futures::StreamExt;
use futures::stream;
use quorate_gateway::Caller;
use quorate_net::Peer;
use quorate_proto::v1;
use tokio::sync::{mpsc, oneshot};
use tonic::Status;
use tracing::Instrument;

use self::in_flight::Outgoing;
use crate::messages::Messages;
use crate::services::GrpcServices;

/// Starts the task for a call. The task outlives the call until the worker has left the group.
pub(crate) fn serve(
    services: GrpcServices,
    requests: Messages<v1::WorkRequest>,
    caller: Caller,
    peer: Peer,
) -> Messages<v1::WorkResponse> {
    // Unread responses wait in the call's outbox, which is bounded.
    let (sender, receiver) = mpsc::channel(1);
    let (error_sender, error_receiver) = oneshot::channel();
    let calls = services.subscriptions().calls.clone();
    let call = call::run(services, requests, caller, peer, sender, error_sender);
    calls.spawn(call.in_current_span());

    let error = stream::once(error_receiver)
        .filter_map(|status: Result<Status, _>| std::future::ready(status.ok().map(Err)));
    let responses = stream::unfold((receiver, None), |(mut receiver, memory)| async move {
        // The client is asking for the next response, so the previous one has left this node.
        drop(memory);
        let next: Outgoing = receiver.recv().await?;
        let message = Some(next.message);
        Some((Ok(v1::WorkResponse { message }), (receiver, next.memory)))
    });
    responses.chain(error).boxed()
}
