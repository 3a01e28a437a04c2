//! The network between voters. [`InterceptedService`] passes each call on, refuses it, or loses it
//! or its answer, and records votes and leaders.

use std::collections::HashMap;
use std::sync::Arc;

use openraft::raft::{VoteRequest, VoteResponse};
use parking_lot::Mutex;
use quorate_macros::boxed_methods;
use quorate_proto::internal as proto;
use quorate_proto::internal::raft_server::Raft as RaftRpc;
use quorate_types::NodeId;
use tokio::sync::watch;
use tonic::{Request, Response, Status, Streaming};

use super::record::Record;
use crate::codec;
use crate::ids::{RaftId, TypeConfig};
use crate::network::append_stream::serve_appends;
use crate::network::service::RaftService;

/// What happens to a call between nodes that are cut off.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cut {
    Refused,
    /// It gets lost, so that the caller waits for an answer.
    Swallowed,
    /// It is executed, but the answer gets lost.
    AnswerLost,
}

#[derive(Debug, Default)]
pub(crate) struct FaultyNetwork {
    /// By caller and receiver. Other calls pass.
    cuts: Mutex<HashMap<(NodeId, NodeId), Cut>>,
    /// The random part of the incarnation of a frozen process.
    frozen: watch::Sender<Option<u64>>,
    /// The same for an isolated process.
    isolated: Mutex<Option<u64>>,
}

impl FaultyNetwork {
    pub(crate) fn cut(&self, from: NodeId, to: NodeId, how: Cut) {
        self.cuts.lock().insert((from, to), how);
    }

    /// Holds all calls from and to a process until [`Self::heal`].
    pub(crate) fn freeze(&self, process_id: u64) {
        self.frozen.send_replace(Some(process_id));
    }

    /// Refuses all calls from and to a process until [`Self::heal`]. Unlike a frozen process, it never receives them.
    pub(crate) fn isolate(&self, process_id: u64) {
        *self.isolated.lock() = Some(process_id);
    }

    /// Waits while the process is frozen, and fails if it is isolated.
    async fn reach(&self, process_id: u64) -> Result<(), Status> {
        let mut frozen = self.frozen.subscribe();
        drop(frozen.wait_for(|id| *id != Some(process_id)).await);

        if *self.isolated.lock() == Some(process_id) {
            return Err(Status::unavailable("isolated by the test"));
        }
        Ok(())
    }

    pub(crate) fn heal(&self) {
        self.isolated.lock().take();
        self.frozen.send_replace(None);
        self.cuts.lock().clear();
    }

    fn cut_between(&self, from: NodeId, to: NodeId) -> Option<Cut> {
        self.cuts.lock().get(&(from, to)).copied()
    }
}

#[derive(Clone)]
pub(crate) struct InterceptedService {
    pub(crate) inner: RaftService,
    pub(crate) me: RaftId,
    pub(crate) net: Arc<FaultyNetwork>,
    pub(crate) record: Arc<Record>,
}

fn node_of(sender: Option<&proto::RaftId>) -> NodeId {
    NodeId::new(sender.map_or(0, |id| id.node_id))
}

impl InterceptedService {
    async fn reach_receiver(&self) -> Result<(), Status> {
        let process_id = self.inner.core.config.incarnation.random;
        self.net.reach(process_id).await
    }

    async fn pass<T>(
        &self,
        from: NodeId,
        process: Option<proto::Process>,
        call: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        if let Some(process) = process {
            self.net.reach(process.incarnation_random).await?;
        }
        self.reach_receiver().await?;

        match self.net.cut_between(from, self.me.node) {
            None => call.await,
            Some(Cut::Refused) => Err(Status::unavailable("cut off by the test")),
            Some(Cut::Swallowed) => std::future::pending().await,
            Some(Cut::AnswerLost) => {
                let _lost = call.await;
                std::future::pending().await
            }
        }
    }
}

macro_rules! pass {
    ($self:ident, $request:ident, $method:ident) => {{
        let from = node_of($request.get_ref().sender.as_ref());
        let process = $request.get_ref().sender_process;
        $self
            .pass(from, process, $self.inner.$method($request))
            .await
    }};
}

