//! Connections to the other members of the quorum. Each address has one channel, for Raft and
//! control calls only, so that a heartbeat never waits behind data. HTTP/2 keepalive detects a dead
//! connection long before TCP would.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use parking_lot::Mutex;
use quorate_metadata::MetadataImage;
use quorate_net::{Conn, Connector, Reached};
use quorate_proto::internal as proto;
use quorate_proto::internal::raft_client::RaftClient;
use quorate_types::{ClusterId, DirectoryId, Endpoint, Incarnation, NodeId};
use tokio::sync::Notify;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::addresses::Addresses;
use crate::config::QuorumConfig;
use crate::conflicts::Conflicts;
use crate::directory_age::DirectoryAge;
use crate::ids::{Membership, RaftId};
use crate::standing::Standing;
use crate::view::View;

/// Enough for two round trips between nodes that are far apart.
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(2);
/// Two refused connections this far apart mean that the process is gone. It must be short: a
/// stopped container loses its address about 50 ms after its process, and then nothing refuses
/// connections.
const PROBE_INTERVAL: Duration = Duration::from_millis(10);
const MAX_PROBES: u32 = 10;
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// The limit of a message between members. An append has about 1 MiB, or up to 13 MiB if it ends
/// with the largest possible entry.
pub(crate) const MESSAGE_BYTES: usize = 16 << 20;

/// Far more members than a quorum has with its observers.
const MAX_SILENT: usize = 1_024;

pub(crate) type Client = RaftClient<Channel>;

/// The addresses and connections of the other members, and this node's own identity. Cheap to
/// clone.
#[derive(Clone)]
pub(crate) struct Peers {
    me: RaftId,
    config: Arc<QuorumConfig>,
    view: Arc<View>,
    pub(crate) age: Arc<DirectoryAge>,
    pub(crate) standing: Arc<Standing>,
    pub(crate) conflicts: Arc<Conflicts>,
    addresses: Arc<Mutex<Addresses>>,
    connector: Arc<Connector>,
    /// Members whose last call failed. Logged once, until they answer again.
    silent: Arc<Mutex<BTreeSet<RaftId>>>,
    /// Notified when a call has failed, because the member may have moved.
    pub(crate) call_failed: Arc<Notify>,
}

/// The member that answers at an address.
#[derive(Debug, Clone)]
pub(crate) struct Identity {
    pub(crate) id: RaftId,
    pub(crate) cluster: Option<ClusterId>,
    /// It has neither a log nor a vote.
    pub(crate) pristine: bool,
    /// It does not vote, because its data directory is an older copy of itself.
    pub(crate) older_copy: bool,
    pub(crate) incarnation: Incarnation,
    /// The process has passed its check-in (M32).
    pub(crate) admitted: bool,
}

impl Peers {
    pub(crate) fn new(config: QuorumConfig, view: Arc<View>) -> Self {
        Self {
            me: config.raft_id(),
            age: Arc::new(DirectoryAge::new(config.seen)),
            connector: Arc::new(Connector::between_nodes(&config.tls)),
            config: Arc::new(config),
            view,
            standing: Arc::default(),
            conflicts: Arc::default(),
            addresses: Arc::default(),
            silent: Arc::default(),
            call_failed: Arc::default(),
        }
    }

    pub(crate) fn me(&self) -> RaftId {
        self.me
    }

    pub(crate) fn image(&self) -> Arc<MetadataImage> {
        self.view.image()
    }

    /// The cluster that this node belongs to. `None` until a new cluster has its id.
    pub(crate) fn cluster(&self) -> Option<ClusterId> {
        self.view.image().cluster_id().or(self.config.cluster_id)
    }

    pub(crate) fn cluster_bytes(&self) -> Option<Bytes> {
        self.cluster()
            .map(|id| Bytes::copy_from_slice(id.as_bytes()))
    }

