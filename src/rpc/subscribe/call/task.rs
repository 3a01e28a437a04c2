//! The task of one `Subscribe` call. Responses wait in the outbox until the client reads them;
//! everything else goes on meanwhile.

use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::StreamExt;
use quorate_gateway::Caller;
use quorate_proto::v1;
use quorate_proto::v1::subscribe_request::Message as ClientMessage;
use quorate_types::{ErrorCode, GroupEpoch};
use quorate_wire::ErrorInfo;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, sleep_until, timeout};
use tonic::{Code, Status, Streaming};

use super::{Call, QueuedResponse};
use crate::edge::Edge;
use crate::status::{invalid_request, to_status};
use crate::subscribe::commits::{self, AUTO_COMMIT_INTERVAL};
use crate::subscribe::heartbeats::LEAVE_TIMEOUT;

/// How long the client may take to send its first message.
const FIRST_MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);
/// The node reads no more of the client's messages while this many commits are in flight, or this many
/// responses wait for the client.
const MAX_WAITING: usize = 64;
/// The same limit for the bytes of the commits in flight. A single commit may be larger.
const MAX_COMMIT_BYTES: usize = 1 << 20;

/// Why a call ends.
enum CallEnd {
    /// The client sent `leave`.
    Leave,
    /// The client has closed its side of the stream.
    RequestsClosed,
    /// The client has cancelled the call, or its connection broke.
    Disconnected,
    Failed(Status),
}

/// Serves one call, from its first message until the member has left the group.
pub(in crate::subscribe) async fn run(
    edge: Edge,
    mut requests: Streaming<v1::SubscribeRequest>,
    caller: Caller,
    out: mpsc::Sender<QueuedResponse>,
    failure: oneshot::Sender<Status>,
) {
    let stopping = edge.subscriptions().stopping.clone();
    let received = stopping.run_until_cancelled(requests.message());
    let opened = match timeout(FIRST_MESSAGE_TIMEOUT, received).await {
        Ok(None) => Err(to_status(&shutting_down())),
        Ok(Some(answer)) => answer.and_then(|request| match request {
            Some(join) => Call::open(edge, &caller, join).map_err(|error| to_status(&error)),
            None => Err(to_status(&invalid_request(
                "the first message must be `join`",
            ))),
        }),
        Err(_elapsed) => Err(Status::deadline_exceeded(
            "the client did not send `join` in time",
        )),
    };
    let mut call = match opened {
        Ok(call) => call,
        Err(status) => {
            let _gone = failure.send(status);
            return;
        }
    };
    let implicit_leave = call.options.implicit_leave();
    match call.serve(&mut requests, &out).await {
        // The call ends after the member has left, so that its end confirms the leave.
        CallEnd::Leave => {
            call.finish_responses(&out).await;
            call.leave(v1::Leave::ForGood).await;
        }
        CallEnd::RequestsClosed => {
            call.finish_responses(&out).await;
            drop(out);
            call.leave(implicit_leave).await;
        }
        CallEnd::Disconnected => {
            drop(out);
            call.leave(implicit_leave).await;
        }
        CallEnd::Failed(status) => {
            let _gone = failure.send(status);
            drop(out);
            // The client may leave these messages unread for as long as its connection lasts, so
            // release their memory now.
            let in_flight = call.in_flight.iter().filter_map(Weak::upgrade);
            in_flight.for_each(|permits| permits.release());
            call.leave(implicit_leave).await;
        }
    }
}

/// A message above the limit of 4 MiB is the client's fault. Any other error means that the client is gone.
fn after_unreadable(status: Status) -> CallEnd {
    if status.code() != Code::OutOfRange {
        return CallEnd::Disconnected;
    }
    let why = format!("{}; commit fewer writes at a time", status.message());
    CallEnd::Failed(to_status(&ErrorInfo::new(ErrorCode::MessageTooLarge, why)))
}

fn shutting_down() -> ErrorInfo {
    let message = "this node is shutting down; subscribe through another node";
    ErrorInfo::new(ErrorCode::BrokerNotAvailable, message)
}

fn client_hangs(rebalance_timeout: Duration) -> Status {
    Status::deadline_exceeded(format!(
        "the client has not returned credit, committed, or released revoked partitions for \
         {rebalance_timeout:?} (`rebalance_timeout_ms`), so its partitions were assigned to other members; \
         subscribe again to continue"
    ))
}