impl InterceptedService {
    async fn append(self, request: proto::RaftRequest) -> Result<proto::RaftReply, Status> {
        if let Ok(append) = codec::decode_append(request.payload.clone()) {
            let leader = append.vote.leader_id;
            self.record.on_leader(leader.term, leader.voted_for);
        }

        let from = node_of(request.sender.as_ref());
        let process = request.sender_process;
        self.pass(from, process, self.inner.clone().append(request))
            .await
    }
}

#[boxed_methods]
impl RaftRpc for InterceptedService {
    type AppendStreamStream = <RaftService as RaftRpc>::AppendStreamStream;

    async fn append_stream(
        &self,
        request: Request<Streaming<proto::RaftRequest>>,
    ) -> Result<Response<Self::AppendStreamStream>, Status> {
        let service = self.clone();
        let append = move |request| service.clone().append(request);
        Ok(serve_appends(append, request, &self.inner.core.cancel))
    }

    async fn vote(
        &self,
        request: Request<proto::RaftRequest>,
    ) -> Result<Response<proto::RaftReply>, Status> {
        let from = node_of(request.get_ref().sender.as_ref());
        let process = request.get_ref().sender_process;
        let vote_request: Result<VoteRequest<TypeConfig>, _> =
            codec::from_json(&request.get_ref().payload);
        let answered = async {
            let reply = self.inner.vote(request).await?;
            let vote_response: Result<VoteResponse<TypeConfig>, _> =
                codec::from_json(&reply.get_ref().payload);
            if let (Ok(asked), Ok(answer)) = (vote_request, vote_response)
                && answer.vote_granted
            {
                let candidate = asked.vote.leader_id;
                self.record
                    .on_vote(self.me, candidate.term, candidate.voted_for);
            }
            Ok(reply)
        };
        self.pass(from, process, answered).await
    }

    async fn pre_vote(
        &self,
        request: Request<proto::RaftRequest>,
    ) -> Result<Response<proto::RaftReply>, Status> {
        pass!(self, request, pre_vote)
    }

    async fn transfer_leader(
        &self,
        request: Request<proto::RaftRequest>,
    ) -> Result<Response<proto::RaftReply>, Status> {
        pass!(self, request, transfer_leader)
    }

    /// Always passes: a snapshot names its sender only in its first message.
    async fn install_snapshot(
        &self,
        request: Request<Streaming<proto::SnapshotChunk>>,
    ) -> Result<Response<proto::RaftReply>, Status> {
        self.inner.install_snapshot(request).await
    }

    async fn propose(
        &self,
        request: Request<proto::ProposeRequest>,
    ) -> Result<Response<proto::ProposeReply>, Status> {
        pass!(self, request, propose)
    }

    async fn read_index(
        &self,
        request: Request<proto::ReadIndexRequest>,
    ) -> Result<Response<proto::ReadIndexReply>, Status> {
        pass!(self, request, read_index)
    }

    async fn join(
        &self,
        request: Request<proto::JoinRequest>,
    ) -> Result<Response<proto::JoinReply>, Status> {
        pass!(self, request, join)
    }

    async fn check_in(
        &self,
        request: Request<proto::CheckInRequest>,
    ) -> Result<Response<proto::CheckInReply>, Status> {
        pass!(self, request, check_in)
    }

    async fn identify(
        &self,
        request: Request<proto::IdentifyRequest>,
    ) -> Result<Response<proto::IdentifyReply>, Status> {
        self.reach_receiver().await?;
        self.inner.identify(request).await
    }

    type FetchSnapshotStream = <RaftService as RaftRpc>::FetchSnapshotStream;

    async fn fetch_snapshot(
        &self,
        request: Request<proto::FetchSnapshotRequest>,
    ) -> Result<Response<Self::FetchSnapshotStream>, Status> {
        self.inner.fetch_snapshot(request).await
    }

    type HoldStream = <RaftService as RaftRpc>::HoldStream;

    async fn hold(
        &self,
        request: Request<proto::HoldRequest>,
    ) -> Result<Response<Self::HoldStream>, Status> {
        let from = node_of(request.get_ref().sender.as_ref());
        self.pass(from, None, self.inner.hold(request)).await
    }

    /// Never passes, so that only Raft's timers replace a silent leader.
    async fn pulse(
        &self,
        _request: Request<Streaming<proto::PulseMessage>>,
    ) -> Result<Response<proto::PulseReply>, Status> {
        Err(Status::unavailable("these tests have no pulses"))
    }
}
