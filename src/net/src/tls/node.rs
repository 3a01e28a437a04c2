//! A node's certificates, and the cluster's TLS policy for its connections.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use quorate_auth::{CertificateRole, Fingerprint, Mode, fair_share, networks_of};
use quorate_types::{Endpoint, Timestamp};
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use tokio::sync::watch;

use crate::tls::certificate::{Certificate, chain_fingerprints};
use crate::tls::folder::{
    CA_FILE, CERTIFICATE_FILE, Files, FolderError, KEY_FILE, PUBLIC_FILES, check_not_nested,
};
use crate::tls::trust_store::TrustStore;
use crate::tls::verifiers::{ClusterState, PeerVerifier, describe};

const NAMES: [&str; 5] = [
    CA_FILE,
    CERTIFICATE_FILE,
    KEY_FILE,
    PUBLIC_FILES[0],
    PUBLIC_FILES[1],
];
/// The maximum number of addresses whose last failed handshake is remembered.
const MAX_FAILED: usize = 100;
/// The maximum number of node addresses that are remembered as reachable with TLS.
const MAX_REACHED: usize = 4_096;

/// The part of the cluster metadata that determines which connections are allowed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TlsPolicy {
    /// The security mode, or `None` while this node has no metadata.
    pub mode: Option<Mode>,
    /// The fingerprints of the revoked certificates.
    pub revoked: BTreeSet<Fingerprint>,
}

/// The failed handshakes from one address.
#[derive(Debug, Clone)]
pub struct FailedHandshake {
    /// The reason for the last failure.
    pub why: String,
    /// The number of failures.
    pub count: u64,
    /// The time of the last failure.
    pub last: Timestamp,
}

/// A node's validated certificates, and the TLS configurations built from them.
pub(crate) struct NodeCertificates {
    /// The certificate that this node presents to other nodes.
    pub(crate) own: Certificate,
    /// The certificate that this node presents to clients.
    public: Certificate,
    roots: RootCertStore,
    /// The keys in `ca.crt` that may sign certificates.
    authority_keys: Vec<Fingerprint>,
    /// The server configuration for the ports that clients connect to.
    pub(crate) for_clients: Arc<ServerConfig>,
    /// The server configuration for the internal port.
    pub(crate) for_nodes: Arc<ServerConfig>,
    /// The client configuration with which this node connects to other nodes.
    pub(crate) dialing: Arc<ClientConfig>,
}

/// The state that open connections watch, because a change to it may require closing them.
#[derive(Default)]
struct ConnectionRules {
    policy: TlsPolicy,
    has_certificate: bool,
    /// The nodes with which a handshake has succeeded.
    reached: BTreeSet<Endpoint>,
}

impl ConnectionRules {
    /// The mode to enforce. A node that has a certificate but does not know the mode assumes the strictest one (SEC-10).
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
    /// The files from which `identity` was built.
    files: Option<Files>,
    identity: Option<Arc<NodeCertificates>>,
    /// The reason why the files that are now in the directory are not in use.
    problem: Option<FolderError>,
}

