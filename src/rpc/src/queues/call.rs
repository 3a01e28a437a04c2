//! The task of one `Work` call: passes records from the leaders to the client, and its outcomes back.

pub(super) mod pooled;

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt;
use prost::Message;
use quorate_auth::{Operation, Resource};
use quorate_gateway::{Caller, decode_records};
use quorate_net::Peer;
use quorate_proto::internal::QueuedRecord;
use quorate_proto::internal::worker_session_request::{self as request, Message as Request, Type};
use quorate_proto::internal::worker_session_response::{self as response, Message as Response};
use quorate_proto::v1;
use quorate_proto::v1::work_request::{Join, Message as ClientMessage};
use quorate_proto::v1::work_response::{self, Message as NodeMessage};
use quorate_queue::{FailureReason, SessionEnd};
use quorate_record::Batch;
use quorate_types::ErrorCode;
use quorate_wire::ErrorInfo;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep_until, timeout};
use tonic::Status;
use tracing::{Span, warn};

use super::in_flight::{InFlightRecords, MAX_IDS, Outbox, Outgoing};
use super::membership::Membership;
use super::sessions::{LeaderSessions, SessionId};
use crate::convert::records::{record_to_proto, response_limit};
use crate::convert::status::{invalid_request, stream_error, to_status};
use crate::groups::heartbeat::missing_topics;
use crate::messages::Messages;
use crate::services::GrpcServices;

/// How long `joined` waits for the worker's first sessions.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// The size of a fetch.
const FETCH_BYTES: usize = 512 << 10;
/// The size of a delivery's ID and length in a response.
const DELIVERY_OVERHEAD: usize = 16;
/// The client's messages are not read while this many responses or unanswered IDs wait.
const MAX_OUTBOX: usize = 256;
const MAX_UNANSWERED_IDS: usize = 2 * MAX_IDS;
/// A client that cancels its call may end its requests first. It counts as having closed if no cancellation follows
/// within this time (Q6).
const CANCEL_WAIT: Duration = Duration::from_millis(100);
/// The pause after records had to go back for lack of memory.
const MEMORY_WAIT: Duration = Duration::from_millis(100);
/// How often a call checks whether its client answers pings again.
const UNRESPONSIVE_WAIT: Duration = Duration::from_secs(1);

/// Why a call ends without an error of its own.
enum WorkEnd {
    /// The client has closed its side and has all answers.
    ClientClosed,
    ClientLost,
    NodeStopping,
}

/// The outcomes that have been passed to a leader and not answered yet.
struct UnansweredOutcomes {
    session: SessionId,
    ids: Vec<u64>,
}

struct WorkCall {
    caller: Caller,
    /// The client's connection. A pooled worker has none.
    peer: Option<Peer>,
    group: String,
    member_id: String,
    topics: Vec<String>,
    max_records: usize,
    /// The maximum size of the deliveries in one response.
    response_limit: usize,
    sessions: LeaderSessions,
    in_flight: InFlightRecords,
    outbox: Outbox,
    unanswered: BTreeMap<u64, UnansweredOutcomes>,
    unanswered_ids: usize,
    last_request_id: u64,
    /// Set until `joined` has been sent, which happens at this time at the latest.
    joins_by: Option<Instant>,
    paused_until: Option<Instant>,
    is_draining: bool,
    has_client_closed: bool,
}

