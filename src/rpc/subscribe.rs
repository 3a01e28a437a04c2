//! `Groups.Subscribe`: the node is a group member on the client's behalf. Each call has one task,
//! which joins the group, sends heartbeats, reads the assigned partitions within the client's
//! credit, commits offsets, and leaves the group when the call ends.
//!
//! Bounds: the client's credit limits the records in flight, and this node reads at most a few fetches
//! ahead. The client's commits in flight and its unread responses are limited in number. The node ends
//! the call if the client reads nothing for
//! [`EdgeConfig::client_read_timeout`](crate::EdgeConfig::client_read_timeout).

mod call;
mod commits;
mod credit;
mod heartbeats;
mod options;
mod readers;

use std::pin::Pin;

use futures::Stream;
use futures::stream::{self, StreamExt};
use quorate_gateway::Caller;
use quorate_proto::v1;
use tokio::sync::{mpsc, oneshot};
use tonic::{Status, Streaming};

use self::call::QueuedResponse;
use crate::edge::Edge;

pub(crate) type SubscribeResponses =
    Pin<Box<dyn Stream<Item = Result<v1::SubscribeResponse, Status>> + Send>>;

/// Starts the task of a call. The task ends after the call, when the member has left the group.
pub(crate) fn serve(
    edge: Edge,
    requests: Streaming<v1::SubscribeRequest>,
    caller: Caller,
) -> SubscribeResponses {
    // Capacity 1: responses that the client does not read wait in the call's outbox, which is
    // bounded.
    let (sender, receiver) = mpsc::channel(1);
    let (failure, reported) = oneshot::channel();
    let calls = edge.subscriptions().calls.clone();
    calls.spawn(call::task::run(edge, requests, caller, sender, failure));
    let failed = stream::once(reported)
        .filter_map(|status: Result<Status, _>| std::future::ready(status.ok().map(Err)));
    let responses = stream::unfold((receiver, None), |(mut queued, last)| async move {
        // The client asks for the next response, so the last one has left this node.
        drop(last);
        let next: QueuedResponse = queued.recv().await?;
        Some((Ok(next.response), (queued, next.permits)))
    });
    Box::pin(responses.chain(failed))
}
