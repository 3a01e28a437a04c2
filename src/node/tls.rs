//! Keeps a node's TLS up to date: with its folder, with the metadata, and with the certificates of the other nodes.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use quorate_auth::{CertificateReport, SecurityReport, SeenRefusal};
use quorate_config::NodeSettings;
use quorate_gateway::Gateway;
use quorate_metadata::MetadataImage;
use quorate_net::tls::{NodeTls, TlsPolicy};
use quorate_quorum::QuorumHandle;
use quorate_types::{NodeId, Timestamp};
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

/// How often the folder is compared, and nodes are probed that were not reached. Notifications of the file system would
/// miss changes of mounted secrets (SEC-8).
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often all nodes are probed, and a node that waits for its certificate says so.
const LONG_INTERVAL: Duration = Duration::from_secs(10);
const HOUR_MS: i64 = 3_600_000;

/// A node's certificates, and what it has found out with them. Cheap to clone.
#[derive(Clone)]
pub(crate) struct TlsKeeper {
    pub(crate) tls: NodeTls,
    me: NodeId,
    folder: PathBuf,
    /// The names and addresses that clients are told.
    advertised: Vec<String>,
    /// The last probe of each node.
    probes: Arc<Mutex<BTreeMap<NodeId, Probed>>>,
}

/// When a node was probed, and why TLS to it failed if it did.
type Probed = (Instant, Result<(), String>);

impl TlsKeeper {
    /// Reads the node's folder. If `tls-dir` is set, or the default folder has files, it waits until they are usable: a
    /// node never falls back to plaintext (SEC-8).
    pub(crate) async fn start(settings: &NodeSettings) -> Self {
        let folder = settings
            .tls_dir
            .clone()
            .unwrap_or_else(|| settings.data_dir.join("tls"));
        let listeners = settings
            .kafka_listeners
            .iter()
            .map(|listener| &listener.advertise);
        let mut advertised: Vec<String> = listeners
            .chain([&settings.advertise])
            .map(|it| it.host.clone())
            .collect();
        advertised.sort();
        advertised.dedup();
        let keeper = Self {
            tls: NodeTls::new(&folder),
            me: settings.node_id,
            folder,
            advertised,
            probes: Arc::default(),
        };
        let mut told: Option<Instant> = None;
        loop {
            keeper.reload().await;
            let why = match keeper.tls.problem() {
                Some(problem) => keeper.with_remedy(problem),
                None if keeper.tls.has_certificate() || settings.tls_dir.is_none() => {
                    return keeper;
                }
                None => keeper.with_remedy(format!("{} has no tls.crt", keeper.folder.display())),
            };
            if told.is_none_or(|at| at.elapsed() >= LONG_INTERVAL) {
                warn!("the node is waiting for its certificate: {why}");
                told = Some(Instant::now());
            }
            sleep(CHECK_INTERVAL / 4).await;
        }
    }

    fn with_remedy(&self, problem: impl std::fmt::Display) -> String {
        let names = self.advertised.join(",");
        format!(
            "{problem}; to create a credentials directory for this node, run `quorate cert create CERTS --node \
             {names}`"
        )
    }

    async fn reload(&self) {
        let (tls, before) = (self.tls.clone(), self.tls.problem());
        match tokio::task::spawn_blocking(move || tls.reload()).await {
            Ok(Ok(true)) => {
                self.probes.lock().clear();
                if let Some([own, _]) = self.tls.certificates() {
                    info!(name = own.name, fingerprint = %own.fingerprint, folder = %self.folder.display(), "using a certificate");
                }
                self.missing_names().inspect(|why| warn!("{why}"));
            }
            Ok(Err(problem)) if self.tls.has_certificate() && before.as_ref() != Some(&problem) => {
                warn!(
                    "the node continues to use its previous certificate: {}",
                    self.with_remedy(problem)
                );
            }
            _ => {}
        }
    }