/// A node's TLS state, for its ports and its calls to other nodes. The default has no TLS directory. Cheap to clone.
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
    /// Creates the TLS state for a directory. The files are not read until [`Self::reload`] is called.
    pub fn new(folder: &Path) -> Self {
        Self {
            path: Some(Arc::new(folder.to_owned())),
            ..Self::default()
        }
    }

    /// Reads the directory, and switches to its files if they have changed. Returns whether it switched. Blocks.
    ///
    /// # Errors
    /// The files are not a usable set. The previous set then stays in use (SEC-8).
    pub fn reload(&self) -> Result<bool, FolderError> {
        let Some(path) = &self.path else {
            return Ok(false);
        };

        let old_files = self.folder.lock().files.clone();
        let loaded = Files::read(path, &NAMES).and_then(|files| {
            if files.is_empty() {
                check_not_nested(path)?;
            }

            let is_unchanged = old_files.map_or(files.is_empty(), |old| old == files);
            if is_unchanged {
                return Ok(None);
            }
            let identity = self.parse(&files)?;
            Ok(Some((files, Arc::new(identity))))
        });

        let mut folder = self.folder.lock();
        folder.problem = loaded.as_ref().err().cloned();
        let Some((files, identity)) = loaded? else {
            return Ok(false);
        };
        folder.files = Some(files);
        folder.identity = Some(identity);
        drop(folder);

        self.cluster
            .rules
            .send_modify(|rules| rules.has_certificate = true);
        Ok(true)
    }

    fn parse(&self, files: &Files) -> Result<NodeCertificates, FolderError> {
        let missing = |name| files.error(name, "it is missing");
        let identity = files
            .identity([CERTIFICATE_FILE, KEY_FILE])?
            .ok_or_else(|| missing(CERTIFICATE_FILE))?;
        let roots = files.roots()?.ok_or_else(|| missing(CA_FILE))?;
        let public = files.identity(PUBLIC_FILES)?;

        let parse_leaf = |chain: &[_], name| {
            Certificate::parse(&chain[0]).ok_or_else(|| files.error(name, "it is malformed"))
        };
        let own = parse_leaf(&identity.cert, CERTIFICATE_FILE)?;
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

        let rejection = |error| files.error(CERTIFICATE_FILE, format!("it {}", describe(&error)));
        let cluster = Arc::clone(&self.cluster);
        let trust_store = TrustStore::new(files.trusted()?.unwrap_or_default());
        let authority_keys = trust_store
            .authorities()
            .filter_map(|der| chain_fingerprints([der]))
            .flatten()
            .collect();
        let verifier = PeerVerifier::for_nodes(trust_store, roots.subjects(), &own.domain, cluster);
        verifier
            .check_node(&identity.cert[0], &identity.cert[1..])
            .map_err(rejection)?;

        let for_clients = public.unwrap_or_else(|| Arc::clone(&identity));
        let public = parse_leaf(&for_clients.cert, PUBLIC_FILES[0])?;

        // Do not replace the current certificate with one that has expired and ends even earlier. The grace period in
        // which an expired certificate is accepted is meant only for a node that would otherwise have none at all.
        let now = self.cluster.time().unwrap_or_else(Timestamp::now);
        if self
            .identity()
            .is_some_and(|old| public.ends < now.min(old.public.ends))
        {
            let name = if public == own {
                CERTIFICATE_FILE
            } else {
                PUBLIC_FILES[0]
            };
            return Err(files.error(name, "it has expired"));
        }

        Ok(NodeCertificates {
            for_clients: verifier.for_clients().server(for_clients),
            for_nodes: verifier.server(Arc::clone(&identity)),
            dialing: verifier.client(identity),
            own,
            public,
            roots,
            authority_keys,
        })
    }

    pub(crate) fn identity(&self) -> Option<Arc<NodeCertificates>> {
        self.folder.lock().identity.clone()
    }

    /// The certificates in use: the one for other nodes, and the one for clients. They may be the same.
    pub fn certificates(&self) -> Option<[Certificate; 2]> {
        self.identity()
            .map(|identity| [identity.own.clone(), identity.public.clone()])
    }

    /// Whether a key belongs to a CA in `ca.crt`. Revoking such a key would not stop that CA from signing
    /// certificates (SEC-11).
    pub fn is_trusted_authority(&self, key: &Fingerprint) -> bool {
        self.identity()
            .is_some_and(|identity| identity.authority_keys.contains(key))
    }

    /// Whether the node has a usable set of files.
    pub fn has_certificate(&self) -> bool {
        self.cluster.rules.borrow().has_certificate
    }

    /// The reason why the last [`Self::reload`] rejected the files, if it did.
    pub fn problem(&self) -> Option<FolderError> {
        self.folder.lock().problem.clone()
    }

    /// The system's CAs, together with those in `ca.crt`. Blocks.
    pub(crate) fn web_roots(&self) -> RootCertStore {
        let mut roots = super::verifiers::system_roots();
        roots.extend(
            self.identity()
                .iter()
                .flat_map(|identity| identity.roots.roots.clone()),
        );
        roots
    }

    /// Sets the source of the cluster's time. Only the first call has an effect.
    pub fn set_clock(&self, clock: impl Fn() -> Option<Timestamp> + Send + Sync + 'static) {
        self.cluster.clock.get_or_init(|| Box::new(clock));
    }

    /// Applies a new policy, and closes the connections that it does not allow.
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

    /// Records the outcome of a handshake with another node. A success closes the plaintext connections to that node.
    /// A failure cancels an earlier success only while security is off.
    pub(crate) fn set_reached(&self, node: &Endpoint, is_reached: bool) {
        self.cluster.rules.send_if_modified(|rules| {
            if is_reached {
                rules.reached.len() < MAX_REACHED && rules.reached.insert(node.clone())
            } else {
                rules.mode() == Mode::Off && rules.reached.remove(node)
            }
        });
    }

    fn until<F>(&self, condition: F) -> impl Future<Output = ()> + Send + use<F>
    where
        F: Fn(&ConnectionRules) -> bool + Send + Sync + 'static,
    {
        let mut rules = self.cluster.rules.subscribe();
        async move {
            if rules.wait_for(condition).await.is_err() {
                std::future::pending().await
            }
        }
    }

    /// Resolves when a plaintext connection between nodes must be closed: when security is on, or when TLS has been
    /// found to work with the node `to`. `to` is `None` for an incoming connection.
    pub(crate) fn wait_until_tls_required(
        &self,
        to: Option<Endpoint>,
    ) -> impl Future<Output = ()> + Send + use<> {
        self.until(move |rules| {
            rules.mode() == Mode::On || to.as_ref().is_some_and(|node| rules.reached.contains(node))
        })
    }

    /// Resolves when one of the keys in a peer's chain is revoked.
    pub(crate) fn wait_until_revoked(
        &self,
        keys: Vec<Fingerprint>,
    ) -> impl Future<Output = ()> + Send + use<> {
        self.until(move |rules| keys.iter().any(|key| rules.policy.revoked.contains(key)))
    }

    pub(crate) fn note_failure(&self, from: IpAddr, why: String) {
        let mut failures = self.failed.lock();
        let count = failures
            .remove(&from)
            .map_or(1, |failure| failure.count + 1);

        if failures.len() >= MAX_FAILED {
            let mut entries: Vec<_> = std::mem::take(&mut *failures)
                .into_iter()
                .map(|(host, failure)| (networks_of(host).to_vec(), (host, failure)))
                .collect();
            entries.sort_by_key(|(_, (_, failure))| Reverse(failure.last));
            failures.extend(fair_share(entries, MAX_FAILED * 3 / 4));
        }

        let last = Timestamp::now();
        failures.insert(from, FailedHandshake { why, count, last });
    }

    /// Up to 100 addresses whose handshakes failed recently. Each network gets a fair share of them (SEC-28).
    pub fn failed_handshakes(&self) -> BTreeMap<IpAddr, FailedHandshake> {
        self.failed.lock().clone()
    }
}
