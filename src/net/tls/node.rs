//! The certificate of a node, and what the cluster demands of its connections.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use quorate_auth::{CertificateRole, Fingerprint, Mode};
use quorate_types::{Endpoint, Timestamp};
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use tokio::sync::watch;

use crate::tls::certificate::{Certificate, chain_fingerprints};
use crate::tls::folder::{CA_FILE, CERTIFICATE_FILE, Files, FolderError, KEY_FILE, PUBLIC_FILES};
use crate::tls::trust_store::TrustStore;
use crate::tls::verifiers::{ClusterState, PeerVerifier, describe};

const NAMES: [&str; 5] = [
    CA_FILE,
    CERTIFICATE_FILE,
    KEY_FILE,
    PUBLIC_FILES[0],
    PUBLIC_FILES[1],
];
/// Addresses whose last failed handshake is remembered.
const MAX_FAILED: usize = 100;
/// Addresses of nodes that are remembered as reached by TLS.
const MAX_REACHED: usize = 4_096;

/// What the metadata says about connections.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TlsPolicy {
    /// `None` while this node knows nothing of its cluster.
    pub mode: Option<Mode>,
    /// The certificates that are refused.
    pub revoked: BTreeSet<Fingerprint>,
}

/// The handshakes from one address that have failed.
#[derive(Debug, Clone)]
pub struct FailedHandshake {
    /// The reason of the last one.
    pub why: String,
    /// Their number.
    pub count: u64,
    /// The time of the last one.
    pub last: Timestamp,
}

/// A complete, checked set of files.
pub(crate) struct NodeIdentity {
    pub(crate) own: Certificate,
    /// What the ports for clients show.
    shown: Certificate,
    roots: RootCertStore,
    /// The keys in `ca.crt` that may sign certificates.
    authority_keys: Vec<Fingerprint>,
    pub(crate) for_clients: Arc<ServerConfig>,
    pub(crate) for_nodes: Arc<ServerConfig>,
    pub(crate) dialing: Arc<ClientConfig>,
}

/// Everything whose change may end a connection.
#[derive(Default)]
struct ConnectionRules {
    policy: TlsPolicy,
    has_certificate: bool,
    /// The nodes with which a handshake has succeeded.
    reached: BTreeSet<Endpoint>,
}

impl ConnectionRules {
    /// A node with a certificate that does not know the mode assumes the strictest one (SEC-10).
    fn mode(&self) -> Mode {
        let assumed = if self.has_certificate {
            Mode::On
        } else {
            Mode::Off
        };
        self.policy.mode.unwrap_or(assumed)
    }
}

#[derive(Default)]
struct KnownCluster {
    rules: watch::Sender<ConnectionRules>,
    clock: OnceLock<Box<dyn Fn() -> Option<Timestamp> + Send + Sync>>,
}

impl ClusterState for KnownCluster {
    fn time(&self) -> Option<Timestamp> {
        self.clock.get().and_then(|clock| clock())
    }

    fn is_revoked(&self, certificate: &Fingerprint) -> bool {
        self.rules.borrow().policy.revoked.contains(certificate)
    }
}

#[derive(Default)]
struct FolderState {
    /// The files of `identity`.
    files: Option<Files>,
    identity: Option<Arc<NodeIdentity>>,
    /// Why the present files are not in use.
    problem: Option<FolderError>,
}

/// TLS of one node, for its ports and its calls to other nodes. The default has no folder. Cheap to clone.
#[derive(Clone, Default)]
pub struct NodeTls {
    path: Option<Arc<PathBuf>>,
    cluster: Arc<KnownCluster>,
    folder: Arc<Mutex<FolderState>>,
    failed: Arc<Mutex<BTreeMap<IpAddr, FailedHandshake>>>,
}

impl fmt::Debug for NodeTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path.fmt(f)
    }
}

impl NodeTls {
    /// TLS with the files of a folder, which [`Self::reload`] reads.
    pub fn new(folder: &Path) -> Self {
        Self {
            path: Some(Arc::new(folder.to_owned())),
            ..Self::default()
        }
    }

