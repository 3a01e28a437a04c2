//! The gRPC service that other members call.
//!
//! Invariant: Raft never receives a vote, entry or snapshot that comes from another cluster or from a replaced
//! process, or that is addressed to another member.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use futures::stream::BoxStream;
use openraft::errors::RaftError;
use openraft::raft::{StreamAppendError, StreamAppendResult};
use openraft::{ChangeMembers, Snapshot};
use quorate_macros::boxed_methods;
use quorate_metadata::MAX_SNAPSHOT_BYTES;
use quorate_proto::internal as proto;
use quorate_proto::internal::check_in_reply::Objection;
use quorate_proto::internal::propose_reply;
use quorate_proto::internal::raft_server::{Raft as RaftRpc, RaftServer};
use quorate_types::NodeId;
use tokio_util::task::task_tracker::TaskTrackerToken;
use tonic::{Request, Response, Status, Streaming};

use crate::codec;
use crate::codec::raft_json::{AsJson, SnapshotHead};
use crate::core::{ConfirmError, Core, Leader, WriteResult};
use crate::ids::{Peer, RaftId, TypeConfig};
use crate::membership::check_in::{
    explain_displacement, handle_check_in, note_own_duplicate, refuse_other_process,
};
use crate::membership::former_clusters::send_snapshot;
use crate::membership::other_clusters::Expectation;
use crate::membership::removal::refuse_removed;
use crate::network::append_stream::serve_appends;
use crate::network::peers::{MESSAGE_BYTES, cluster_id, raft_id, to_proto};
use crate::network::pulse_exchange;

/// Serves `quorate.internal.v1.Raft`.
#[derive(Clone)]
pub struct RaftService {
    pub(crate) core: Arc<Core>,
}

impl RaftService {
    /// The service for a tonic server, with the message size limits of the quorum.
    pub fn into_server(self) -> RaftServer<Self> {
        RaftServer::new(self)
            .max_decoding_message_size(MESSAGE_BYTES)
            .max_encoding_message_size(MESSAGE_BYTES)
    }

    /// Rejects the call if this member is stopping. Otherwise, returns a token that delays Raft's shutdown while it
    /// is held.
    fn begin_call(&self) -> Result<TaskTrackerToken, Status> {
        let call = self.core.calls.token();
        if self.core.calls.is_closed() {
            return Err(Status::unavailable("this node is stopping"));
        }
        Ok(call)
    }

    /// Checks the sender of a proposal or a read. It must be the current process of a member of this cluster.
    fn check_member(
        &self,
        sender: RaftId,
        cluster: Option<&[u8]>,
        process: Option<proto::Process>,
    ) -> Result<(), Status> {
        let peers = &self.core.peers;
        peers.require_same_cluster(sender.node, cluster_id(cluster)?)?;
        refuse_removed(&self.core, sender)?;
        refuse_other_process(&self.core, sender.node, process)?;
        if !peers.is_member(sender) {
            let why = format!("{sender} is not a member of the metadata quorum");
            return Err(Status::failed_precondition(why));
        }
        Ok(())
    }

    /// Checks the sender and receiver of a Raft RPC, and returns its payload.
    async fn check_request(&self, request: proto::RaftRequest) -> Result<Bytes, Status> {
        let peers = &self.core.peers;
        let sender = raft_id(request.sender.clone())?;
        let receiver = raft_id(request.receiver.clone())?;
        let cluster = cluster_id(request.cluster_id.as_deref())?;

        peers.refuse_other_cluster(sender.node, cluster, Expectation::Member(receiver.node))?;
        let me = self.core.me();
        if receiver != me {
            return Err(Status::failed_precondition(format!(
                "this call is for {receiver}, but {me} received it"
            )));
        }

        if !peers.admission.is_admitted() {
            // After all nodes have moved, the caller may be the only member that this process can find.
            peers
                .admission
                .add_contact(sender.node, &request.sender_address);
            peers.admission.wait_until_admitted().await?;
        }
        refuse_other_process(&self.core, sender.node, request.sender_process)?;

        let is_member = || {
            let membership = self.core.metrics().membership_config;
            membership.get_node(&sender).is_some()
        };
        self.core
            .peers
            .refuse_older_copies(sender, is_member, &request)?;

        self.core.note_address(sender, &request.sender_address);
        Ok(request.payload)
    }

