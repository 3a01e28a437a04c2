//! Members of a quorum in this process, each with its own directory, port and server.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_metadata::{Command, MetadataImage, Outcome};
use quorate_types::{ClusterId, DirectoryId, Endpoint, Incarnation, NodeId, RaftIndex};
use tempfile::TempDir;
use tokio::net::{TcpListener, TcpSocket};
use tokio::runtime::{Builder, Runtime};
use tokio_util::sync::CancellationToken;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tower::util::MapRequestLayer;

use crate::store::snapshot_policy::SnapshotPolicy;
use crate::{Quorum, QuorumConfig, QuorumError, QuorumHandle, RaftService};

/// Far longer than any step takes, even on a busy machine.
pub(crate) const TEST_TIMEOUT: Duration = Duration::from_secs(30);

/// A member over its restarts.
pub(crate) struct Member {
    pub(crate) node: NodeId,
    pub(crate) address: SocketAddr,
    pub(crate) directory: DirectoryId,
    pub(crate) cluster_id: Option<ClusterId>,
    dir: TempDir,
    starts: u64,
    pub(crate) snapshot_every_bytes: u64,
    /// The paths of the calls that it has received.
    pub(crate) calls: Arc<Mutex<Vec<String>>>,
    /// Keeps the port until the first start.
    reserved: Option<TcpListener>,
    running: Option<Running>,
}

struct Running {
    quorum: Quorum,
    /// Runs the server. Dropping it breaks the connections.
    server: Runtime,
}

fn listen(address: SocketAddr) -> TcpListener {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind(address).unwrap();
    socket.listen(1024).unwrap()
}

fn free_address() -> SocketAddr {
    // Every test with members gets here first, and all of them share one process.
    quorate_os::raise_open_file_limit().unwrap();

    let port = quorate_net::free_ports("127.0.0.1", 1).unwrap();
    SocketAddr::from(([127, 0, 0, 1], port))
}

pub(crate) fn endpoint(address: SocketAddr) -> Endpoint {
    Endpoint {
        host: address.ip().to_string(),
        port: address.port(),
    }
}

pub(crate) type Controllers = Vec<(NodeId, Endpoint)>;

impl Member {
    pub(crate) fn new(node: u32) -> Self {
        let listener = listen(free_address());
        Self {
            node: NodeId::new(node),
            address: listener.local_addr().unwrap(),
            directory: DirectoryId::from(uuid::Uuid::new_v4()),
            cluster_id: None,
            dir: tempfile::tempdir().unwrap(),
            starts: 0,
            snapshot_every_bytes: 64 << 20,
            calls: Arc::default(),
            reserved: Some(listener),
            running: None,
        }
    }

    pub(crate) fn path(&self) -> PathBuf {
        self.dir.path().join("metadata")
    }

    /// Gives the member another address. Call this while it is down.
    pub(crate) fn relocate(&mut self) {
        // A listener that does not answer yet would delay the start of the other members.
        self.address = free_address();
    }

    /// Replaces the disk by an empty one.
    pub(crate) fn wipe(&mut self) {
        self.dir = tempfile::tempdir().unwrap();
        self.directory = DirectoryId::from(uuid::Uuid::new_v4());
        self.cluster_id = None;
    }

    pub(crate) async fn start(&mut self, controllers: &Controllers) {
        self.try_start(controllers).await.unwrap();
    }

    pub(crate) async fn try_start(&mut self, controllers: &Controllers) -> Result<(), QuorumError> {
        self.starts += 1;
        let config = QuorumConfig {
            tls: quorate_net::tls::NodeTls::default(),
            node: self.node,
            directory: self.directory,
            incarnation: Incarnation {
                start: self.starts,
                random: u64::from(self.node.get()),
            },
            cluster_id: self.cluster_id,
            seen: Some(RaftIndex::ZERO),
            data_directory: std::sync::Weak::new(),
            path: self.path(),
            controllers: controllers.clone(),
            advertise: endpoint(self.address),
            heartbeat: Duration::from_millis(100),
            election_min: Duration::from_millis(500),
            election_max: Duration::from_millis(1000),
            session_timeout: Duration::from_secs(3),
            snapshots: SnapshotPolicy {
                every_entries: 100,
                every_bytes: self.snapshot_every_bytes,
                keep_entries: 10,
            },
        };
        let quorum = Quorum::start(config, CancellationToken::new()).await?;
        let bound = self.reserved.take().unwrap_or_else(|| listen(self.address));
        let service = quorum.service.clone().into_server();
        let socket = bound.into_std().unwrap();
        let server = Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let calls = Arc::clone(&self.calls);
        let on_call = move |request: http::Request<tonic::body::Body>| {
            calls.lock().push(request.uri().path().to_owned());
            request
        };
        server.spawn(async move {
            let listener = TcpListener::from_std(socket).unwrap();
            let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
            Server::builder()
                .layer(MapRequestLayer::new(on_call))
                .add_service(service)
                .serve_with_incoming(incoming)
                .await
                .unwrap();
        });
        self.running = Some(Running { quorum, server });
        Ok(())
    }