    /// This process as its calls name it.
    pub(crate) fn process(&self) -> proto::Process {
        let incarnation = self.config.incarnation;
        let epoch = &self.standing.epoch;
        if epoch.get().is_none()
            && let Some(broker) = self.image().broker(self.me.node)
            && broker.incarnation == incarnation
        {
            epoch.get_or_init(|| broker.epoch);
        }

        proto::Process {
            incarnation_start: incarnation.start,
            incarnation_random: incarnation.random,
            broker_epoch: epoch.get().map(|epoch| epoch.get()),
        }
    }

    /// Fails if this process must not send or receive Raft calls: it is not admitted (M32), or its directory is an
    /// older copy (M2).
    pub(crate) async fn may_take_part(&self) -> Result<(), Status> {
        self.standing.wait_until_admitted().await?;
        self.age.refuse_older()
    }

    /// Whether the newest membership that this node knows has this member.
    pub(crate) fn is_member(&self, id: RaftId) -> bool {
        self.addresses.lock().is_member(id)
    }

    /// Where other nodes reach this one.
    pub(crate) fn own_address(&self) -> String {
        self.config.advertise.to_string()
    }

    /// The address to dial. `registered` is the one in the membership, for a member that
    /// [`Self::update_membership`] has not seen yet.
    pub(crate) fn address_of(&self, member: RaftId, registered: &str) -> String {
        let addresses = self.addresses.lock();
        addresses.of(member).unwrap_or(registered).to_owned()
    }

    /// Notes that a member has called from this address or answered there. Returns whether the
    /// address to dial has changed.
    pub(crate) fn note_address(&self, member: RaftId, address: &str) -> bool {
        let moved = self.addresses.lock().note_address(member, address);
        if moved {
            tracing::info!(%member, address, "a quorum member has moved to another address");
        }
        moved
    }

    /// Looks for silent members at their other known addresses. Returns whether it found one.
    pub(crate) async fn find_silent_members(&self) -> bool {
        let silent: Vec<RaftId> = self.silent.lock().iter().copied().collect();
        let alternatives = |member: RaftId| {
            let listed = self
                .config
                .controllers
                .iter()
                .find(|(node, _)| *node == member.node)
                .map(|(_, endpoint)| endpoint.to_string());
            let addresses = self
                .addresses
                .lock()
                .alternatives(member, listed.as_deref());
            addresses.into_iter().map(move |address| (member, address))
        };
        let asked = silent
            .into_iter()
            .flat_map(alternatives)
            .map(|(member, address)| async move {
                self.identify(&address)
                    .await
                    .is_ok_and(|identity| identity.id == member)
                    && self.note_address(member, &address)
            });
        join_all(asked).await.contains(&true)
    }

    /// A client for the member at `address`. Connects on the first call.
    pub(crate) fn client(&self, address: &str) -> Result<Client, Status> {
        let invalid = |why: &dyn Display| Status::invalid_argument(format!("{address}: {why}"));
        let endpoint: Endpoint = address.parse().map_err(|why| invalid(&why))?;
        let opened = self.connector.channel(&endpoint);
        let channel = opened.map_err(|why| invalid(&why))?;
        Ok(RaftClient::new(channel)
            .max_decoding_message_size(MESSAGE_BYTES)
            .max_encoding_message_size(MESSAGE_BYTES))
    }

    /// Notes whether a call of Raft's failed. Logs one line when a member stops answering and one
    /// when it answers again. openraft would log every failed call, ten a second while a member is
    /// down.
    pub(crate) fn on_call_ended(&self, member: RaftId, address: &str, failed: Option<&Status>) {
        let mut silent = self.silent.lock();
        match failed {
            Some(status) => {
                self.call_failed.notify_one();
                if silent.len() < MAX_SILENT && silent.insert(member) {
                    let why = status.message();
                    tracing::warn!(%member, address, why, "a quorum member is not responding");
                }
            }
            None => {
                if silent.remove(&member) {
                    tracing::info!(%member, address, "the quorum member is responding again");
                }
            }
        }
    }

    /// Learns the members' addresses, and forgets former members.
    pub(crate) fn update_membership(&self, membership: &Membership) {
        self.addresses.lock().update_membership(membership);
        let is_member = |id: &RaftId| membership.get_node(id).is_some();
        self.silent.lock().retain(is_member);
    }

