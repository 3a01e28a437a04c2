//! A voter over all its lives. It keeps its node id, its address and, unless it is wiped, its
//! directory.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quorate_proto::internal::raft_server::RaftServer;
use quorate_types::{ClusterId, DirectoryId, Endpoint, Incarnation, NodeId, RaftIndex};
use tempfile::TempDir;
use tokio::net::{TcpListener, TcpSocket};
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;

use super::TEST_TIMEOUT;
use super::brokers::{Member, register};
use super::net::{FaultyNetwork, InterceptedService};
use super::power::{self, End, Power};
use super::record::Record;
use crate::config::QuorumConfig;
use crate::handle::QuorumHandle;
use crate::ids::RaftId;
use crate::network::peers::MESSAGE_BYTES;
use crate::network::service::RaftService;
use crate::quorum::Quorum;
use crate::store::snapshot_policy::SnapshotPolicy;

/// A voter that is to end at a sync, but syncs nothing for this long, ends at once.
const IDLE_TIMEOUT: Duration = Duration::from_millis(500);

pub(crate) type Controllers = Vec<(NodeId, Endpoint)>;

/// The disk of a second process of a voter.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Disk {
    Empty,
    /// The voter's backup.
    OlderCopy,
    /// The voter's backup with current notes, like a copy of a running node: nothing but its log is outdated.
    RecentCopy,
}

pub(crate) struct Voter {
    pub(crate) node: NodeId,
    pub(crate) directory: DirectoryId,
    /// The random part of its incarnations, which distinguishes it from its duplicates.
    pub(crate) process_id: u64,
    pub(crate) session_timeout: Duration,
    /// Advertised instead of its own address.
    pub(crate) advertise: Option<Endpoint>,
    address: SocketAddr,
    cluster_id: Option<ClusterId>,
    dir: TempDir,
    /// Gets the files that remain after this life.
    remains: TempDir,
    /// How far the directory has seen the metadata log. Stands for its durable note.
    seen: Arc<AtomicU64>,
    /// The next start treats the directory as the newest copy of itself, as if an operator had
    /// removed the note.
    pub(crate) declared_newest: bool,
    backup: Option<Backup>,
    starts: u64,
    /// The newest snapshot that the directory has had.
    snapshot: RaftIndex,
    /// Keeps the port until the first start.
    reserved: Option<TcpListener>,
    life: Option<Life>,
    net: Arc<FaultyNetwork>,
    record: Arc<Record>,
}

struct Backup {
    dir: TempDir,
    /// How far the directory had seen the metadata log.
    seen: u64,
}

struct Life {
    quorum: Quorum,
    /// Registers the node as a broker.
    broker: JoinHandle<()>,
    power: Arc<Power>,
    /// Runs the server. Dropping it breaks the connections.
    server: Runtime,
    /// Reports what this voter applies.
    watcher: JoinHandle<()>,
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

impl Voter {
    pub(crate) fn new(node: u32, net: &Arc<FaultyNetwork>, record: &Arc<Record>) -> Self {
        let listener = listen(free_address());
        Self {
            node: NodeId::new(node),
            directory: DirectoryId::from(uuid::Uuid::new_v4()),
            process_id: rand::random(),
            session_timeout: Duration::from_secs(3),
            advertise: None,
            address: listener.local_addr().unwrap(),
            cluster_id: None,
            dir: tempfile::tempdir().unwrap(),
            remains: tempfile::tempdir().unwrap(),
            seen: Arc::default(),
            declared_newest: false,
            backup: None,
            starts: 0,
            snapshot: RaftIndex::ZERO,
            reserved: Some(listener),
            life: None,
            net: Arc::clone(net),
            record: Arc::clone(record),
        }
    }

    /// A second process with this voter's node id, at another address. A copy needs [`Self::back_up`] first.
    pub(crate) fn duplicate(&self, disk: Disk) -> Self {
        let mut duplicate = Self::new(self.node.get(), &self.net, &self.record);
        // Shortens its wait for the original.
        duplicate.session_timeout = Duration::from_millis(300);
        let seen = match disk {
            Disk::Empty => return duplicate,
            Disk::OlderCopy => self.backup_seen().expect("it was backed up"),
            Disk::RecentCopy => self.seen.load(Ordering::Relaxed),
        };

        let backup = self.backup.as_ref().expect("it was backed up");
        copy_metadata(&backup.dir.path().join("metadata"), &duplicate.path());
        duplicate.directory = self.directory;
        duplicate.cluster_id = self.cluster_id;
        duplicate.seen = Arc::new(AtomicU64::new(seen));
        duplicate.starts = self.starts;
        duplicate
    }