pub(super) async fn run(
    services: GrpcServices,
    mut requests: Messages<v1::WorkRequest>,
    caller: Caller,
    peer: Peer,
    responses: mpsc::Sender<Outgoing>,
    error_sender: oneshot::Sender<Status>,
) {
    let caller = caller.forwarding();
    let stopping = &services.subscriptions().stopping;
    let opening = async {
        let join = read_join(&services, &mut requests).await?;
        open(&services, &caller, Some(peer), join).await
    };
    let opening = stopping.run_until_cancelled(opening).await;
    let (mut call, membership, first_heartbeat) = match opening.unwrap_or_else(|| Err(shutdown())) {
        Ok(opened) => opened,
        Err(error) => {
            let _gone = error_sender.send(to_status(&error));
            return;
        }
    };

    Span::current().record("group", call.group.as_str());

    let result = tokio::select! {
        result = caller.quotas().metered(call.serve(&services, &mut requests, &responses)) => result,
        error = membership.keep(first_heartbeat) => Err(error),
        () = stopping.cancelled() => Ok(WorkEnd::NodeStopping),
    };
    let (end, error) = call.finish(result);

    // After an error, the client should connect again at once. Otherwise, the end of the call tells it that it has left.
    let _responses = match error {
        Some(error) => {
            let _gone = error_sender.send(to_status(&error));
            drop(responses);
            None
        }
        None => Some(responses),
    };
    call.sessions.close(end).await;
    membership.leave().await;
}

fn shutdown() -> ErrorInfo {
    ErrorInfo::new(
        ErrorCode::BrokerNotAvailable,
        "the node is shutting down; connect to another node",
    )
}

async fn read_join(
    services: &GrpcServices,
    requests: &mut Messages<v1::WorkRequest>,
) -> Result<Join, ErrorInfo> {
    let first = timeout(services.config().client_read_timeout, requests.try_next()).await;
    match first {
        Ok(Ok(Some(v1::WorkRequest {
            message: Some(ClientMessage::Join(join)),
        }))) => Ok(join),
        _ => Err(invalid_request("the first message must be `join`")),
    }
}

/// Joins the group.
async fn open(
    services: &GrpcServices,
    caller: &Caller,
    peer: Option<Peer>,
    join: Join,
) -> Result<(WorkCall, Membership, v1::HeartbeatResponse), ErrorInfo> {
    let group = quorate_wire::group_id_from_proto(&join.group)?;
    let membership = Membership::new(services, caller, &group, &join);
    let call = WorkCall::new(services, caller, peer, membership.member_id(), join)?;
    let first_heartbeat = membership.join().await?;
    Ok((call, membership, first_heartbeat))
}

fn records_of(fetched: &response::Fetched) -> Vec<QueuedRecord> {
    let records = fetched.partitions.iter().flat_map(|partition| {
        partition.offsets.iter().map(|offset| QueuedRecord {
            topic_id: partition.topic_id.clone(),
            partition: partition.partition,
            offset: *offset,
        })
    });
    records.collect()
}

/// Decodes the records of a partition, up to the first one that cannot be represented in a response.
fn decode(batches: Bytes) -> Vec<v1::ConsumedRecord> {
    let mut records = Vec::new();
    for batch in Batch::split(batches).unwrap_or_default() {
        let expected = records.len() + batch.header().record_count as usize;
        records.extend(decode_records(&batch).into_iter().map(record_to_proto));
        if records.len() < expected {
            break;
        }
    }
    records
}

/// An outcome for a leader, without its records and its request ID.
pub(super) fn leader_outcome(
    kind: Type,
    delay_ms: Option<u32>,
    reason: &str,
) -> request::Acknowledge {
    let reason = FailureReason::new(reason);
    request::Acknowledge {
        r#type: kind.into(),
        delay_ms,
        reason: reason.as_ref().map_or("", FailureReason::as_str).to_owned(),
        ..request::Acknowledge::default()
    }
}

fn outcome_error(code: ErrorCode, message: &str) -> Option<v1::StreamError> {
    Some(v1::StreamError {
        retriable: false,
        ..stream_error(ErrorInfo::new(code, message))
    })
}

fn leader_lost() -> Option<v1::StreamError> {
    let message = "the partition's leader has changed or did not respond; unless the outcome is stored, the record \
                   will be delivered again";
    outcome_error(ErrorCode::NotLeaderOrFollower, message)
}

