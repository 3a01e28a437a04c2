//! A worker's sessions at the leaders of its partitions, and the order in which they are asked for records (Q13).
//!
//! Leaders that had records are asked in turn, one at a time and without waiting, so that the worker gets no more than it
//! has room for. At a leader that had none, a fetch waits. If that returns records when there is no room, they go back.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::time::Duration;

use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use quorate_gateway::{Caller, Retry};
use quorate_proto::internal::WorkerSessionRequest;
use quorate_proto::internal::worker_session_request::{self as request, Message as Request};
use quorate_proto::internal::worker_session_response::Message as Response;
use quorate_queue::SessionEnd;
use quorate_types::{Endpoint, ErrorCode, NodeId, PartitionId, TopicName, TopicPartition};
use quorate_wire::ErrorInfo;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use tokio_stream::StreamMap;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Status;

use super::session;
use crate::forwarding::peers::{NODE_FENCED, forward_error};
use crate::messages::Messages;
use crate::services::GrpcServices;

/// How long a fetch without a wait keeps the other leaders from being asked.
const TURN_TIMEOUT: Duration = Duration::from_millis(100);
/// The pause before a failed session is opened again.
const REOPEN_DELAY: Duration = Duration::from_millis(100);
/// How long a closing worker waits for its sessions to end.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Identifies a session within its call. IDs are never used again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub(super) struct SessionId(u64);

struct LeaderSession {
    node: NodeId,
    /// Unbounded, because the call limits its fetches and its unanswered outcomes.
    requests: mpsc::UnboundedSender<WorkerSessionRequest>,
    is_open: bool,
    is_fetching: bool,
    /// Whether the last fetch returned records.
    had_records: bool,
}

impl LeaderSession {
    fn send(&self, message: Request) {
        // If the session has ended, its responses report that.
        let _ended = self.requests.send(WorkerSessionRequest {
            message: Some(message),
        });
    }
}

pub(super) struct LeaderSessions {
    services: GrpcServices,
    caller: Caller,
    open: request::Open,
    topics: BTreeSet<TopicName>,
    sessions: BTreeMap<SessionId, LeaderSession>,
    /// Every stream ends with an error.
    responses: StreamMap<SessionId, BoxStream<'static, Result<Response, ErrorInfo>>>,
    last_id: SessionId,
    last_asked: SessionId,
    /// The session whose fetch must end before the next leader is asked, and the limit for that.
    turn: Option<(SessionId, Instant)>,
    /// When the sessions are next compared with the leaders, if one is missing or is no longer needed.
    check_at: Option<Instant>,
}

impl LeaderSessions {
    pub(super) fn new(
        services: &GrpcServices,
        caller: &Caller,
        open: request::Open,
        topics: BTreeSet<TopicName>,
    ) -> Self {
        Self {
            services: services.clone(),
            caller: caller.clone(),
            open,
            topics,
            sessions: BTreeMap::new(),
            responses: StreamMap::new(),
            last_id: SessionId::default(),
            last_asked: SessionId::default(),
            turn: None,
            check_at: None,
        }
    }

    /// Opens a session at each leader that has none, and closes those at other nodes unless `is_in_use`.
    pub(super) fn follow_leaders(&mut self, is_in_use: impl Fn(SessionId) -> bool) {
        let image = self.caller.metadata();
        let mut leaders = BTreeSet::new();
        for topic in self
            .topics
            .iter()
            .filter_map(|name| image.topic_by_name(name))
        {
            let first = TopicPartition::new(topic.id, PartitionId::ZERO);
            let partitions = image
                .partitions()
                .range(first..)
                .take(topic.partitions as usize);
            leaders.extend(partitions.filter_map(|(_, registration)| registration.leader));
        }

        self.check_at = None;
        let mut obsolete = Vec::new();
        for (id, session) in &self.sessions {
            if leaders.remove(&session.node) {
                continue;
            }
            if is_in_use(*id) {
                self.check_at = Some(Instant::now() + REOPEN_DELAY);
            } else {
                obsolete.push(*id);
            }
        }
        for id in obsolete {
            self.remove(id);
        }

        for broker in leaders.into_iter().filter_map(|node| image.broker(node)) {
            self.open_session(broker.node, &broker.internal);
        }
    }

