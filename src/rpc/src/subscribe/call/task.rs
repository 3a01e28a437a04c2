//! The task of one `Subscribe` call. Responses wait in the outbox until the client reads them, while heartbeats and
//! commits continue.

use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::TryStreamExt;
use futures::future::BoxFuture;
use futures::stream::StreamExt;
use quorate_gateway::Caller;
use quorate_proto::v1;
use quorate_proto::v1::subscribe_request::Message as ClientMessage;
use quorate_types::{ErrorCode, GroupEpoch};
use quorate_wire::ErrorInfo;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, sleep_until, timeout};
use tonic::{Code, Status};

use super::{Call, QueuedResponse};
use crate::convert::status::{invalid_request, to_status};
use crate::groups::heartbeat::missing_topics;
use crate::messages::Messages;
use crate::services::GrpcServices;
use crate::subscribe::commits::{self, AUTO_COMMIT_INTERVAL};
use crate::subscribe::heartbeats::LEAVE_TIMEOUT;

/// The timeout for the client's first message.
const FIRST_MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);
/// The node stops reading the client's messages while this many commits are in flight, or this many responses are
/// unread.
const MAX_WAITING: usize = 64;
/// The node also stops reading them while the commits in flight have this many bytes. A single commit may be larger.
const MAX_COMMIT_BYTES: usize = 1 << 20;

/// The reason why a call ends.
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
    services: GrpcServices,
    mut requests: Messages<v1::SubscribeRequest>,
    caller: Caller,
    out: mpsc::Sender<QueuedResponse>,
    error_sender: oneshot::Sender<Status>,
) {
    let stopping = services.subscriptions().stopping.clone();
    let first_message = stopping.run_until_cancelled(requests.try_next());
    let call = match timeout(FIRST_MESSAGE_TIMEOUT, first_message).await {
        Ok(None) => Err(to_status(&shutting_down())),
        Ok(Some(message)) => message.and_then(|request| match request {
            Some(join) => Call::open(services, &caller, join).map_err(|error| to_status(&error)),
            None => Err(to_status(&invalid_request(
                "the first message must be `join`",
            ))),
        }),
        Err(_elapsed) => Err(Status::deadline_exceeded(
            "the client did not send `join` in time",
        )),
    };

    let mut call = match call {
        Ok(call) => call,
        Err(status) => {
            let _ = error_sender.send(status);
            return;
        }
    };

    // A topic that has just been created should not be reported as missing.
    if !missing_topics(&caller, &call.options.profile.topics).is_empty() {
        caller.newest_metadata().await;
    }

    let implicit_leave = call.options.implicit_leave();
    match call.serve(&mut requests, &out).await {
        // End the call only after the member has left, so that its end confirms the leave to the client.
        CallEnd::Leave => {
            call.finish_responses(&out).await;
            call.leave(v1::Leave::Permanent).await;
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
            let _ = error_sender.send(status);
            drop(out);
            // The client may leave the responses in flight unread for as long as its connection lasts, so release
            // their memory now.
            let in_flight = call.in_flight.iter().filter_map(Weak::upgrade);
            in_flight.for_each(|permits| permits.release());
            call.leave(implicit_leave).await;
        }
    }
}