impl WorkCall {
    fn new(
        services: &GrpcServices,
        caller: &Caller,
        peer: Option<Peer>,
        member_id: &str,
        join: Join,
    ) -> Result<Self, ErrorInfo> {
        let topics = quorate_wire::subscription_from_proto(&join.topics)?;
        if join.max_records as usize > MAX_IDS {
            return Err(invalid_request(format!(
                "max_records is {}, but must be {MAX_IDS} or less",
                join.max_records
            )));
        }
        if join
            .start
            .is_some_and(|start| v1::Position::try_from(start).is_err())
        {
            return Err(invalid_request("start is not a valid position"));
        }

        let open = request::Open {
            group: join.group.clone(),
            member_id: member_id.to_owned(),
            topics: join.topics.clone(),
        };
        Ok(Self {
            caller: caller.clone(),
            peer,
            group: join.group,
            member_id: member_id.to_owned(),
            topics: join.topics,
            max_records: (join.max_records as usize).max(1),
            response_limit: response_limit(join.receive_limit_bytes),
            sessions: LeaderSessions::new(services, caller, open, topics),
            in_flight: InFlightRecords::default(),
            outbox: Outbox::default(),
            unanswered: BTreeMap::new(),
            unanswered_ids: 0,
            last_request_id: 0,
            joins_by: None,
            paused_until: None,
            is_draining: false,
            has_client_closed: false,
        })
    }

    /// Decides how the sessions end, and which error the client gets.
    fn finish(&mut self, result: Result<WorkEnd, ErrorInfo>) -> (SessionEnd, Option<ErrorInfo>) {
        // No record is to blame if this node ends the call, unless it cannot read the client's messages (Q16).
        let is_revoked = !self
            .caller
            .may(Operation::Read, Resource::group(&self.group));
        let end = match &result {
            _ if is_revoked => SessionEnd::Closed,
            Ok(WorkEnd::ClientLost) => SessionEnd::Lost,
            Err(error) if error.code == ErrorCode::InvalidRequest => SessionEnd::Lost,
            Ok(WorkEnd::ClientClosed | WorkEnd::NodeStopping) | Err(_) => SessionEnd::Closed,
        };
        let error = match result {
            Ok(WorkEnd::ClientClosed | WorkEnd::ClientLost) => None,
            Ok(WorkEnd::NodeStopping) => {
                // The worker is not to blame, so its records do not count as failed.
                for (session, records) in self.in_flight.take_locked() {
                    self.give_back(session, records);
                }
                Some(shutdown())
            }
            Err(error) => Some(error),
        };
        (end, error)
    }

    /// Opens the first sessions, and returns the notifications after which they must follow the leaders.
    async fn open_sessions(&mut self, services: &GrpcServices) -> watch::Receiver<()> {
        let leader_changes = services.peers().leader_changes();
        // This node's image may not have the topics yet.
        self.caller.newest_metadata().await;
        self.sessions.follow_leaders(|_| false);
        self.joins_by = Some(Instant::now() + OPEN_TIMEOUT);
        leader_changes
    }

    /// Handles the next response of a leader, change of the leaders, or timer. This is cancel safe.
    async fn next_event(
        &mut self,
        leader_changes: &mut watch::Receiver<()>,
    ) -> Result<(), ErrorInfo> {
        let deadlines = [self.joins_by, self.paused_until, self.sessions.deadline()];
        let deadline = deadlines.into_iter().flatten().min();
        let unanswered = &self.unanswered;
        let is_in_use = |session| {
            unanswered
                .values()
                .any(|outcomes| outcomes.session == session)
        };

        tokio::select! {
            biased;
            (session, result) = self.sessions.next() => self.on_response(session, result)?,
            Ok(()) = leader_changes.changed() => self.sessions.follow_leaders(is_in_use),
            () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => {
                self.sessions.on_deadline(is_in_use);
            }
        }
        Ok(())
    }