    /// Records a conflict if an `Identify` request reveals one. The caller still gets a response, from which it
    /// detects the conflict too.
    fn note_conflicts(&self, request: &proto::IdentifyRequest) -> Result<(), Status> {
        let caller = NodeId::new(request.node_id);
        let cluster = cluster_id(request.cluster_id.as_deref())?;
        let expectation = match request.missing_voter {
            Some(node) => Expectation::MissingVoter(NodeId::new(node)),
            None => Expectation::AnyNode,
        };

        let peers = &self.core.peers;
        if peers
            .refuse_other_cluster(caller, cluster, expectation)
            .is_ok()
            && let Some(candidate) = &request.candidate
        {
            note_own_duplicate(&self.core, candidate);
        }
        Ok(())
    }

    /// The leader's address, or `None` if this node leads.
    fn remote_leader_address(&self) -> Result<Option<String>, Status> {
        if self.core.leadership.borrow().is_self {
            return Ok(None);
        }

        let leader = self
            .core
            .leader
            .borrow()
            .clone()
            .filter(|leader| leader.id != self.core.me());
        let no_leader =
            || Status::failed_precondition("this node does not know of a metadata leader");
        leader
            .map(|leader| Some(leader.address))
            .ok_or_else(no_leader)
    }

    /// Adds a member as an observer, or updates its address and `--controllers`.
    async fn add_or_update_member(&self, id: RaftId, peer: Peer) -> Result<(), Status> {
        let _one_change = self.core.membership_change.lock().await;
        if peer.address.is_empty() {
            return Err(Status::invalid_argument("a member needs an address"));
        }

        self.remove_other_directories(id).await?;

        let metrics = self.core.metrics();
        let membership = metrics.membership_config;
        if let Some(registered) = membership.get_node(&id) {
            if *registered == peer {
                let committed = metrics
                    .committed_membership_config
                    .get_node(&id)
                    .is_some_and(|committed| *committed == peer);
                let not_committed = || Status::aborted("its membership is not committed yet");
                return committed.then_some(()).ok_or_else(not_committed);
            }

            tracing::info!(%id, ?peer, was = ?registered, "a quorum member has changed");
            self.core.note_address(id, &peer.address);
            // A wrong address cannot split the quorum, because any other member that responds there rejects RPCs for
            // `id`.
            let change = ChangeMembers::SetNodes(BTreeMap::from([(id, peer)]));
            let retain_as_observers = true;
            let result = self
                .core
                .raft
                .change_membership(change, retain_as_observers)
                .await;
            return result.map(drop).map_err(membership_error);
        }

        tracing::info!(%id, address = peer.address, "adding an observer to the metadata quorum");
        let wait_until_caught_up = false;
        self.core
            .raft
            .add_learner(id, peer, wait_until_caught_up)
            .await
            .map_err(membership_error)?;
        Ok(())
    }

    /// Removes the observers that have the same node id as `id` but a different directory. No process is running on those
    /// directories. A voter is kept until `leader_duties` has made the new directory a voter in its place.
    async fn remove_other_directories(&self, id: RaftId) -> Result<(), Status> {
        let membership = self.core.metrics().membership_config;
        let outdated: BTreeSet<RaftId> = membership
            .membership()
            .non_write_voter_ids()
            .filter(|other| other.node == id.node && *other != id)
            .collect();
        if outdated.is_empty() {
            return Ok(());
        }

        let change = ChangeMembers::RemoveNodes(outdated);
        // Any change of the membership also finishes an interrupted change of voters, whose old voters must stay (I55).
        let retain_as_observers = true;
        let result = self
            .core
            .raft
            .change_membership(change, retain_as_observers)
            .await;
        result.map(drop).map_err(membership_error)
    }
}

fn refuse_join(why: String) -> Response<proto::JoinReply> {
    Response::new(proto::JoinReply {
        leader_address: None,
        refusal: Some(why),
    })
}

