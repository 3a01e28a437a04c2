//! Connections to the other members of the quorum. Each address has one channel that carries only Raft and control
//! RPCs, so that a heartbeat never waits behind data. HTTP/2 keepalive detects a dead connection long before TCP
//! would.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use parking_lot::Mutex;
use quorate_metadata::MetadataImage;
use quorate_net::{Channel, Conn, Connector, ExpectedCluster, Reached};
use quorate_proto::internal as proto;
use quorate_proto::internal::raft_client::RaftClient;
use quorate_types::{ClusterId, DirectoryId, Endpoint, Incarnation, NodeId};
use tokio::sync::{Notify, watch};
use tonic::{Code, Status};

use crate::config::QuorumConfig;
use crate::ids::{Membership, Metrics, RaftId, Vote};
use crate::membership::admission::AdmissionState;
use crate::membership::conflicts::{ConflictKind, Conflicts};
use crate::membership::directory_age::DirectoryAge;
use crate::network::addresses::Addresses;
use crate::view::View;

/// Allows for two round trips between distant nodes.
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(2);
/// Two refused connections this far apart mean that the process is gone. The interval must be short, because a
/// stopped container loses its address about 50 ms after its process exits, and connections then time out instead.
const PROBE_INTERVAL: Duration = Duration::from_millis(10);
const MAX_PROBES: u32 = 10;
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum size of a message between members. An append is usually at most about 1 MiB, but up to 13 MiB if it
/// ends with the largest possible entry.
pub(crate) const MESSAGE_BYTES: usize = 16 << 20;

/// Bounds the set of unresponsive members. Far more than any quorum has, including its observers.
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
    pub(crate) admission: Arc<AdmissionState>,
    pub(crate) conflicts: Arc<Conflicts>,
    addresses: Arc<Mutex<Addresses>>,
    /// Set while this node is the leader.
    progress: Arc<Mutex<Option<MatchedIndexes>>>,
    own_cluster: Arc<OwnCluster>,
    connector: Arc<Connector>,
    /// The members whose last call failed. A failure is logged only when a member enters this set.
    silent: Arc<Mutex<BTreeSet<RaftId>>>,
    /// Notified when a call has failed, because the member may have moved.
    pub(crate) call_failed: Arc<Notify>,
    /// Set to an explanation when another node reports that this node's cluster was recovered (OPS-31).
    pub(crate) recovered: watch::Sender<Option<String>>,
}

/// The cluster that this node's calls are meant for.
struct OwnCluster {
    view: Arc<View>,
    /// The ID in the data directory.
    stored_id: Option<ClusterId>,
    conflicts: Arc<Conflicts>,
}

impl std::fmt::Debug for OwnCluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.id().fmt(f)
    }
}

impl ExpectedCluster for OwnCluster {
    fn id(&self) -> Option<ClusterId> {
        self.view.image().cluster_id().or(self.stored_id)
    }

    fn on_wrong_address(&self, node: NodeId, why: String) {
        self.conflicts
            .note(ConflictKind::WrongAddress, node, why + ".");
    }
}

/// The last log index that each member has acknowledged to the leader with this vote.
struct MatchedIndexes {
    vote: Vote,
    by_member: BTreeMap<RaftId, u64>,
}

/// The identity and state that a member reports in response to `Identify`.
#[derive(Debug, Clone)]
pub(crate) struct Identity {
    pub(crate) id: RaftId,
    pub(crate) cluster: Option<ClusterId>,
    /// The member has neither a log nor a vote.
    pub(crate) is_pristine: bool,
    /// The member does not vote, because its data directory is an older copy of itself, such as a restored backup.
    pub(crate) older_copy: bool,
    pub(crate) incarnation: Incarnation,
    /// The process has passed its check-in, which confirms that no other process runs with its node id (M32).
    pub(crate) admitted: bool,
    /// The clusters from which the member's cluster was recovered (OPS-31).
    pub(crate) former_clusters: Vec<ClusterId>,
    /// The member knows of an active controller.
    pub(crate) has_leader: bool,
}