    async fn serve(
        &mut self,
        services: &GrpcServices,
        requests: &mut Messages<v1::WorkRequest>,
        responses: &mpsc::Sender<Outgoing>,
    ) -> Result<WorkEnd, ErrorInfo> {
        let mut leader_changes = self.open_sessions(services).await;
        let mut closed = pin!(responses.closed());
        loop {
            self.advance();
            if self.has_client_closed && self.unanswered.is_empty() && self.outbox.0.is_empty() {
                let is_canceled =
                    !self.in_flight.is_empty() && timeout(CANCEL_WAIT, closed).await.is_ok();
                return Ok(if is_canceled {
                    WorkEnd::ClientLost
                } else {
                    WorkEnd::ClientClosed
                });
            }

            let is_backlogged =
                self.outbox.0.len() >= MAX_OUTBOX || self.unanswered_ids >= MAX_UNANSWERED_IDS;
            let reads = self.joins_by.is_none() && !self.has_client_closed && !is_backlogged;

            tokio::select! {
                biased;
                () = &mut closed => return Ok(WorkEnd::ClientLost),
                Ok(permit) = responses.reserve(), if !self.outbox.0.is_empty() => {
                    if let Some(response) = self.outbox.0.pop_front() {
                        permit.send(response);
                    }
                }
                result = self.next_event(&mut leader_changes) => result?,
                message = requests.try_next(), if reads => match message {
                    Ok(Some(request)) => self.on_request(request)?,
                    Ok(None) => self.has_client_closed = true,
                    Err(status) => return Err(invalid_request(format!("the request cannot be read: {}", status.message()))),
                },
            }
        }
    }

    fn is_unresponsive(&self) -> bool {
        self.peer.as_ref().is_some_and(Peer::is_unresponsive)
    }

    fn protect_for(&self, duration: Duration) {
        if let Some(peer) = &self.peer {
            peer.protect_for(duration);
        }
    }

    /// The number of records that the worker may be sent now.
    fn room(&self) -> usize {
        let takes_records = !self.is_draining && !self.has_client_closed && !self.is_unresponsive();
        if takes_records && !self.in_flight.is_behind(Instant::now()) {
            self.max_records.saturating_sub(self.in_flight.len())
        } else {
            0
        }
    }

    fn advance(&mut self) {
        let now = Instant::now();
        if let Some(deadline) = self.joins_by {
            if now < deadline && !self.sessions.are_all_open() {
                return;
            }
            self.joins_by = None;
            let member_id = self.member_id.clone();
            let missing_topics = missing_topics(&self.caller, &self.topics);
            self.outbox.push(NodeMessage::Joined(work_response::Joined {
                member_id,
                missing_topics,
            }));
        }

        self.paused_until.take_if(|until| *until <= now);
        if self.is_unresponsive() {
            self.paused_until = Some(now + UNRESPONSIVE_WAIT);
        }
        // While the client does not read, more records would only wait on this node.
        let has_unread_records = self
            .outbox
            .0
            .iter()
            .any(|response| matches!(response.message, NodeMessage::Deliveries(_)));
        let room = self.room();
        if room > 0 && self.paused_until.is_none() && !has_unread_records {
            self.sessions.fetch(room as u32, FETCH_BYTES as u32);
        }
    }

    fn on_request(&mut self, request: v1::WorkRequest) -> Result<(), ErrorInfo> {
        let (ids, outcome) = match request.message {
            Some(ClientMessage::Accept(accept)) => {
                (accept.ids, leader_outcome(Type::Accept, None, ""))
            }
            Some(ClientMessage::Release(release)) => (
                release.ids,
                leader_outcome(Type::Release, release.delay_ms, &release.reason),
            ),
            Some(ClientMessage::Reject(reject)) => (
                reject.ids,
                leader_outcome(Type::Reject, None, &reject.reason),
            ),
            Some(ClientMessage::Renew(renew)) => (renew.ids, leader_outcome(Type::Renew, None, "")),
            Some(ClientMessage::Drain(_)) => {
                self.is_draining = true;
                self.outbox
                    .push(NodeMessage::Drained(work_response::Drained {}));
                return Ok(());
            }
            Some(ClientMessage::Join(_)) => {
                return Err(invalid_request("`join` can be sent only once"));
            }
            None => return Err(invalid_request("the message is empty")),
        };
        if ids.is_empty() || ids.len() > MAX_IDS {
            return Err(invalid_request(format!(
                "an outcome must have 1 to {MAX_IDS} ids, but this one has {}",
                ids.len()
            )));
        }

        self.on_outcome(ids, &outcome);
        Ok(())
    }