    /// Waits until the process must stop, ends it, and returns the reason.
    pub(crate) async fn wait_until_refused(&mut self) -> String {
        let mut failure = self.handle().expect("it runs").failure();
        let failed = timeout(TEST_TIMEOUT, failure.wait_for(Option::is_some)).await;
        let why = failed.expect("it is refused").unwrap().clone().unwrap();

        self.schedule_end(End::KilledAfterSync);
        self.end_within(Duration::ZERO).await;
        why
    }

    pub(crate) fn endpoint(&self) -> Endpoint {
        Endpoint {
            host: self.address.ip().to_string(),
            port: self.address.port(),
        }
    }

    fn path(&self) -> PathBuf {
        self.dir.path().join("metadata")
    }

    pub(crate) fn handle(&self) -> Option<QuorumHandle> {
        self.life.as_ref().map(|life| life.quorum.handle.clone())
    }

    pub(crate) fn service(&self) -> RaftService {
        let life = self.life.as_ref().expect("it runs");
        life.quorum.service.clone()
    }

    fn seen(&self) -> Option<RaftIndex> {
        let seen = RaftIndex::new(self.seen.load(Ordering::Relaxed));
        (!self.declared_newest).then_some(seen)
    }

    pub(crate) async fn start(&mut self, controllers: &Controllers) {
        self.starts += 1;
        let incarnation = Incarnation {
            start: self.starts,
            random: self.process_id,
        };
        let advertise = self.advertise.clone().unwrap_or(self.endpoint());
        let config = QuorumConfig {
            tls: quorate_net::tls::NodeTls::default(),
            node: self.node,
            directory: self.directory,
            incarnation,
            cluster_id: self.cluster_id,
            seen: self.seen(),
            data_directory: std::sync::Weak::new(),
            path: self.path(),
            controllers: controllers.clone(),
            advertise: advertise.clone(),
            heartbeat: Duration::from_millis(100),
            election_min: Duration::from_millis(500),
            election_max: Duration::from_millis(1000),
            session_timeout: self.session_timeout,
            snapshots: SnapshotPolicy {
                every_entries: 100,
                every_bytes: 64 << 20,
                keep_entries: 10,
            },
        };
        let power = Power::on(&self.path());
        let quorum = Quorum::start(config, CancellationToken::new())
            .await
            .unwrap_or_else(|error| panic!("node {}: {error}", self.node));
        let applied = quorum.handle.image().applied().index;
        if applied < self.snapshot {
            let (node, snapshot) = (self.node, self.snapshot);
            self.record.report_violation(format!(
                "node {node} had a snapshot up to {snapshot}, but starts at {applied}"
            ));
        }
        let intercepted = InterceptedService {
            inner: quorum.service.clone(),
            me: RaftId {
                node: self.node,
                directory: self.directory,
            },
            net: Arc::clone(&self.net),
            record: Arc::clone(&self.record),
        };
        let service = RaftServer::new(intercepted)
            .max_decoding_message_size(MESSAGE_BYTES)
            .max_encoding_message_size(MESSAGE_BYTES);
        let socket = self
            .reserved
            .take()
            .unwrap_or_else(|| listen(self.address))
            .into_std()
            .unwrap();
        let server = Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        server.spawn(async move {
            let listener = TcpListener::from_std(socket).unwrap();
            let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
            let serving = Server::builder().add_service(service);
            serving.serve_with_incoming(incoming).await.unwrap();
        });
        let (record, handle) = (Arc::clone(&self.record), quorum.handle.clone());
        let watcher = tokio::spawn(async move { record.watch_images(handle).await });
        let me = Member {
            node: self.node,
            directory: self.directory,
            incarnation,
            endpoint: advertise,
            seen: self.seen(),
        };
        let broker = tokio::spawn(register(quorum.handle.clone(), me, Arc::clone(&self.seen)));
        self.life = Some(Life {
            quorum,
            broker,
            power,
            server,
            watcher,
        });
    }

    /// Lets this life end at one of its next syncs.
    pub(crate) fn schedule_end(&mut self, end: End) {
        if let Some(life) = &self.life {
            let remains = self.remains.path().join("metadata");
            life.power.schedule_end(end, &remains);
        }
    }