    fn missing_names(&self) -> Option<String> {
        let [_, shown] = self.tls.certificates()?;
        let missing = self.advertised.iter().find(|host| !shown.is_for(host))?;
        Some(self.with_remedy(format!(
            "clients will reject the certificate in {} because it lacks the advertised name {missing}",
            self.folder.display()
        )))
    }

    /// Makes connections obey the image.
    pub(crate) fn apply(&self, image: &MetadataImage) {
        let security = image.security();
        self.tls.set_policy(TlsPolicy {
            mode: image.cluster_id().map(|_| security.policy.mode),
            revoked: security.revoked.keys().cloned().collect(),
        });
    }

    async fn follow_policy(&self, quorum: &QuorumHandle) {
        let mut images = quorum.images();
        let mut known = None;
        loop {
            let image = Arc::clone(&images.borrow_and_update());
            let security = image.security();
            let version = (image.cluster_id(), security.policy, security.revoked.len());
            if known.replace(version) != Some(version) {
                self.apply(&image);
            }
            drop(image);
            if images.changed().await.is_err() {
                return;
            }
        }
    }

    /// Finds out which nodes this one reaches by TLS. Its connections to them then change to TLS (SEC-10).
    async fn probe(&self, image: &MetadataImage) {
        let others = image
            .brokers()
            .values()
            .filter(|broker| broker.node != self.me);
        let is_fresh = |node| {
            self.probes
                .lock()
                .get(node)
                .is_some_and(|(at, outcome)| outcome.is_ok() && at.elapsed() < LONG_INTERVAL)
        };
        let due = others.filter(|broker| !is_fresh(&broker.node));
        join_all(due.map(async |broker| {
            let outcome = self
                .tls
                .probe(&broker.internal)
                .await
                .map_err(|error| error.to_string());
            self.probes
                .lock()
                .insert(broker.node, (Instant::now(), outcome));
        }))
        .await;
    }

    /// Runs until it is dropped.
    pub(crate) async fn run(self, quorum: QuorumHandle, gateway: Gateway) {
        let files = async {
            loop {
                self.reload().await;
                if self.tls.has_certificate() {
                    self.probe(&quorum.image()).await;
                }
                sleep(CHECK_INTERVAL).await;
            }
        };
        let issuer = async {
            loop {
                gateway.refresh_issuer_keys().await;
                sleep(CHECK_INTERVAL).await;
            }
        };
        tokio::join!(self.follow_policy(&quorum), files, issuer);
    }

    /// What this node tells `quorate security`.
    pub(crate) fn report(&self, gateway: &Gateway, image: &MetadataImage) -> SecurityReport {
        let mut report = gateway.security_report();
        report.problems.extend(
            self.tls
                .problem()
                .map(|it| self.with_remedy(it))
                .into_iter()
                .chain(self.missing_names()),
        );
        let failed = self.tls.failed_handshakes().into_iter();
        let recent =
            failed.filter(|(_, it)| Timestamp::now().millis() - it.last.millis() < HOUR_MS);
        report.refusals.extend(recent.map(|(host, it)| SeenRefusal {
            principal: String::new(),
            host: host.to_string(),
            why: it.why,
            is_trial: false,
            count: it.count,
            last: it.last,
        }));
        if let Some([own, shown]) = self.tls.certificates() {
            let probes = self.probes.lock();
            let others = image.brokers().keys().filter(|node| **node != self.me);
            let failure = |node: &NodeId| match probes.get(node) {
                Some((_, outcome)) => Some((*node, outcome.clone().err()?)),
                None => Some((*node, "no connection has been attempted yet".to_owned())),
            };
            report.unreached = others.filter_map(failure).collect();
            report.certificate = Some(CertificateReport {
                ends: own.ends.min(shown.ends),
                fingerprint: own.fingerprint.to_string(),
                name: own.name,
            });
        }
        report
    }
}