    /// Asks the member at `address` for its id and state.
    pub(crate) async fn identify(&self, address: &str) -> Result<Identity, Status> {
        self.identify_with(address, self.introduction()).await
    }

    /// A request that names only this node and its cluster.
    pub(crate) fn introduction(&self) -> proto::IdentifyRequest {
        proto::IdentifyRequest {
            node_id: self.me.node.get(),
            cluster_id: self.cluster_bytes(),
            ..proto::IdentifyRequest::default()
        }
    }

    /// [`Self::identify`] with a request that says why this node asks.
    pub(crate) async fn identify_with(
        &self,
        address: &str,
        request: proto::IdentifyRequest,
    ) -> Result<Identity, Status> {
        let mut client = self.client(address)?;
        let call = client.identify(request);
        let reply = within(IDENTIFY_TIMEOUT, call).await?.into_inner();
        Ok(Identity {
            id: raft_id(reply.id)?,
            cluster: cluster_id(reply.cluster_id.as_deref())?,
            pristine: reply.pristine,
            older_copy: reply.older_copy,
            incarnation: Incarnation {
                start: reply.incarnation_start,
                random: reply.incarnation_random,
            },
            admitted: reply.admitted,
        })
    }
}

/// Fails with `deadline_exceeded` if the call takes longer than `limit`.
pub(crate) async fn within<T>(
    limit: Duration,
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    match tokio::time::timeout(limit, call).await {
        Ok(result) => result,
        Err(_) => Err(Status::deadline_exceeded(format!(
            "no response within {limit:?}"
        ))),
    }
}

/// Whether the process at `address` is gone, which two refused connections prove. Silence proves
/// nothing. A process that is ending may break its connections before it closes its listener, so
/// this tries [`MAX_PROBES`] times.
pub(crate) async fn process_is_gone(address: &str) -> bool {
    let Ok(endpoint) = address.parse() else {
        return false;
    };
    let mut refused = 0;
    for _ in 0..MAX_PROBES {
        match Conn::probe(&endpoint, PROBE_TIMEOUT).await {
            Reached::Refused if refused == 1 => return true,
            Reached::Refused => refused += 1,
            Reached::Accepted => refused = 0,
            Reached::Silent => return false,
        }
        tokio::time::sleep(PROBE_INTERVAL).await;
    }
    false
}

pub(crate) fn to_proto(id: RaftId) -> proto::RaftId {
    proto::RaftId {
        node_id: id.node.get(),
        directory_id: Bytes::copy_from_slice(id.directory.as_bytes()),
    }
}

pub(crate) fn raft_id(received: Option<proto::RaftId>) -> Result<RaftId, Status> {
    let id = received.ok_or_else(|| Status::invalid_argument("a member's id is missing"))?;
    Ok(RaftId {
        node: NodeId::new(id.node_id),
        directory: DirectoryId::from_slice(&id.directory_id)
            .ok_or_else(|| Status::invalid_argument("a directory id must have 16 bytes"))?,
    })
}

pub(crate) fn cluster_id(bytes: Option<&[u8]>) -> Result<Option<ClusterId>, Status> {
    let read = |bytes| {
        ClusterId::from_slice(bytes)
            .ok_or_else(|| Status::invalid_argument("a cluster id must have 16 bytes"))
    };
    bytes.map(read).transpose()
}

/// Whether a call that failed with this status certainly had no effect: the member rejected it, or
/// the connection was refused.
pub(crate) fn had_no_effect(status: &Status) -> bool {
    if matches!(
        status.code(),
        Code::FailedPrecondition
            | Code::InvalidArgument
            | Code::Unimplemented
            | Code::AlreadyExists
    ) {
        return true;
    }
    let mut cause = std::error::Error::source(status);
    while let Some(error) = cause {
        if let Some(io_error) = error.downcast_ref::<io::Error>() {
            return io_error.kind() == io::ErrorKind::ConnectionRefused;
        }
        cause = error.source();
    }
    false
}