    /// Passes an outcome to the leaders. Each of the IDs gets one answer in the outbox.
    fn on_outcome(&mut self, ids: Vec<u64>, outcome: &request::Acknowledge) {
        let kind = outcome.r#type();
        let mut without_lock = Vec::new();
        let mut by_session = BTreeMap::<SessionId, (Vec<u64>, Vec<QueuedRecord>)>::new();
        for id in ids {
            let held = match kind {
                Type::Renew => self.in_flight.renew(id),
                _ => self.in_flight.remove(id),
            };
            match held.and_then(|held| Some((held.session?, held.record, held.lock_duration))) {
                Some((session, record, lock_duration)) => {
                    if kind == Type::Renew {
                        self.protect_for(lock_duration);
                    }
                    let (ids, records) = by_session.entry(session).or_default();
                    ids.push(id);
                    records.push(record);
                }
                None => without_lock.push(id),
            }
        }

        if !without_lock.is_empty() {
            let message = "this worker has no lock for the delivery: its lock has expired, it already has an \
                           outcome, or it was made to another worker";
            self.outbox.answer(
                without_lock,
                outcome_error(ErrorCode::InvalidRecordState, message),
            );
        }
        for (session, (ids, records)) in by_session {
            if let Some(request_id) = self.acknowledge(session, outcome.clone(), records) {
                self.unanswered_ids += ids.len();
                self.unanswered
                    .insert(request_id, UnansweredOutcomes { session, ids });
            } else {
                self.outbox.answer(ids, leader_lost());
            }
        }
    }

    /// Passes outcomes to a leader. Returns the ID of the request, or `None` if the session has ended.
    fn acknowledge(
        &mut self,
        session: SessionId,
        outcome: request::Acknowledge,
        records: Vec<QueuedRecord>,
    ) -> Option<u64> {
        self.last_request_id += 1;
        let request = request::Acknowledge {
            request_id: self.last_request_id,
            records,
            ..outcome
        };
        let is_sent = self.sessions.send(session, Request::Acknowledge(request));
        is_sent.then_some(self.last_request_id)
    }

    fn give_back(&self, session: SessionId, records: Vec<QueuedRecord>) {
        if !records.is_empty() {
            self.sessions
                .send(session, Request::Unsent(request::Return { records }));
        }
    }