fn membership_error<E: std::error::Error>(error: RaftError<TypeConfig, E>) -> Status {
    Status::aborted(error.to_string())
}

fn unreadable(error: std::io::Error) -> Status {
    Status::invalid_argument(error.to_string())
}

fn raft_stopped(error: impl std::fmt::Display) -> Status {
    Status::unavailable(error.to_string())
}

fn reply<T: AsJson>(value: &T) -> Response<proto::RaftReply> {
    Response::new(proto::RaftReply {
        payload: codec::to_json(value).into(),
    })
}

impl RaftService {
    /// Handles one append or heartbeat of a stream.
    pub(crate) async fn append(
        self,
        request: proto::RaftRequest,
    ) -> Result<proto::RaftReply, Status> {
        let _call = self.begin_call()?;
        let matched = request.receiver_matched;
        let payload = self.check_request(request).await?;
        let append = codec::decode_append(payload).map_err(unreadable)?;
        let response = self
            .core
            .raft
            .append_entries(append)
            .await
            .map_err(raft_stopped)?;

        let response: StreamAppendResult<TypeConfig> = response.map_err(Into::into);
        if let Err(StreamAppendError::Conflict(missing)) = &response {
            self.core.peers.refuse_lost_entry(missing.index, matched)?;
        }
        Ok(reply(&response).into_inner())
    }
}

#[boxed_methods]
impl RaftRpc for RaftService {
    type AppendStreamStream = BoxStream<'static, Result<proto::RaftReply, Status>>;

    async fn append_stream(
        &self,
        request: Request<Streaming<proto::RaftRequest>>,
    ) -> Result<Response<Self::AppendStreamStream>, Status> {
        let service = self.clone();
        let append = move |request| service.clone().append(request);
        Ok(serve_appends(append, request, &self.core.cancel))
    }

    async fn vote(
        &self,
        request: Request<proto::RaftRequest>,
    ) -> Result<Response<proto::RaftReply>, Status> {
        let _call = self.begin_call()?;
        let payload = self.check_request(request.into_inner()).await?;
        let vote = codec::from_json(&payload).map_err(unreadable)?;
        Ok(reply(
            &self.core.raft.vote(vote).await.map_err(raft_stopped)?,
        ))
    }

    async fn pre_vote(
        &self,
        request: Request<proto::RaftRequest>,
    ) -> Result<Response<proto::RaftReply>, Status> {
        let _call = self.begin_call()?;
        let payload = self.check_request(request.into_inner()).await?;
        let vote = codec::from_json(&payload).map_err(unreadable)?;
        Ok(reply(
            &self.core.raft.pre_vote(vote).await.map_err(raft_stopped)?,
        ))
    }

    async fn transfer_leader(
        &self,
        request: Request<proto::RaftRequest>,
    ) -> Result<Response<proto::RaftReply>, Status> {
        let _call = self.begin_call()?;
        let payload = self.check_request(request.into_inner()).await?;
        let transfer = codec::from_json(&payload).map_err(unreadable)?;
        let response = self.core.raft.handle_transfer_leader(transfer).await;
        Ok(reply(&response.map_err(raft_stopped)?))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<proto::SnapshotChunk>>,
    ) -> Result<Response<proto::RaftReply>, Status> {
        let mut chunks = request.into_inner();
        let first = chunks.message().await?;
        let head = first
            .and_then(|chunk| chunk.head)
            .ok_or_else(|| Status::invalid_argument("a snapshot must begin with its head"))?;
        let payload = self.check_request(head).await?;
        let head: SnapshotHead = codec::from_json(&payload).map_err(unreadable)?;

        if head.length > MAX_SNAPSHOT_BYTES {
            return Err(Status::invalid_argument("the snapshot is too large"));
        }

        let length = head.length as usize;
        let mut data = BytesMut::new();
        while let Some(chunk) = chunks.message().await? {
            data.extend_from_slice(&chunk.data);
            if data.len() > length {
                break;
            }
        }
        if data.len() != length {
            return Err(Status::data_loss(format!(
                "the snapshot has {} bytes instead of {length}",
                data.len()
            )));
        }

        let snapshot = Snapshot {
            meta: head.meta,
            snapshot: data.freeze(),
        };
        let _call = self.begin_call()?;
        let response = self
            .core
            .raft
            .install_full_snapshot(head.vote, snapshot)
            .await;
        Ok(reply(&response.map_err(raft_stopped)?.vote))
    }

