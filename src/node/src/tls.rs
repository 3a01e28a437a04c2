//! Keeps a node's TLS state up to date. It reloads the credentials directory, applies the security policy from the
//! metadata, and probes which other nodes accept TLS.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use quorate_auth::{CertificateReport, Mode, SecurityReport, SeenRefusal};
use quorate_config::NodeSettings;
use quorate_gateway::Gateway;
use quorate_metadata::{Broker, MetadataImage};
use quorate_net::tls::{FolderError, NodeTls, TlsPolicy};
use quorate_quorum::QuorumHandle;
use quorate_types::{BrokerEpoch, NodeId, Timestamp};
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

/// The interval at which the credentials directory is reloaded and unreachable nodes are probed again. The directory is
/// polled because file system notifications miss changes to mounted secrets (SEC-8).
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The interval at which reachable nodes are probed again, and at which a node that is waiting for its certificate
/// repeats the warning.
const LONG_INTERVAL: Duration = Duration::from_secs(10);
const HOUR_MS: i64 = 3_600_000;

/// A node's certificates, and the results of probing other nodes with them. Cheap to clone.
#[derive(Clone)]
pub(crate) struct TlsManager {
    pub(crate) tls: NodeTls,
    me: NodeId,
    folder: PathBuf,
    /// The host names and IP addresses that are advertised to clients, except in addresses that are known not to work.
    advertised: Arc<Mutex<BTreeSet<String>>>,
    /// The last probe of each node.
    probes: Arc<Mutex<BTreeMap<NodeId, ProbeOutcome>>>,
}

/// The result of a TLS connection to another node.
struct ProbeOutcome {
    time: Instant,
    /// The node's registration at that time. A failure says nothing about a process that has registered since.
    epoch: BrokerEpoch,
    result: io::Result<()>,
}

impl TlsManager {
    /// Loads the node's credentials. If `tls-dir` is set, or the default directory contains files, this waits until the
    /// credentials are usable, because a node must never fall back to plaintext (SEC-8).
    pub(crate) async fn start(settings: &NodeSettings) -> Self {
        let folder = settings.credentials_dir();
        let listeners = settings
            .kafka_listeners
            .iter()
            .map(|listener| &listener.advertise);
        let advertised = listeners
            .chain([&settings.advertise])
            .map(|endpoint| endpoint.host.clone())
            .collect();

        let manager = Self {
            tls: NodeTls::new(&folder),
            me: settings.node_id,
            folder,
            advertised: Arc::new(Mutex::new(advertised)),
            probes: Arc::default(),
        };

        let mut last_warning: Option<Instant> = None;
        loop {
            manager.reload().await;
            let why = match manager.tls.problem() {
                Some(problem) => manager.describe(&problem),
                None if manager.tls.has_certificate() || settings.tls_dir.is_none() => {
                    return manager;
                }
                None => manager.with_remedy(format!("{} has no tls.crt", manager.folder.display())),
            };

            if last_warning.is_none_or(|time| time.elapsed() >= LONG_INTERVAL) {
                warn!("the node is waiting for its certificate: {why}");
                last_warning = Some(Instant::now());
            }
            sleep(CHECK_INTERVAL / 4).await;
        }
    }

    fn describe(&self, problem: &FolderError) -> String {
        match problem.remedy() {
            Some(remedy) => format!("{problem}; {remedy}"),
            None => self.with_remedy(problem),
        }
    }

    /// Replaces the hosts that the certificate should have, so that no advice names one that is wrong (OPS-50).
    pub(crate) fn set_advertised_hosts(&self, hosts: Vec<String>) {
        *self.advertised.lock() = hosts.into_iter().collect();
    }

    fn with_remedy(&self, problem: impl std::fmt::Display) -> String {
        let mut hosts = Vec::from_iter(self.advertised.lock().clone());
        if hosts.is_empty() {
            hosts.push("HOST".to_owned());
        }
        let names = hosts.join(",");
        format!(
            "{problem}; to create a credentials directory for this node, run `quorate cert create CERTS --node \
             {names}`"
        )
    }

    async fn reload(&self) {
        let tls = self.tls.clone();
        let previous_problem = self.tls.problem();

        match tokio::task::spawn_blocking(move || tls.reload()).await {
            Ok(Ok(true)) => {
                self.probes.lock().clear();
                if let Some([certificate, _]) = self.tls.certificates() {
                    info!(name = certificate.name, fingerprint = %certificate.fingerprint, folder = %self.folder.display(), "using a certificate");
                }
                if let Some(why) = self.missing_names() {
                    warn!("{why}");
                }
            }
            Ok(Err(problem))
                if self.tls.has_certificate() && previous_problem.as_ref() != Some(&problem) =>
            {
                warn!(
                    "the node continues to use its previous certificate: {}",
                    self.describe(&problem)
                );
            }
            _ => {}
        }
    }