    pub(crate) fn is_running(&self) -> bool {
        self.running.is_some()
    }

    pub(crate) fn handle(&self) -> QuorumHandle {
        self.running.as_ref().unwrap().quorum.handle.clone()
    }

    /// The service that other members call.
    pub(crate) fn service(&self) -> RaftService {
        self.running.as_ref().unwrap().quorum.service.clone()
    }

    /// Ends the member like a killed process: it hands nothing over, and its connections break.
    pub(crate) async fn kill(&mut self) {
        let Running { quorum, server } = self.running.take().unwrap();
        self.cluster_id = quorum.handle.image().cluster_id();
        server.shutdown_background();
        quorum.shutdown().await;
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        if let Some(running) = self.running.take() {
            running.server.shutdown_background();
        }
    }
}

pub(crate) fn controllers(members: &[Member]) -> Controllers {
    members
        .iter()
        .map(|member| (member.node, endpoint(member.address)))
        .collect()
}

/// Starts three voters, and waits until they have a cluster id.
pub(crate) async fn start_three() -> (Vec<Member>, Controllers) {
    let mut members: Vec<Member> = (1..=3).map(Member::new).collect();
    let list = controllers(&members);
    for member in &mut members {
        member.start(&list).await;
    }
    for member in &members {
        wait_for_cluster(&member.handle()).await;
    }
    (members, list)
}

pub(crate) async fn wait_for_cluster(handle: &QuorumHandle) {
    let mut images = handle.images();
    let has_id = images.wait_for(|image| image.cluster_id().is_some());
    tokio::time::timeout(TEST_TIMEOUT, has_id)
        .await
        .expect("a cluster id")
        .unwrap();
}

/// Waits until every running member can propose and knows the current addresses of all voters.
pub(crate) async fn wait_until_all_found(members: &[Member]) {
    let mut addresses: Vec<String> = members.iter().map(|m| m.address.to_string()).collect();
    addresses.sort();
    let until = tokio::time::Instant::now() + TEST_TIMEOUT;
    for member in members.iter().filter(|member| member.is_running()) {
        allocate(&member.handle()).await;
        loop {
            let voters = member.handle().describe().voters;
            let mut dialled: Vec<String> = voters.into_iter().map(|v| v.address).collect();
            dialled.sort();
            if dialled == addresses {
                break;
            }
            assert!(
                tokio::time::Instant::now() < until,
                "member {} dials {dialled:?} instead of {addresses:?}",
                member.node
            );
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
}

/// Waits for a leader, and returns its position in `members`.
pub(crate) async fn leader(members: &[Member]) -> usize {
    let until = tokio::time::Instant::now() + TEST_TIMEOUT;
    loop {
        let leads =
            |member: &Member| member.is_running() && member.handle().leadership().borrow().is_self;
        if let Some(leader) = members.iter().position(leads) {
            return leader;
        }
        assert!(tokio::time::Instant::now() < until, "no member leads");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Allocates a producer id. Fails the test if the proposal is not committed.
pub(crate) async fn allocate(handle: &QuorumHandle) -> u64 {
    let outcomes = handle
        .propose(
            vec![Command::AllocateProducerIds { count: 1 }],
            TEST_TIMEOUT,
        )
        .await
        .expect("the proposal is committed");
    match &outcomes[..] {
        [Outcome::ProducerIds { first, .. }] => first.get(),
        other => panic!("unexpected outcomes {other:?}"),
    }
}

/// Waits until all running members have applied the same entries, and checks that their images are
/// equal.
pub(crate) async fn check_agreement(members: &[Member]) {
    let running: Vec<QuorumHandle> = members
        .iter()
        .filter(|m| m.is_running())
        .map(Member::handle)
        .collect();
    let until = tokio::time::Instant::now() + TEST_TIMEOUT;
    loop {
        let images: Vec<_> = running.iter().map(QuorumHandle::image).collect();
        if images
            .windows(2)
            .all(|pair| pair[0].applied() == pair[1].applied())
        {
            let encoded: Vec<Vec<u8>> = images.iter().map(|image| image.encode()).collect();
            assert!(
                encoded.windows(2).all(|pair| pair[0] == pair[1]),
                "images differ"
            );
            let hash = |image: &MetadataImage| image.rolling_hash();
            assert!(
                images
                    .windows(2)
                    .all(|pair| hash(&pair[0]) == hash(&pair[1]))
            );
            return;
        }
        assert!(
            tokio::time::Instant::now() < until,
            "the members do not catch up"
        );
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
