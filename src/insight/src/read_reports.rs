//! Builds this node's report and fetches those of the other nodes.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use quorate_link::LinkDescription;
use quorate_macros::boxed;
use quorate_types::{ErrorCode, NodeId, RequestError};
use tokio::time::{Instant, timeout};

use crate::insight::Insight;
use crate::remote_logs::{RemoteProblems, led_remote_logs, upload_lag_limit};
use crate::reports::{NodeReport, Storage};

/// How long fetched reports are reused.
const MAX_AGE: Duration = Duration::from_secs(1);
/// How long to wait for another node. A node that times out is missing until the next fetch.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(50);
/// The maximum number of nodes that are queried together. In larger clusters, the rest can be queried individually.
const MAX_NODES: usize = 32;

/// The resident memory of this process, in bytes.
fn resident_memory() -> u64 {
    quorate_os::process_usage(std::process::id()).map_or(0, |usage| usage.resident_memory)
}

/// Identifies the disk that holds a directory. The boot ID is included because device numbers repeat across machines.
fn disk_id(directory: &Path) -> Option<String> {
    let machine = quorate_os::boot_id()?;
    let disk = fs::metadata(directory).ok()?.dev();
    Some(format!("{machine}/{disk}"))
}

impl Insight {
    /// This node's report.
    pub fn own_report(&self) -> NodeReport {
        let broker = &self.state.broker;
        let image = self.state.quorum.image();
        let (directory, space) = broker.log_directory();
        let (logs_per_hour, used_per_hour) = {
            let trend = self.state.disk_trend.lock();
            (trend.logs_per_hour(), trend.used_per_hour())
        };

        NodeReport {
            node: self.state.me,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            feature_level: self.state.quorum.image().feature_level(),
            started: self.started(),
            memory: resident_memory(),
            clock_offset_ms: broker.clock_offset_ms(),
            not_ready: broker.ready().err().map(|error| error.to_string()),
            storage: space.map(|disk| Storage {
                logs: broker.total_log_size(),
                tiered_logs: broker.tiered_log_size(),
                free: disk.free,
                size: disk.size,
                reserve: disk.reserve,
                disk: disk_id(directory).unwrap_or_default(),
                logs_per_hour,
                used_per_hour,
                directory: directory.display().to_string(),
                flush_time: broker.flush_time(),
            }),
            settings: self.state.settings.clone(),
            security: (self.state.security)(),
            address_problems: self.state.address_problems.lock().clone(),
            queue_problems: self.state.queues.problems(),
            remote: RemoteProblems {
                failing: broker.failing_store_requests(),
                ..RemoteProblems::of(led_remote_logs(broker, &image), upload_lag_limit(&image))
            },
        }
    }

    /// Fetches the report of one node.
    ///
    /// # Errors
    /// `BROKER_NOT_AVAILABLE` if there is no such node, or if it does not respond.
    #[boxed]
    pub async fn report_of(&self, node: NodeId) -> Result<NodeReport, RequestError> {
        if node == self.state.me {
            return Ok(self.own_report());
        }

        let image = self.state.quorum.image();
        let broker = image.broker(node).ok_or_else(|| {
            let why = format!("there is no node {node}");
            RequestError::new(ErrorCode::BrokerNotAvailable, why)
        })?;
        self.state
            .others
            .describe_node(node, &broker.internal)
            .await
    }

    /// Why a node is not ready, according to its cached report.
    pub(crate) fn not_ready_reason(&self, node: NodeId) -> Option<String> {
        let cached = self.state.reports.lock();
        let (_, reports) = cached.as_ref()?;
        reports.get(&node)?.not_ready.clone()
    }

    /// The reports of all running nodes that respond promptly. They are at most a second old.
    #[boxed]
    pub async fn reports(&self) -> Arc<BTreeMap<NodeId, NodeReport>> {
        if let Some((fetched_at, reports)) = &*self.state.reports.lock()
            && fetched_at.elapsed() < MAX_AGE
        {
            return Arc::clone(reports);
        }

        let image = self.state.quorum.image();
        let brokers = image.brokers().values().filter(|broker| !broker.is_gone());
        let requests = brokers.take(MAX_NODES).map(|broker| async {
            let report = timeout(REQUEST_TIMEOUT, self.report_of(broker.node)).await;
            Some((broker.node, report.ok()?.ok()?))
        });
        let reports: BTreeMap<_, _> = join_all(requests).await.into_iter().flatten().collect();

        let reports = Arc::new(reports);
        *self.state.reports.lock() = Some((Instant::now(), Arc::clone(&reports)));
        reports
    }

    /// The descriptions of all links, in the order of their names. They arrived at most a second ago.
    #[boxed]
    pub async fn links(&self) -> Arc<[LinkDescription]> {
        let image = self.state.quorum.image();
        let mut cache = self.state.link_descriptions.lock().await;
        if let Some((fetched_at, descriptions)) = &*cache
            && fetched_at.elapsed() < MAX_AGE
            && descriptions
                .iter()
                .map(|description| &description.link.name)
                .eq(image.links().all().map(|link| &link.name))
        {
            return Arc::clone(descriptions);
        }

        let descriptions: Arc<[_]> = self.state.links.describe().await.into();
        *cache = Some((Instant::now(), Arc::clone(&descriptions)));
        descriptions
    }
}