    /// Reads the folder, and uses its files if they have changed. It blocks. Returns whether there is a new set.
    ///
    /// # Errors
    /// The files are not a usable set. The set from before stays in use then (SEC-8).
    pub fn reload(&self) -> Result<bool, FolderError> {
        let Some(path) = &self.path else {
            return Ok(false);
        };
        let known = self.folder.lock().files.clone();
        let loaded = Files::read(path, &NAMES).and_then(|files| {
            let is_same = known.map_or(files.is_empty(), |old| old == files);
            let identity = (!is_same).then(|| self.parse(&files)).transpose()?;
            Ok(identity.map(|new| (files, Arc::new(new))))
        });
        let mut folder = self.folder.lock();
        folder.problem = loaded.as_ref().err().cloned();
        let Some((files, identity)) = loaded? else {
            return Ok(false);
        };
        (folder.files, folder.identity) = (Some(files), Some(identity));
        drop(folder);
        self.cluster
            .rules
            .send_modify(|rules| rules.has_certificate = true);
        Ok(true)
    }

    fn parse(&self, files: &Files) -> Result<NodeIdentity, FolderError> {
        let missing = |name| files.error(name, "it is missing");
        let identity = files
            .identity([CERTIFICATE_FILE, KEY_FILE])?
            .ok_or_else(|| missing(CERTIFICATE_FILE))?;
        let roots = files.roots()?.ok_or_else(|| missing(CA_FILE))?;
        let public = files.identity(PUBLIC_FILES)?;
        let first = |chain: &[_], name| {
            Certificate::parse(&chain[0]).ok_or_else(|| files.error(name, "it is malformed"))
        };
        let own = first(&identity.cert, CERTIFICATE_FILE)?;
        if own.role != CertificateRole::Node {
            let why = "it is not a node certificate because it lacks the URI spiffe://DOMAIN/quorate/node";
            return Err(files.error(CERTIFICATE_FILE, why));
        }
        if self
            .identity()
            .is_some_and(|old| old.own.domain != own.domain)
            && self.mode() == Mode::On
        {
            return Err(files.error(CERTIFICATE_FILE, "it is for a node of another cluster"));
        }
        let refused = |error| files.error(CERTIFICATE_FILE, format!("it {}", describe(&error)));
        let cluster = Arc::clone(&self.cluster);
        let trusted = TrustStore::new(files.trusted()?.unwrap_or_default());
        let authority_keys = trusted
            .authorities()
            .filter_map(|der| chain_fingerprints([der]))
            .flatten()
            .collect();
        let nodes = PeerVerifier::for_nodes(trusted, roots.subjects(), &own.domain, cluster);
        nodes
            .check_node(&identity.cert[0], &identity.cert[1..])
            .map_err(refused)?;
        let for_clients = public.unwrap_or_else(|| Arc::clone(&identity));
        let shown = first(&for_clients.cert, PUBLIC_FILES[0])?;
        // The days of grace are for a node that would otherwise have no certificate at all.
        let now = self.cluster.time().unwrap_or_else(Timestamp::now);
        if self
            .identity()
            .is_some_and(|old| shown.ends < now.min(old.shown.ends))
        {
            let name = if shown == own {
                CERTIFICATE_FILE
            } else {
                PUBLIC_FILES[0]
            };
            return Err(files.error(name, "it has expired"));
        }
        Ok(NodeIdentity {
            for_clients: nodes.for_clients().server(for_clients),
            for_nodes: nodes.server(Arc::clone(&identity)),
            dialing: nodes.client(identity),
            own,
            shown,
            roots,
            authority_keys,
        })
    }

    pub(crate) fn identity(&self) -> Option<Arc<NodeIdentity>> {
        self.folder.lock().identity.clone()
    }

    /// The certificates in use: the one for other nodes, and the one for clients. They may be the same.
    pub fn certificates(&self) -> Option<[Certificate; 2]> {
        self.identity().map(|it| [it.own.clone(), it.shown.clone()])
    }