impl Call {
    async fn serve(
        &mut self,
        requests: &mut Streaming<v1::SubscribeRequest>,
        out: &mpsc::Sender<QueuedResponse>,
    ) -> CallEnd {
        let read_timeout = self.edge.config().client_read_timeout;
        let stopping = self.edge.subscriptions().stopping.clone();
        let mut read_deadline = pin!(sleep(read_timeout));
        let mut tick = interval(AUTO_COMMIT_INTERVAL);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let has_responses = !self.outbox.is_empty();
            if !has_responses {
                read_deadline.as_mut().reset(Instant::now() + read_timeout);
            }
            let accepts_messages = self.outbox.len() < MAX_WAITING
                && self.commits.len() < MAX_WAITING
                && self.commit_bytes < MAX_COMMIT_BYTES;
            let wants_records = !has_responses && self.credit.is_available();
            let (give_up_at, hang_deadline) = (self.give_up_at, self.hang_deadline());
            let next_heartbeat = self.heartbeats.due;
            let session_end = self.member.session_end().map(|end| self.started + end);
            let heartbeat = &mut self.heartbeats.in_flight;
            let is_in_flight = heartbeat.is_some();
            let handled = tokio::select! {
                reserved = out.reserve(), if has_responses => {
                    let Ok(slot) = reserved else { return CallEnd::Disconnected };
                    self.check_session();
                    if let Some(next) = self.outbox.pop_front() {
                        self.in_flight.extend(next.permits.as_ref().map(Arc::downgrade));
                        self.in_flight.drain(..self.in_flight.len().saturating_sub(2));
                        slot.send(next);
                    }
                    read_deadline.as_mut().reset(Instant::now() + read_timeout);
                    Ok(())
                }
                () = &mut read_deadline, if has_responses => {
                    let message = format!(
                        "the client has not read a response for {read_timeout:?}; subscribe again"
                    );
                    return CallEnd::Failed(Status::deadline_exceeded(message));
                }
                () = until(hang_deadline) => {
                    return CallEnd::Failed(client_hangs(self.options.rebalance_timeout));
                }
                () = until(give_up_at) => {
                    self.give_up_unused();
                    Ok(())
                }
                () = out.closed() => return CallEnd::Disconnected,
                () = stopping.cancelled() => return CallEnd::Failed(to_status(&shutting_down())),
                received = requests.message(), if accepts_messages => match received {
                    Ok(Some(request)) => match request.message {
                        Some(ClientMessage::Leave(_)) => return CallEnd::Leave,
                        Some(message) => self.on_message(message),
                        None => Err(invalid_request("the message is empty")),
                    },
                    Ok(None) => return CallEnd::RequestsClosed,
                    Err(status) => return after_unreadable(status),
                },
                Some(result) = maybe(heartbeat) => self.on_heartbeat(result),
                () = sleep_until(next_heartbeat), if !is_in_flight => {
                    let (edge, options, now) = (&self.edge, &self.options, self.now());
                    self.heartbeats.send(edge, options, &self.caller, &mut self.member, now);
                    Ok(())
                }
                () = until(session_end) => {
                    self.check_session();
                    Ok(())
                }
                (assigned, event) = self.readers.next(&self.options, wants_records) => {
                    self.on_read(assigned, event)
                }
                Some(result) = self.commits.next() => result.map(|done| self.on_commit_result(done)),
                Some(decided) = maybe(&mut self.progress_commit) => {
                    self.progress_commit = None;
                    self.member.on_committed(&decided);
                    if !decided.is_empty() {
                        self.give_up_finished();
                    }
                    Ok(())
                }
                _ = tick.tick(), if self.options.auto_commit => {
                    self.commit_progress();
                    Ok(())
                }
            };
            if let Err(error) = handled {
                return CallEnd::Failed(to_status(&error));
            }
        }
    }

    /// Answers the commits in flight and sends the queued responses to a client that sends nothing more.
    async fn finish_responses(&mut self, out: &mpsc::Sender<QueuedResponse>) {
        let finished = async {
            while let Some(Ok(result)) = self.commits.next().await {
                self.on_commit_result(result);
            }
            while let Some(next) = self.outbox.pop_front() {
                if out.send(next).await.is_err() {
                    break;
                }
            }
        };
        let _late = timeout(LEAVE_TIMEOUT, finished).await;
    }

    /// Commits the client's progress and leaves the group.
    async fn leave(&mut self, how: v1::Leave) {
        if self.options.auto_commit && self.member.epoch() > GroupEpoch::ZERO {
            // Only one commit may be in flight: wait for it first.
            let committed = async {
                if let Some(progress_commit) = self.progress_commit.take() {
                    self.member.on_committed(&progress_commit.await);
                }
                let offsets = self.member.uncommitted_processed();
                let (edge, options) = ((&self.edge, &self.caller), &self.options);
                let member = &mut self.member;
                commits::commit_progress(edge, options, member, offsets, LEAVE_TIMEOUT)?.await;
                Some(())
            };
            let _late = timeout(LEAVE_TIMEOUT, committed).await;
        }
        self.heartbeats
            .leave(&self.edge, &self.options, &self.caller, &self.member, how)
            .await;
    }
}

/// The value of a future, or none at once if there is no future.
async fn maybe<T>(pending: &mut Option<BoxFuture<'static, T>>) -> Option<T> {
    match pending {
        Some(future) => Some(future.await),
        None => None,
    }
}

async fn until(deadline: Option<Instant>) {
    match deadline {
        Some(at) => sleep_until(at).await,
        None => std::future::pending().await,
    }
}