impl Peers {
    pub(crate) fn new(config: QuorumConfig, view: Arc<View>) -> Self {
        let conflicts = Arc::<Conflicts>::default();
        let own_cluster = Arc::new(OwnCluster {
            view: Arc::clone(&view),
            stored_id: config.cluster_id,
            conflicts: Arc::clone(&conflicts),
        });
        let connector = Connector::between_nodes(&config.tls).expecting(own_cluster.clone());

        Self {
            me: config.raft_id(),
            age: Arc::new(DirectoryAge::new(config.seen)),
            own_cluster,
            connector: Arc::new(connector),
            config: Arc::new(config),
            view,
            admission: Arc::default(),
            conflicts,
            addresses: Arc::default(),
            progress: Arc::default(),
            silent: Arc::default(),
            call_failed: Arc::default(),
            recovered: watch::Sender::new(None),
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
        self.own_cluster.id()
    }

    /// Creates a connector with connections of its own, for calls to other nodes of this cluster.
    pub(crate) fn new_connector(&self) -> Connector {
        Connector::between_nodes(&self.config.tls).expecting(self.own_cluster.clone())
    }

    pub(crate) fn cluster_bytes(&self) -> Option<Bytes> {
        self.cluster()
            .map(|id| Bytes::copy_from_slice(id.as_bytes()))
    }

    /// The identity of this process that is sent with its RPCs.
    pub(crate) fn process(&self) -> proto::Process {
        let incarnation = self.config.incarnation;
        let epoch = &self.admission.epoch;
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
    pub(crate) async fn check_can_participate(&self) -> Result<(), Status> {
        self.admission.wait_until_admitted().await?;
        self.age.check_not_older_copy()
    }

    /// Whether `id` is in the latest membership that this node knows.
    pub(crate) fn is_member(&self, id: RaftId) -> bool {
        self.addresses.lock().is_member(id)
    }

    /// Records what the members have acknowledged, if this node is the leader.
    pub(crate) fn update_progress(&self, metrics: &Metrics) {
        *self.progress.lock() = metrics
            .replication
            .as_ref()
            .map(|replication| MatchedIndexes {
                vote: metrics.vote,
                by_member: replication
                    .iter()
                    .filter_map(|(id, matched)| Some((*id, matched.as_ref()?.index)))
                    .collect(),
            });
    }

    /// The last index that `member` is known to have acknowledged to this node under `vote`. Acknowledgments of earlier
    /// terms do not count, because another leader may have truncated those entries.
    pub(crate) fn matched_index(&self, member: RaftId, vote: Vote) -> Option<u64> {
        let progress = self.progress.lock();
        let progress = progress.as_ref().filter(|progress| progress.vote == vote)?;
        progress.by_member.get(&member).copied()
    }

    /// Where other nodes reach this one.
    pub(crate) fn own_address(&self) -> String {
        self.config.advertise.to_string()
    }

    /// The address to dial. Falls back to `registered`, the address in the membership, for a member that
    /// [`Self::update_membership`] has not seen yet.
    pub(crate) fn address_of(&self, member: RaftId, registered: &str) -> String {
        let addresses = self.addresses.lock();
        addresses.of(member).unwrap_or(registered).to_owned()
    }

    /// Records that a member has called from this address or responded there. Returns whether the address to dial has
    /// changed.
    pub(crate) fn note_address(&self, member: RaftId, address: &str) -> bool {
        let has_moved = self.addresses.lock().note_address(member, address);
        if has_moved {
            tracing::info!(%member, address, "a quorum member has moved to another address");
        }
        has_moved
    }

    /// Looks for the members whose last call failed at their other known addresses. Returns whether it found any.
    pub(crate) async fn find_moved_members(&self) -> bool {
        let silent: Vec<RaftId> = self.silent.lock().iter().copied().collect();
        let alternatives = |member: RaftId| {
            let configured = self
                .config
                .controllers
                .iter()
                .find(|(node, _)| *node == member.node)
                .map(|(_, endpoint)| endpoint.to_string());
            let addresses = self
                .addresses
                .lock()
                .alternatives(member, configured.as_deref());
            addresses.into_iter().map(move |address| (member, address))
        };

        let probe = |(member, address): (RaftId, String)| async move {
            let identity = self.identify(member.node, &address).await;
            let is_there = identity.is_ok_and(|identity| identity.id == member);
            is_there && self.note_address(member, &address)
        };
        let probes = silent.into_iter().flat_map(alternatives).map(probe);
        join_all(probes).await.contains(&true)
    }

    /// A client for `address`, at which `node` is expected if it is known. Connects on the first call.
    pub(crate) fn client(&self, node: Option<NodeId>, address: &str) -> Result<Client, Status> {
        let invalid = |why: &dyn Display| Status::invalid_argument(format!("{address}: {why}"));
        let endpoint: Endpoint = address.parse().map_err(|why| invalid(&why))?;
        let channel = self
            .connector
            .channel(&endpoint, node)
            .map_err(|why| invalid(&why))?;
        Ok(RaftClient::new(channel)
            .max_decoding_message_size(MESSAGE_BYTES)
            .max_encoding_message_size(MESSAGE_BYTES))
    }

    /// Records the result of a Raft RPC. Logs one line when a member stops responding and one when it recovers,
    /// whereas openraft would log every failed call, ten per second.
    pub(crate) fn on_call_ended(&self, member: RaftId, address: &str, error: Option<&Status>) {
        let mut silent = self.silent.lock();
        match error {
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

    /// Updates the members' addresses, and forgets former members.
    pub(crate) fn update_membership(&self, membership: &Membership) {
        self.addresses.lock().update_membership(membership);
        let is_member = |id: &RaftId| membership.get_node(id).is_some();
        self.silent.lock().retain(is_member);
    }

    /// Asks the member at `address` for its id and state. It may be another one than the expected `node`.
    pub(crate) async fn identify(&self, node: NodeId, address: &str) -> Result<Identity, Status> {
        self.identify_with(node, address, self.identify_request())
            .await
    }

    /// An `Identify` request that carries only this node's id and cluster.
    pub(crate) fn identify_request(&self) -> proto::IdentifyRequest {
        proto::IdentifyRequest {
            node_id: self.me.node.get(),
            cluster_id: self.cluster_bytes(),
            ..proto::IdentifyRequest::default()
        }
    }

    /// Like [`Self::identify`], with a custom request that can include the reason for asking.
    pub(crate) async fn identify_with(
        &self,
        node: NodeId,
        address: &str,
        request: proto::IdentifyRequest,
    ) -> Result<Identity, Status> {
        let mut client = self.client(Some(node), address)?;
        let call = client.identify(request);
        let reply = within(IDENTIFY_TIMEOUT, call).await?.into_inner();

        let identity = Identity::from_reply(reply)?;
        if let Some(why) = identity.explain_if_recovered(self.cluster(), address) {
            self.recovered.send_replace(Some(why));
        }
        Ok(identity)
    }
}

impl Identity {
    pub(crate) fn from_reply(reply: proto::IdentifyReply) -> Result<Self, Status> {
        let former_ids = reply.former_cluster_ids.iter();
        let former_clusters = former_ids.filter_map(|id| ClusterId::from_slice(id));

        Ok(Self {
            former_clusters: former_clusters.collect(),
            id: raft_id(reply.id)?,
            cluster: cluster_id(reply.cluster_id.as_deref())?,
            is_pristine: reply.pristine,
            older_copy: reply.older_copy,
            incarnation: Incarnation {
                start: reply.incarnation_start,
                random: reply.incarnation_random,
            },
            admitted: reply.admitted,
            has_leader: reply.has_leader,
        })
    }

    /// If this member, which responded at `address`, belongs to a recovery of the cluster `ours`, returns the reason
    /// why the nodes of `ours` must stop.
    pub(crate) fn explain_if_recovered(
        &self,
        ours: Option<ClusterId>,
        address: &str,
    ) -> Option<String> {
        let ours = ours?;
        let current = self.cluster?;
        let is_recovered = self.former_clusters.contains(&ours);
        is_recovered.then(|| explain_recovery(ours, current, address))
    }
}

/// Explains to the operator why a node of the cluster `former` stops. A node of `current` runs at `address`.
pub(crate) fn explain_recovery(former: ClusterId, current: ClusterId, address: &str) -> String {
    format!(
        "this node belongs to cluster {former}, which has been recovered as cluster {current}. To add this node to it, \
         run `quorate recover --join {address}`, or start the node with an empty data directory"
    )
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

/// Whether the process at `address` is gone, which two consecutive refused connections prove. A timeout proves
/// nothing. An exiting process may break its connections before it closes its listener, so this probes up to
/// [`MAX_PROBES`] times. A process that `is_connected` to this node is not gone, whatever its address says.
pub(crate) async fn process_is_gone(address: &str, is_connected: impl Fn() -> bool) -> bool {
    let Ok(endpoint) = address.parse() else {
        return false;
    };

    let mut refusals = 0;
    for _ in 0..MAX_PROBES {
        match Conn::probe(&endpoint, PROBE_TIMEOUT).await {
            Reached::Refused if refusals > 0 && !is_connected() => return true,
            Reached::Refused => refusals += 1,
            Reached::Accepted => refusals = 0,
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

pub(crate) fn raft_id(id: Option<proto::RaftId>) -> Result<RaftId, Status> {
    let id = id.ok_or_else(|| Status::invalid_argument("a member's id is missing"))?;
    Ok(RaftId {
        node: NodeId::new(id.node_id),
        directory: DirectoryId::from_slice(&id.directory_id)
            .ok_or_else(|| Status::invalid_argument("a directory id must have 16 bytes"))?,
    })
}

pub(crate) fn cluster_id(bytes: Option<&[u8]>) -> Result<Option<ClusterId>, Status> {
    let parse = |bytes| {
        ClusterId::from_slice(bytes)
            .ok_or_else(|| Status::invalid_argument("a cluster id must have 16 bytes"))
    };
    bytes.map(parse).transpose()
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