    /// Whether a key belongs to a CA in `ca.crt`. Revoking it would not stop it from signing certificates (SEC-11).
    pub fn is_trusted_authority(&self, key: &Fingerprint) -> bool {
        self.identity()
            .is_some_and(|identity| identity.authority_keys.contains(key))
    }

    /// Whether the node has a usable set of files.
    pub fn has_certificate(&self) -> bool {
        self.cluster.rules.borrow().has_certificate
    }

    /// Why the files that the folder had at the last look are not in use.
    pub fn problem(&self) -> Option<FolderError> {
        self.folder.lock().problem.clone()
    }

    /// The CAs of the system and of the folder. It blocks.
    pub(crate) fn web_roots(&self) -> RootCertStore {
        let mut roots = super::verifiers::system_roots();
        roots.extend(self.identity().iter().flat_map(|it| it.roots.roots.clone()));
        roots
    }

    /// Sets the source of the cluster's time, once.
    pub fn set_clock(&self, clock: impl Fn() -> Option<Timestamp> + Send + Sync + 'static) {
        self.cluster.clock.get_or_init(|| Box::new(clock));
    }

    /// Ends the connections that the new policy does not allow.
    pub fn set_policy(&self, policy: TlsPolicy) {
        self.cluster
            .rules
            .send_modify(|rules| rules.policy = policy);
    }

    /// The mode that this node enforces.
    pub fn mode(&self) -> Mode {
        self.cluster.rules.borrow().mode()
    }

    /// Whether this node may call another one without TLS after a handshake has failed (SEC-10).
    pub(crate) fn may_fall_back(&self, to: &Endpoint) -> bool {
        let rules = self.cluster.rules.borrow();
        match rules.mode() {
            Mode::Off => true,
            Mode::Trial => !rules.reached.contains(to),
            Mode::On => false,
        }
    }

    /// Notes the outcome of a handshake with another node. After a success, plaintext connections to it end.
    pub(crate) fn set_reached(&self, node: &Endpoint, is_reached: bool) {
        self.cluster.rules.send_if_modified(|rules| {
            if is_reached {
                rules.reached.len() < MAX_REACHED && rules.reached.insert(node.clone())
            } else {
                rules.mode() == Mode::Off && rules.reached.remove(node)
            }
        });
    }

    fn until<F>(&self, ends: F) -> impl Future<Output = ()> + Send + use<F>
    where
        F: Fn(&ConnectionRules) -> bool + Send + Sync + 'static,
    {
        let mut rules = self.cluster.rules.subscribe();
        async move {
            if rules.wait_for(ends).await.is_err() {
                std::future::pending().await
            }
        }
    }

    /// Returns when a plaintext connection between nodes must end. `to` is the address that this node has called.
    pub(crate) fn plaintext_ends(
        &self,
        to: Option<Endpoint>,
    ) -> impl Future<Output = ()> + Send + use<> {
        self.until(move |rules| {
            rules.mode() == Mode::On || to.as_ref().is_some_and(|node| rules.reached.contains(node))
        })
    }

    /// Returns when one of the keys in a peer's chain is revoked.
    pub(crate) fn revocation(
        &self,
        keys: Vec<Fingerprint>,
    ) -> impl Future<Output = ()> + Send + use<> {
        self.until(move |rules| keys.iter().any(|key| rules.policy.revoked.contains(key)))
    }

    pub(crate) fn note_failure(&self, from: IpAddr, why: String) {
        let mut failed = self.failed.lock();
        let count = failed.remove(&from).map_or(1, |before| before.count + 1);
        if failed.len() >= MAX_FAILED
            && let Some(oldest) = failed
                .iter()
                .min_by_key(|(_, it)| it.last)
                .map(|(host, _)| *host)
        {
            failed.remove(&oldest);
        }
        let last = Timestamp::now();
        failed.insert(from, FailedHandshake { why, count, last });
    }

    /// The addresses whose connections were last refused during the handshake: at most 100.
    pub fn failed_handshakes(&self) -> BTreeMap<IpAddr, FailedHandshake> {
        self.failed.lock().clone()
    }
}