    async fn propose(
        &self,
        request: Request<proto::ProposeRequest>,
    ) -> Result<Response<proto::ProposeReply>, Status> {
        let _call = self.begin_call()?;
        let proposal = request.into_inner();
        let sender = raft_id(proposal.sender)?;
        self.check_member(
            sender,
            proposal.cluster_id.as_deref(),
            proposal.sender_process,
        )?;

        // Once committed, an unreadable envelope would stop every node.
        quorate_metadata::Envelope::decode(&proposal.envelope)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;

        match self.core.write(proposal.envelope).await {
            WriteResult::Applied { outcomes, index } => Ok(Response::new(proto::ProposeReply {
                index: index.get(),
                result: Some(propose_reply::Result::Outcomes(outcomes)),
            })),
            WriteResult::NotLeader(leader) => Ok(Response::new(proto::ProposeReply {
                index: 0,
                result: Some(propose_reply::Result::NotLeader(not_leader(leader))),
            })),
            WriteResult::NotWritten(reason) => Err(Status::failed_precondition(reason)),
            WriteResult::Unknown(reason) => Err(Status::aborted(reason)),
        }
    }

    async fn read_index(
        &self,
        request: Request<proto::ReadIndexRequest>,
    ) -> Result<Response<proto::ReadIndexReply>, Status> {
        let _call = self.begin_call()?;
        let read = request.into_inner();
        let sender = raft_id(read.sender)?;
        self.check_member(sender, read.cluster_id.as_deref(), read.sender_process)?;
        match self.core.confirm_read_index().await {
            Ok(index) => Ok(Response::new(proto::ReadIndexReply { index: index.get() })),
            Err(error @ ConfirmError::NotLeader) => {
                Err(Status::failed_precondition(error.to_string()))
            }
            Err(error @ ConfirmError::Failed(_)) => Err(Status::unavailable(error.to_string())),
        }
    }

    async fn join(
        &self,
        request: Request<proto::JoinRequest>,
    ) -> Result<Response<proto::JoinReply>, Status> {
        let _call = self.begin_call()?;
        let join = request.into_inner();
        let id = raft_id(join.sender.clone())?;
        let cluster = cluster_id(join.cluster_id.as_deref())?;
        self.core.peers.require_same_cluster(id.node, cluster)?;
        refuse_removed(&self.core, id)?;
        if let Some(why) = explain_displacement(&self.core, id.node, join.sender_process) {
            return Ok(refuse_join(why));
        }
        // A node on an outdated copy of its directory, such as a restored backup, may remain the leader until the other
        // voters elect a new one. It must not accept its own join request in the meantime.
        self.core.peers.check_can_participate().await?;
        if let Some(address) = self.remote_leader_address()? {
            return Ok(Response::new(proto::JoinReply {
                leader_address: Some(address),
                refusal: None,
            }));
        }

        // Two processes with the same node id may each have passed the check for duplicates (the check-in) with different
        // members. The leader therefore repeats it, and decides between them.
        let check_in = proto::CheckInRequest {
            sender: join.sender,
            sender_process: join.sender_process,
            address: join.address.clone(),
            admitted: true,
            ..proto::CheckInRequest::default()
        };
        let response = match handle_check_in(&self.core, &check_in).await?.objection {
            Some(Objection::Refusal(why)) => refuse_join(why),
            Some(Objection::Wait(why)) => return Err(Status::aborted(why)),
            None => {
                let controllers = join.controllers.into_iter();
                let peer = Peer {
                    address: join.address,
                    controllers: controllers
                        .map(|(node, address)| (NodeId::new(node), address))
                        .collect(),
                };
                self.add_or_update_member(id, peer).await?;
                Response::new(proto::JoinReply::default())
            }
        };

        // A leader that has been replaced never learns of the next term, because the voters reject its calls. Without this
        // confirmation, it would accept its own join request and refuse that of its replacement (M32).
        let confirmed = self.core.confirm_read_index().await;
        confirmed.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(response)
    }

