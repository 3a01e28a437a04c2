//! Sends openraft's RPCs to other members over gRPC. Every RPC identifies its sender and its receiver.
//!
//! Every failure is reported as `Unreachable`, which makes openraft back off. Otherwise it would retry in a busy
//! loop.

mod addresses;
pub(crate) mod append_stream;
pub(crate) mod peers;
pub(crate) mod pulse_exchange;
pub(crate) mod pulse_senders;
pub(crate) mod service;

use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, StreamAppendResult,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{OptionalSend, Snapshot};
use quorate_proto::internal as proto;
use tonic::{Code, Response, Status};

use crate::codec;
use crate::codec::raft_json::{AsJson, SnapshotHead};
use crate::ids::{Peer, RaftId, TypeConfig, Vote};
use crate::membership::former_clusters::is_recovered;
use crate::membership::other_clusters::refusing_cluster;
use crate::network::append_stream::Appender;
use crate::network::peers::{Client, Peers, to_proto, within};

/// Long enough for a follower whose disk is slow for a moment. openraft has its own, shorter limit
/// for heartbeats.
const APPEND_TIMEOUT: Duration = Duration::from_secs(2);
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(120);
const SNAPSHOT_CHUNK_BYTES: usize = 256 << 10;

type SnapshotOf = openraft::alias::SnapshotOf<TypeConfig, Bytes>;

/// Creates a [`PeerConnection`] for each member that openraft calls.
pub(crate) struct Network(pub(crate) Peers);

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = PeerConnection;

    async fn new_client(&mut self, target: RaftId, node: &Peer) -> PeerConnection {
        PeerConnection {
            peers: self.0.clone(),
            target,
            registered: node.address.clone(),
            appender: Appender::default(),
        }
    }
}

/// A client for Raft RPCs to one member.
pub(crate) struct PeerConnection {
    peers: Peers,
    target: RaftId,
    /// Its address in the membership when the connection was created.
    registered: String,
    appender: Appender,
}

fn unreachable(status: &Status) -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::from_string(status))
}

impl PeerConnection {
    fn request(&self, payload: Vec<u8>) -> proto::RaftRequest {
        let (sender_seen, receiver_seen) = self.peers.seen_indexes(self.target);
        proto::RaftRequest {
            sender: Some(to_proto(self.peers.me())),
            receiver: Some(to_proto(self.target)),
            cluster_id: self.peers.cluster_bytes(),
            payload: payload.into(),
            sender_seen,
            receiver_seen,
            receiver_matched: None,
            sender_address: self.peers.own_address(),
            sender_process: Some(self.peers.process()),
        }
    }

    async fn call<R, F>(
        &self,
        limit: Duration,
        payload: Vec<u8>,
        call: impl FnOnce(Client, proto::RaftRequest) -> F,
    ) -> Result<R, RPCError<TypeConfig>>
    where
        R: AsJson,
        F: Future<Output = Result<Response<proto::RaftReply>, Status>>,
    {
        let address = self.peers.address_of(self.target, &self.registered);
        // A failure here is local, so it is not recorded against the target member.
        let permission = self.peers.check_can_participate().await;
        permission.map_err(|status| unreachable(&status))?;

        let sending = async {
            let client = self.peers.client(Some(self.target.node), &address)?;
            within(limit, call(client, self.request(payload))).await
        };
        self.on_reply(&address, sending.await.map(Response::into_inner))
    }

    /// Decodes a reply, and records whether the member responded.
    fn on_reply<R: AsJson>(
        &self,
        address: &str,
        reply: Result<proto::RaftReply, Status>,
    ) -> Result<R, RPCError<TypeConfig>> {
        let result = reply.and_then(|reply| {
            codec::from_json(&reply.payload).map_err(|error| Status::internal(error.to_string()))
        });

        let error = result.as_ref().err();
        if let Some(status) = error {
            self.on_refusal(address, status);
        }
        self.peers.on_call_ended(self.target, address, error);
        result.map_err(|status| unreachable(&status))
    }

    /// Handles a rejection that concerns the identity of this process or of the receiver.
    fn on_refusal(&self, address: &str, status: &Status) {
        let peers = &self.peers;
        match status.code() {
            // The receiver found that this node's directory is outdated, such as a restored backup.
            Code::DataLoss => peers.age.mark_older(status.message().to_owned()),
            // The receiver knows another process or data directory for this node id.
            Code::AlreadyExists => {
                peers.admission.add_contact(self.target.node, address);
                peers.admission.recheck_needed.notify_one();
            }
            _ if is_recovered(status) => {
                let why = status.message().to_owned();
                peers.recovered.send_replace(Some(why));
            }
            _ => {
                peers.note_if_foreign(self.target.node, address, refusing_cluster(status));
            }
        }
    }

    async fn send_snapshot(&self, vote: Vote, snapshot: SnapshotOf) -> Result<Vote, Status> {
        let Snapshot {
            meta,
            snapshot: data,
        } = snapshot;
        self.peers.check_can_participate().await?;

        let length = data.len() as u64;
        let head = SnapshotHead { vote, meta, length };
        let first = proto::SnapshotChunk {
            head: Some(self.request(codec::to_json(&head))),
            data: Bytes::new(),
        };
        let data_chunks = futures::stream::unfold(data, |mut rest| async move {
            let chunk = proto::SnapshotChunk {
                head: None,
                data: rest.split_to(rest.len().min(SNAPSHOT_CHUNK_BYTES)),
            };
            (!chunk.data.is_empty()).then_some((chunk, rest))
        });
        let chunks = futures::stream::iter([first]).chain(data_chunks);

        let address = self.peers.address_of(self.target, &self.registered);
        let mut client = self.peers.client(Some(self.target.node), &address)?;
        let reply = within(SNAPSHOT_TIMEOUT, client.install_snapshot(chunks)).await?;
        codec::from_json(&reply.into_inner().payload)
            .map_err(|error| Status::internal(error.to_string()))
    }
}

impl RaftNetworkV2<TypeConfig> for PeerConnection {
    type SnapshotData = Bytes;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        let message = proto::RaftRequest {
            receiver_matched: self.peers.matched_index(self.target, request.vote),
            ..self.request(codec::encode_append(&request))
        };
        let address = self.peers.address_of(self.target, &self.registered);
        let sending = async {
            self.peers.check_can_participate().await?;
            let append = self
                .appender
                .append(&self.peers, self.target.node, &address, message);
            within(APPEND_TIMEOUT, append).await
        };
        let reply = sending.await;
        let result: StreamAppendResult<TypeConfig> = self.on_reply(&address, reply)?;
        Ok(result.map_err(Into::into))
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.call(
            option.hard_ttl(),
            codec::to_json(&request),
            |mut client, message| async move { client.vote(message).await },
        )
        .await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.call(
            option.hard_ttl(),
            codec::to_json(&request),
            |mut client, message| async move { client.pre_vote(message).await },
        )
        .await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: SnapshotOf,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            result = self.send_snapshot(vote, snapshot) => match result {
                Ok(vote) => Ok(SnapshotResponse::new(vote)),
                Err(status) => Err(unreachable(&status).into()),
            },
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.call(
            option.hard_ttl(),
            codec::to_json(&request),
            |mut client, message| async move { client.transfer_leader(message).await },
        )
        .await
    }
}