    /// Ends this life. The next one starts with the files that remain.
    pub(crate) async fn end(&mut self, end: End) {
        self.schedule_end(end);
        self.wait_until_ended().await;
    }

    /// Waits until this life has ended. Call [`Self::schedule_end`] before.
    pub(crate) async fn wait_until_ended(&mut self) {
        self.end_within(IDLE_TIMEOUT).await;
    }

    async fn end_within(&mut self, limit: Duration) {
        let Some(life) = self.life.take() else {
            return;
        };
        let until = Instant::now() + limit;
        while !life.power.is_off() && Instant::now() < until {
            sleep(Duration::from_millis(1)).await;
        }
        let power = Arc::clone(&life.power);
        tokio::task::spawn_blocking(move || power.end_now())
            .await
            .unwrap();
        life.server.shutdown_background();
        let handle = &life.quorum.handle;
        self.cluster_id = handle.image().cluster_id().or(self.cluster_id);
        life.quorum.shutdown().await;
        life.watcher.abort();
        life.broker.abort();
        power::forget(&self.path());
        self.dir = std::mem::replace(&mut self.remains, tempfile::tempdir().unwrap());
        let snapshots = self.path().join("snapshots");
        self.snapshot = newest_snapshot(&snapshots).max(self.snapshot);
    }

    /// Replaces the disk by an empty one. The voter comes back as another member.
    pub(crate) fn wipe(&mut self) {
        self.wipe_but_keep_id();
        self.directory = DirectoryId::from(uuid::Uuid::new_v4());
    }

    /// The fault that directory ids prevent: the voter has forgotten its log and votes, but keeps
    /// its id.
    pub(crate) fn wipe_but_keep_id(&mut self) {
        self.dir = tempfile::tempdir().unwrap();
        self.seen = Arc::default();
        self.backup = None;
        self.cluster_id = None;
        self.snapshot = RaftIndex::ZERO;
    }

    /// Makes a backup of the directory. The voter must not run.
    pub(crate) fn back_up(&mut self) {
        let dir = tempfile::tempdir().unwrap();
        copy_metadata(&self.path(), &dir.path().join("metadata"));
        let seen = self.seen.load(Ordering::Relaxed);
        self.backup = Some(Backup { dir, seen });
    }

    /// How far the directory had seen the metadata log when it was backed up.
    pub(crate) fn backup_seen(&self) -> Option<u64> {
        self.backup.as_ref().map(|backup| backup.seen)
    }

    /// Replaces the directory by its backup.
    pub(crate) fn restore(&mut self) {
        let backup = self.backup.take().expect("it was backed up");
        self.dir = backup.dir;
        self.seen = Arc::new(AtomicU64::new(backup.seen));
        self.snapshot = newest_snapshot(&self.path().join("snapshots"));
    }

    /// Like [`Self::restore`], but the seen index stays current, so only the log reveals the copy.
    pub(crate) fn restore_recent_copy(&mut self) {
        let seen = Arc::clone(&self.seen);
        self.restore();
        self.seen = seen;
    }

    /// Waits until the voter, which runs on an older copy, has joined under a new id. Then ends it
    /// and gives it that id.
    pub(crate) async fn take_new_id(&mut self) {
        let handle = self.handle().expect("it runs");
        let mut new_directory_id = handle.new_directory_id();
        let joined = timeout(TEST_TIMEOUT, new_directory_id.wait_for(Option::is_some)).await;
        let directory = *joined.expect("it joins under a new id").unwrap();
        self.end(End::KilledAfterSync).await;
        self.directory = directory.unwrap();
    }
}

fn copy_metadata(from: &Path, to: &Path) {
    for part in ["log", "snapshots"] {
        power::copy_files(&from.join(part), &to.join(part)).unwrap();
    }
}

impl Drop for Voter {
    fn drop(&mut self) {
        power::forget(&self.path());
        if let Some(life) = self.life.take() {
            life.server.shutdown_background();
            life.watcher.abort();
            life.broker.abort();
        }
    }
}

/// The index of the newest snapshot in the directory, from its file name.
fn newest_snapshot(path: &Path) -> RaftIndex {
    let names = std::fs::read_dir(path).into_iter().flatten().flatten();
    let indexes = names.filter_map(|entry| {
        let name = entry.file_name().into_string().ok()?;
        name.strip_prefix("snapshot-")?
            .rsplit_once('-')?
            .1
            .parse()
            .ok()
    });
    RaftIndex::new(indexes.max().unwrap_or(0))
}