    fn open_session(&mut self, node: NodeId, address: &Endpoint) {
        let (sender, receiver) = mpsc::unbounded_channel();
        let requests = UnboundedReceiverStream::new(receiver);
        let responses: Messages<_> = if node == self.services.me() {
            session::serve(self.caller.clone(), requests)
        } else {
            let peers = self.services.peers();
            let call = peers.worker_session(address, requests, self.caller.login());
            stream::once(call)
                .try_flatten()
                .take_until(peers.fenced(address))
                .boxed()
        };

        let end = stream::once(async { Err(Status::unavailable(NODE_FENCED)) });
        let responses = responses.chain(end).map(|result| match result {
            Ok(response) => response.message.ok_or_else(|| {
                ErrorInfo::new(
                    ErrorCode::UnknownServerError,
                    "the leader's response is empty",
                )
            }),
            Err(status) => Err(forward_error(&status).into_leader_error(Retry::Safe).into()),
        });

        let session = LeaderSession {
            node,
            requests: sender,
            is_open: false,
            is_fetching: false,
            had_records: true,
        };
        session.send(Request::Open(self.open.clone()));
        self.last_id.0 += 1;
        self.sessions.insert(self.last_id, session);
        self.responses.insert(self.last_id, responses.boxed());
    }

    fn remove(&mut self, id: SessionId) {
        self.sessions.remove(&id);
        self.responses.remove(&id);
        self.turn.take_if(|(session, _)| *session == id);
    }

    /// Whether every session has responded to its first message.
    pub(super) fn are_all_open(&self) -> bool {
        self.check_at.is_none() && self.sessions.values().all(|session| session.is_open)
    }

    /// Sends a request. Returns `false` if the session has ended.
    pub(super) fn send(&self, id: SessionId, message: Request) -> bool {
        self.sessions
            .get(&id)
            .map(|session| session.send(message))
            .is_some()
    }

    /// Sends the fetches that are due.
    pub(super) fn fetch(&mut self, max_records: u32, max_bytes: u32) {
        if self.turn.is_some() {
            return;
        }

        let idle = self
            .sessions
            .iter()
            .filter(|(_, session)| session.is_open && !session.is_fetching);
        let mut ids: Vec<SessionId> = idle.map(|(id, _)| *id).collect();
        let asked = ids.partition_point(|id| *id <= self.last_asked);
        ids.rotate_left(asked);

        let is_only_choice = ids.len() == 1;
        for id in ids {
            let Some(session) = self.sessions.get_mut(&id) else {
                continue;
            };
            let waits = is_only_choice || !session.had_records;
            session.is_fetching = true;
            session.send(Request::Fetch(request::Fetch {
                max_records,
                max_bytes,
                waits,
            }));
            if !waits {
                self.last_asked = id;
                self.turn = Some((id, Instant::now() + TURN_TIMEOUT));
                return;
            }
        }
    }

    /// When [`Self::on_deadline`] must be called.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.turn
            .map(|(_, until)| until)
            .into_iter()
            .chain(self.check_at)
            .min()
    }

    pub(super) fn on_deadline(&mut self, is_in_use: impl Fn(SessionId) -> bool) {
        let now = Instant::now();
        self.turn.take_if(|(_, until)| *until <= now);
        if self.check_at.is_some_and(|at| at <= now) {
            self.follow_leaders(is_in_use);
        }
    }

    /// Waits for the next response of any session. A session that fails is removed, and is opened again later.
    pub(super) async fn next(&mut self) -> (SessionId, Result<Response, ErrorInfo>) {
        let Some((id, result)) = self.responses.next().await else {
            return pending().await;
        };

        match (&result, self.sessions.get_mut(&id)) {
            (Ok(Response::Opened(_)), Some(session)) => session.is_open = true,
            (Ok(Response::Fetched(fetched)), Some(session)) => {
                session.is_fetching = false;
                session.had_records = !fetched.partitions.is_empty();
                self.turn.take_if(|(session, _)| *session == id);
            }
            (Err(_), _) => {
                self.remove(id);
                self.check_at.get_or_insert(Instant::now() + REOPEN_DELAY);
            }
            _ => {}
        }
        (id, result)
    }

    /// Ends all sessions, and waits briefly until the leaders have handled their last requests.
    pub(super) async fn close(mut self, end: SessionEnd) {
        for session in self.sessions.values() {
            session.send(Request::Close(request::Close {
                is_fetching: session.is_fetching,
                is_worker_lost: end == SessionEnd::Lost,
            }));
        }
        let _slow = timeout(CLOSE_TIMEOUT, async {
            while self.responses.next().await.is_some() {}
        })
        .await;
    }
}
