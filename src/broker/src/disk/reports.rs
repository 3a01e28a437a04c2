//! Reports the state of this node's disk to the cluster: its free space (R19), and repaired segments (R13).

use std::sync::Arc;
use std::time::Duration;

use quorate_log::{DataDirectory, Space, SpaceState};
use quorate_metadata::{Command, DiskReport, DiskState};
use quorate_net::aligned_interval;
use quorate_quorum::QuorumHandle;
use quorate_types::NodeId;
use tracing::{debug, info, warn};

use crate::disk::pressure::DiskPressure;

/// How often the disk's space is measured.
const INTERVAL: Duration = Duration::from_millis(500);

/// The timeout for proposing a report.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Reports the state of this node's disk, or a repair, to the cluster. The report of a full disk moves leaderships, and
/// [`watch_space`] repeats it until the image shows it. All other reports are only displayed to operators. The caller
/// therefore does not need the outcome.
pub(crate) async fn report_disk(
    quorum: QuorumHandle,
    node: NodeId,
    report: DiskReport,
    why: String,
) {
    let image = quorum.image();
    let Some(broker) = image.broker(node) else {
        return;
    };
    let command = Command::ReportDisk {
        node,
        epoch: broker.epoch,
        report,
        details: why,
    };
    if let Err(error) = quorum.propose(vec![command], TIMEOUT).await {
        debug!(%error, "a report about the disk was not decided");
    }
}

/// Monitors the free space, throttles producers when it is low, and reports changes of the disk's state.
pub(crate) async fn watch_space(
    quorum: QuorumHandle,
    node: NodeId,
    directory: Arc<DataDirectory>,
    pressure: Arc<DiskPressure>,
) {
    let mut ticks = aligned_interval(INTERVAL);
    let mut previous_state = DiskState::HasSpace;
    loop {
        ticks.tick().await;
        let Some((space, space_state)) = directory.space().check() else {
            // The file system does not report its size.
            return;
        };
        let state = match space_state {
            SpaceState::Enough => DiskState::HasSpace,
            SpaceState::Low => DiskState::Low,
            SpaceState::Full => DiskState::Full,
        };

        let Space { free, reserve, .. } = space;
        let is_low = state == DiskState::Low;
        pressure.set_left(is_low.then(|| free.saturating_sub(reserve)));

        if std::mem::replace(&mut previous_state, state) != state {
            match state {
                DiskState::HasSpace => info!(free, reserve, "the disk has space again"),
                DiskState::Low => warn!(free, reserve, "the disk is almost full"),
                DiskState::Full => warn!(
                    free,
                    reserve, "the disk is full, so new records are rejected"
                ),
            }
        }

        let image = quorum.image();
        if image
            .broker(node)
            .is_some_and(|broker| broker.disk != state)
        {
            let mebibytes = |bytes: u64| bytes >> 20;
            let why = format!(
                "{} MiB are free, and {} MiB are reserved for metadata and deletions",
                mebibytes(free),
                mebibytes(reserve)
            );
            report_disk(quorum.clone(), node, DiskReport::State(state), why).await;
        }
    }
}