    fn on_response(
        &mut self,
        session: SessionId,
        result: Result<Response, ErrorInfo>,
    ) -> Result<(), ErrorInfo> {
        match result {
            Ok(Response::Opened(_)) => {}
            Ok(Response::Fetched(fetched)) => self.on_fetched(session, fetched),
            Ok(Response::Acknowledged(answer)) => self.on_acknowledged(answer),
            // A busy worker keeps its locks at the other leaders, and the session is opened again later.
            Err(error)
                if error.code == ErrorCode::ShareSessionLimitReached
                    && self.in_flight.is_empty() =>
            {
                return Err(error);
            }
            Err(error)
                if error.code.is_retriable()
                    || error.code == ErrorCode::ShareSessionLimitReached =>
            {
                // The locks have ended with the session.
                self.in_flight.on_session_lost(session);
                let (lost, kept): (BTreeMap<_, _>, _) = std::mem::take(&mut self.unanswered)
                    .into_iter()
                    .partition(|(_, outcomes)| outcomes.session == session);
                self.unanswered = kept;
                for outcomes in lost.into_values() {
                    self.unanswered_ids -= outcomes.ids.len();
                    self.outbox.answer(outcomes.ids, leader_lost());
                }
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    fn on_fetched(&mut self, session: SessionId, fetched: response::Fetched) {
        if !self.in_flight.is_empty() {
            for record in records_of(&fetched) {
                self.in_flight.on_fetched(&record);
            }
        }
        self.deliver(session, fetched);
    }

    fn on_acknowledged(&mut self, answer: response::Acknowledged) {
        let Some(outcomes) = self.unanswered.remove(&answer.request_id) else {
            return;
        };
        self.unanswered_ids -= outcomes.ids.len();

        let mut ids: Vec<Option<u64>> = outcomes.ids.into_iter().map(Some).collect();
        for failure in answer.failures {
            let indexes = failure.indexes.iter();
            let failed = indexes.filter_map(|index| ids.get_mut(*index as usize)?.take());
            self.outbox.answer(failed.collect(), failure.error);
        }
        self.outbox
            .answer(ids.into_iter().flatten().collect(), None);
    }

    /// Sends as many of the fetched records as the worker has room for, and gives the others back.
    fn deliver(&mut self, session: SessionId, fetched: response::Fetched) {
        let mut room = self.room();
        let bytes = fetched
            .partitions
            .iter()
            .map(|partition| partition.batches.len())
            .sum();
        let budget = self.caller.logs().fetch_memory();
        let memory = budget.try_reserve_exact(bytes).map(Arc::new);
        if memory.is_none() && bytes > 0 {
            self.paused_until = Some(Instant::now() + MEMORY_WAIT);
            room = 0;
        }

        let lock_duration = Duration::from_millis(fetched.lock_duration_ms.into());
        let mut surplus = Vec::new();
        let mut too_large = Vec::new();
        let mut responses: Vec<(Vec<work_response::Delivery>, usize)> = Vec::new();
        for partition in fetched.partitions {
            let mut contents = if room > 0 {
                decode(partition.batches)
            } else {
                Vec::new()
            }
            .into_iter();
            let mut is_decoded = true;
            for (offset, delivery_count) in
                partition.offsets.into_iter().zip(partition.delivery_counts)
            {
                let record = QueuedRecord {
                    topic_id: partition.topic_id.clone(),
                    partition: partition.partition,
                    offset,
                };
                if room == 0 || !is_decoded {
                    surplus.push(record);
                    continue;
                }

                let mut delivery = work_response::Delivery {
                    id: 0,
                    topic: partition.topic.clone(),
                    partition: partition.partition,
                    record: contents.next(),
                    delivery_count,
                };
                let size = delivery.encoded_len() + DELIVERY_OVERHEAD;
                is_decoded = delivery.record.is_some();
                if !is_decoded || size > self.response_limit {
                    warn!(
                        topic = partition.topic,
                        partition = partition.partition,
                        offset,
                        worker = self.member_id,
                        "a record is too large for a worker, which counts as a failed delivery; raise its receive_limit_bytes"
                    );
                    too_large.push(record);
                    continue;
                }

                room -= 1;
                delivery.id = self.in_flight.insert(session, record, lock_duration);
                match responses.last_mut() {
                    Some((deliveries, total)) if *total + size <= self.response_limit => {
                        deliveries.push(delivery);
                        *total += size;
                    }
                    _ => responses.push((vec![delivery], size)),
                }
            }
        }

        self.give_back(session, surplus);
        if !too_large.is_empty() {
            let release = leader_outcome(
                Type::Release,
                None,
                "the record is too large for the worker",
            );
            self.acknowledge(session, release, too_large);
        }
        for (deliveries, _) in responses {
            self.protect_for(lock_duration);
            let lock_duration_ms = fetched.lock_duration_ms;
            self.outbox.0.push_back(Outgoing {
                message: NodeMessage::Deliveries(work_response::Deliveries {
                    deliveries,
                    lock_duration_ms,
                }),
                memory: memory.clone(),
            });
        }
    }
}