    /// Describes the problem if the certificate for clients lacks one of the advertised names.
    fn missing_names(&self) -> Option<String> {
        let [_, client_facing] = self.tls.certificates()?;
        let hosts = self.advertised.lock().clone();
        let missing = hosts.iter().find(|host| !client_facing.is_for(host))?;
        Some(self.with_remedy(format!(
            "clients will reject the certificate in {} because it lacks the advertised name {missing}; if that name \
             is wrong, correct `advertise` or `kafka-listen` instead of the certificate",
            self.folder.display()
        )))
    }

    /// Applies the image's security mode and revoked certificates to all connections.
    pub(crate) fn apply(&self, image: &MetadataImage) {
        let security = image.security();
        self.tls.set_policy(TlsPolicy {
            mode: image.cluster_id().map(|_| security.policy.mode),
            revoked: security.revoked.keys().cloned().collect(),
        });
    }

    async fn follow_policy(&self, quorum: &QuorumHandle) {
        let mut images = quorum.images();
        let mut applied_version = None;
        loop {
            let image = Arc::clone(&images.borrow_and_update());
            let security = image.security();
            let version = (image.cluster_id(), security.policy, security.revoked.len());
            let previous_version = applied_version.replace(version);
            if previous_version != Some(version) {
                self.apply(&image);
            }

            drop(image);
            if images.changed().await.is_err() {
                return;
            }
        }
    }

    /// Probes which other nodes accept TLS. This node's connections to those nodes then switch to TLS (SEC-10).
    async fn probe(&self, image: &MetadataImage) {
        let others = image
            .brokers()
            .values()
            .filter(|broker| broker.node != self.me);
        let is_fresh = |node| {
            self.probes
                .lock()
                .get(node)
                .is_some_and(|probe| probe.result.is_ok() && probe.time.elapsed() < LONG_INTERVAL)
        };

        let targets = others.filter(|broker| !is_fresh(&broker.node));
        join_all(targets.map(async |broker| {
            let result = self.tls.probe(&broker.internal).await;
            let outcome = ProbeOutcome {
                time: Instant::now(),
                epoch: broker.epoch,
                result,
            };
            self.probes.lock().insert(broker.node, outcome);
        }))
        .await;
    }

    /// Keeps the policy, the credentials and the token issuer's keys up to date, until the future is dropped.
    pub(crate) async fn run(self, quorum: QuorumHandle, gateway: Gateway) {
        let reload_credentials = async {
            loop {
                self.reload().await;
                if self.tls.has_certificate() {
                    self.probe(&quorum.image()).await;
                }
                sleep(CHECK_INTERVAL).await;
            }
        };
        let refresh_issuer_keys = async {
            loop {
                gateway.refresh_issuer_keys().await;
                sleep(CHECK_INTERVAL).await;
            }
        };

        tokio::join!(
            self.follow_policy(&quorum),
            reload_credentials,
            refresh_issuer_keys
        );
    }

    /// Builds this node's report for `quorate security`.
    pub(crate) fn report(&self, gateway: &Gateway, image: &MetadataImage) -> SecurityReport {
        let mut report = gateway.security_report();
        report.problems.extend(
            self.tls
                .problem()
                .map(|problem| self.describe(&problem))
                .into_iter()
                .chain(self.missing_names()),
        );

        let failures = self.tls.failed_handshakes().into_iter();
        let recent = failures
            .filter(|(_, failure)| Timestamp::now().millis() - failure.last.millis() < HOUR_MS);
        report
            .refusals
            .extend(recent.map(|(host, failure)| SeenRefusal {
                principal: String::new(),
                host: host.to_string(),
                reason: failure.why,
                is_trial: false,
                count: failure.count,
                last_seen_at: failure.last,
            }));

        if let Some([certificate, client_facing]) = self.tls.certificates() {
            let probes = self.probes.lock();
            let others = image
                .brokers()
                .values()
                .filter(|broker| broker.node != self.me);
            let failure = |broker: &Broker| match probes.get(&broker.node) {
                Some(probe) if probe.result.is_ok() || probe.epoch == broker.epoch => {
                    Some((broker.node, probe.result.as_ref().err()?.to_string()))
                }
                // Only turning security on has to wait for the first probe (SEC-4). Afterward, a node needs TLS to register.
                _ if image.security().policy.mode == Mode::On => None,
                _ => Some((
                    broker.node,
                    "no connection has been attempted yet".to_owned(),
                )),
            };
            report.unreached = others.filter_map(failure).collect();
            report.certificate = Some(CertificateReport {
                expires_at: certificate.ends.min(client_facing.ends),
                fingerprint: certificate.fingerprint.to_string(),
                name: certificate.name,
            });
        }

        report
    }
}