/// Maps a receive error to the end of the call. A message above the 4 MiB limit is reported to the client. Any other
/// error means that the client has disconnected.
fn end_after_receive_error(status: Status) -> CallEnd {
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

fn unresponsive_client_error(rebalance_timeout: Duration) -> Status {
    Status::deadline_exceeded(format!(
        "the client has not returned credit, committed, or released revoked partitions for \
         {rebalance_timeout:?} (`rebalance_timeout_ms`), so its partitions were assigned to other members; \
         subscribe again to continue"
    ))
}

impl Call {
    async fn serve(
        &mut self,
        requests: &mut Messages<v1::SubscribeRequest>,
        out: &mpsc::Sender<QueuedResponse>,
    ) -> CallEnd {
        let read_timeout = self.services.config().client_read_timeout;
        let stopping = self.services.subscriptions().stopping.clone();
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
            let release_unused_at = self.release_unused_at;
            let answer_deadline = self.answer_deadline();
            let next_heartbeat = self.heartbeats.due;
            let session_end = self.member.session_end().map(|end| self.started + end);
            let heartbeat = &mut self.heartbeats.in_flight;
            let is_in_flight = heartbeat.is_some();

            let result = tokio::select! {
                reservation = out.reserve(), if has_responses => {
                    let Ok(slot) = reservation else { return CallEnd::Disconnected };
                    self.end_session_if_expired();
                    if let Some(next) = self.outbox.pop_front() {
                        self.in_flight.extend(next.permits.as_ref().map(Arc::downgrade));
                        // Only the last two responses can still be on their way to the client.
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
                () = sleep_until_if_some(answer_deadline) => {
                    return CallEnd::Failed(unresponsive_client_error(self.options.rebalance_timeout));
                }
                () = sleep_until_if_some(release_unused_at) => {
                    self.release_unused();
                    Ok(())
                }
                () = out.closed() => return CallEnd::Disconnected,
                () = stopping.cancelled() => return CallEnd::Failed(to_status(&shutting_down())),
                message = requests.try_next(), if accepts_messages => match message {
                    Ok(Some(request)) => match request.message {
                        Some(ClientMessage::Leave(_)) => return CallEnd::Leave,
                        Some(message) => self.on_message(message),
                        None => Err(invalid_request("the message is empty")),
                    },
                    Ok(None) => return CallEnd::RequestsClosed,
                    Err(status) => return end_after_receive_error(status),
                },
                Some(result) = await_if_some(heartbeat) => self.on_heartbeat(result),
                () = sleep_until(next_heartbeat), if !is_in_flight => {
                    let now = self.now();
                    self.heartbeats.send(&self.services, &self.options, &self.caller, &mut self.member, now);
                    Ok(())
                }
                () = sleep_until_if_some(session_end) => {
                    self.end_session_if_expired();
                    Ok(())
                }
                (assigned, event) = self.readers.next(wants_records) => {
                    self.on_read(assigned, event)
                }
                Some(result) = self.commits.next() => result.map(|result| self.on_commit_result(result)),
                Some(offsets) = await_if_some(&mut self.progress_commit) => {
                    self.progress_commit = None;
                    self.member.on_committed(&offsets);
                    if !offsets.is_empty() {
                        self.release_finished();
                    }
                    Ok(())
                }
                _ = tick.tick(), if self.options.auto_commit => {
                    self.commit_progress();
                    Ok(())
                }
            };

            if let Err(error) = result {
                return CallEnd::Failed(to_status(&error));
            }
        }
    }

    /// Completes the commits in flight and sends the queued responses, after the client has stopped sending.
    async fn finish_responses(&mut self, out: &mpsc::Sender<QueuedResponse>) {
        let drain = async {
            while let Some(Ok(result)) = self.commits.next().await {
                self.on_commit_result(result);
            }
            while let Some(next) = self.outbox.pop_front() {
                if out.send(next).await.is_err() {
                    break;
                }
            }
        };
        let _ = timeout(LEAVE_TIMEOUT, drain).await;
    }

    /// Commits the client's progress and leaves the group.
    async fn leave(&mut self, how: v1::Leave) {
        if self.options.auto_commit && self.member.epoch() > GroupEpoch::ZERO {
            // Only one commit may be in flight: wait for it first.
            let final_commit = async {
                if let Some(progress_commit) = self.progress_commit.take() {
                    self.member.on_committed(&progress_commit.await);
                }
                let offsets = self.member.uncommitted_processed();
                let member = &mut self.member;
                commits::commit_progress(
                    &self.services,
                    &self.caller,
                    &self.options,
                    member,
                    offsets,
                    LEAVE_TIMEOUT,
                )?
                .await;
                Some(())
            };
            let _ = timeout(LEAVE_TIMEOUT, final_commit).await;
        }

        self.heartbeats
            .leave(
                &self.services,
                &self.options,
                &self.caller,
                &self.member,
                how,
            )
            .await;
    }
}

/// Awaits the future if there is one, and otherwise returns `None` immediately.
async fn await_if_some<T>(pending: &mut Option<BoxFuture<'static, T>>) -> Option<T> {
    match pending {
        Some(future) => Some(future.await),
        None => None,
    }
}

async fn sleep_until_if_some(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}