    async fn check_in(
        &self,
        request: Request<proto::CheckInRequest>,
    ) -> Result<Response<proto::CheckInReply>, Status> {
        let _call = self.begin_call()?;
        let check_in = request.into_inner();
        // A process that has moved to another member's former address reaches itself when it calls that member.
        if check_in.sender == Some(to_proto(self.core.me()))
            && check_in.sender_process == Some(self.core.peers.process())
        {
            return Err(Status::failed_precondition(
                "this process has called itself",
            ));
        }

        let reply = handle_check_in(&self.core, &check_in);
        let reply = self.core.cancel.run_until_cancelled(reply).await;
        let reply = reply.ok_or_else(|| Status::unavailable("this node is stopping"))??;
        Ok(Response::new(reply))
    }

    async fn identify(
        &self,
        request: Request<proto::IdentifyRequest>,
    ) -> Result<Response<proto::IdentifyReply>, Status> {
        let _call = self.begin_call()?;
        if self.core.failure.borrow().is_some() {
            return Err(Status::unavailable("this node is stopping"));
        }
        self.note_conflicts(&request.into_inner())?;

        // Spawn a task so that the query completes even if the caller disconnects. Otherwise openraft logs an error
        // because its response has no receiver.
        let raft = self.core.raft.clone();
        let initialized = tokio::spawn(async move { raft.is_initialized().await })
            .await
            .map_err(raft_stopped)?
            .map_err(raft_stopped)?;

        let former_clusters = self.core.peers.former_clusters().into_iter();
        let knows_leader = self.core.leader.borrow().is_some();
        Ok(Response::new(proto::IdentifyReply {
            former_cluster_ids: former_clusters
                .map(|id| Bytes::copy_from_slice(id.as_bytes()))
                .collect(),
            has_leader: knows_leader && self.core.outage.lock().is_none(),
            id: Some(to_proto(self.core.me())),
            cluster_id: self.core.peers.cluster_bytes(),
            pristine: !initialized,
            incarnation_start: self.core.config.incarnation.start,
            incarnation_random: self.core.config.incarnation.random,
            older_copy: self.core.peers.age.is_older_copy(),
            admitted: self.core.peers.admission.is_admitted(),
        }))
    }

    type FetchSnapshotStream = BoxStream<'static, Result<proto::FetchSnapshotReply, Status>>;

    async fn fetch_snapshot(
        &self,
        _request: Request<proto::FetchSnapshotRequest>,
    ) -> Result<Response<Self::FetchSnapshotStream>, Status> {
        let _call = self.begin_call()?;
        Ok(Response::new(send_snapshot(&self.core).await?))
    }

    type HoldStream = BoxStream<'static, Result<proto::HoldReply, Status>>;

    /// Sends nothing. The call breaks when this process ends, which tells the other voters to probe it
    /// (see `failover`).
    async fn hold(
        &self,
        request: Request<proto::HoldRequest>,
    ) -> Result<Response<Self::HoldStream>, Status> {
        raft_id(request.into_inner().sender)?;
        let token = self.core.cancel.clone();
        let silence = futures::stream::unfold(token, |cancel| async move {
            cancel.cancelled().await;
            None
        });
        Ok(Response::new(Box::pin(silence)))
    }

    async fn pulse(
        &self,
        request: Request<Streaming<proto::PulseMessage>>,
    ) -> Result<Response<proto::PulseReply>, Status> {
        let receiving = pulse_exchange::receive(&self.core, request.into_inner());
        let result = self.core.cancel.run_until_cancelled(receiving).await;
        result.unwrap_or(Ok(()))?;
        Ok(Response::new(proto::PulseReply {}))
    }
}

fn not_leader(leader: Option<Leader>) -> propose_reply::NotLeader {
    propose_reply::NotLeader {
        leader: leader.as_ref().map(|leader| to_proto(leader.id)),
        address: leader.map(|leader| leader.address).unwrap_or_default(),
    }
}
