//! The state that the router and the copiers of a fetcher share.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_metadata::{LeaderChange, LinkChange, Outcome};
use quorate_types::{Endpoint, LeaderEpoch, LinkName, NodeId, Offset, RaftIndex, TopicPartition};

use crate::host::LinkHost;
use crate::retry::Retry;
use crate::source::SourcePartition;
use crate::status::{FetchStatus, PartitionStatus};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
/// The number of samples from which rates are computed.
const MAX_SAMPLES: usize = 16;

/// The epochs under which this node copies a partition. Everything that it knows about the partition ends with them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Tenure {
    pub(super) leader_epoch: LeaderEpoch,
    pub(super) state_index: RaftIndex,
}

/// Where a partition is copied from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Route {
    pub(super) tenure: Tenure,
    pub(super) source: SourcePartition,
}

/// The partitions that one broker of the source leads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct BrokerRoutes {
    pub(super) address: Endpoint,
    pub(super) cluster_id: String,
    pub(super) requires_tls: bool,
    pub(super) max_rate: Option<u64>,
    pub(super) partitions: BTreeMap<TopicPartition, Route>,
}

/// What outlives the route of a partition.
#[derive(Debug, Default)]
pub(super) struct PartitionProgress {
    pub(super) source_range: Option<Range<Offset>>,
    pub(super) open_transaction: Option<Offset>,
    pub(super) retry: Retry,
}

struct Sample {
    at: Duration,
    lag: u64,
    copied_bytes: u64,
}

#[derive(Default)]
pub(super) struct State {
    pub(super) routes: BTreeMap<NodeId, Arc<BrokerRoutes>>,
    /// An entry for each partition that this node leads and copies.
    pub(super) progress: BTreeMap<TopicPartition, PartitionProgress>,
    /// Set by a copier that suspects a change at the source.
    pub(super) needs_metadata: bool,
    pub(super) metadata_retry: Retry,
    /// The partitions to which a copier is appending. No other copier may compare them with its broker's logs meanwhile,
    /// because it could record its own source epoch for records that it has not checked (LK-9).
    pub(super) appending: BTreeSet<TopicPartition>,
    /// The time until which the link's rate limit is used up.
    pub(super) throttled_until: Duration,
    pub(super) copied_bytes: u64,
    pub(super) copied_records: u64,
    samples: VecDeque<Sample>,
}

pub(super) struct Shared {
    pub(super) host: Arc<dyn LinkHost>,
    pub(super) link: LinkName,
    pub(super) state: Mutex<State>,
}

impl Shared {
    pub(super) fn new(host: Arc<dyn LinkHost>, link: LinkName) -> Self {
        Self {
            host,
            link,
            state: Mutex::default(),
        }
    }

    /// The source's brokers that lead any of the partitions.
    pub(super) fn brokers(&self) -> Vec<NodeId> {
        self.state.lock().routes.keys().copied().collect()
    }

    /// Proposes changes as the leader of their partitions. Returns the partitions whose changes are known to be applied.
    pub(super) async fn propose(
        &self,
        changes: Vec<(TopicPartition, Tenure, LeaderChange)>,
    ) -> BTreeSet<TopicPartition> {
        let mut applied = BTreeSet::new();
        for chunk in changes.chunks(1_000) {
            let changes = chunk.iter().map(|(id, tenure, change)| {
                (*id, tenure.leader_epoch, tenure.state_index, change.clone())
            });
            let change = LinkChange::Leader {
                changes: changes.collect(),
            };

            if let Some(Outcome::ItemResults { refused }) = self.host.propose(change).await {
                let refused: BTreeSet<u32> = refused.iter().map(|item| item.group).collect();
                let items = (0..)
                    .zip(chunk)
                    .filter(|(index, _)| !refused.contains(index));
                applied.extend(items.map(|(_, (id, ..))| *id));
            }
        }
        applied
    }

    fn partition_statuses(&self, state: &State) -> Vec<(TopicPartition, PartitionStatus)> {
        let now = self.host.now();
        let status = |(id, progress): (&TopicPartition, &PartitionProgress)| {
            let status = PartitionStatus {
                high_watermark: self.host.read_view(id)?.high_watermark,
                source_range: progress.source_range.clone(),
                open_transaction: progress.open_transaction,
                problem: progress.retry.problem(now),
            };
            Some((*id, status))
        };
        state.progress.iter().filter_map(status).collect()
    }

    /// Records the total lag if that is due, for the estimate of the remaining time.
    pub(super) fn sample(&self) {
        let now = self.host.now();
        let mut state = self.state.lock();
        if state
            .samples
            .back()
            .is_some_and(|last| now < last.at + SAMPLE_INTERVAL)
        {
            return;
        }

        let sample = Sample {
            at: now,
            lag: total_lag(&self.partition_statuses(&state)),
            copied_bytes: state.copied_bytes,
        };
        if state.samples.len() == MAX_SAMPLES {
            state.samples.pop_front();
        }
        state.samples.push_back(sample);
    }

    pub(super) fn status(&self) -> FetchStatus {
        let now = self.host.now();
        let state = self.state.lock();
        let partitions = self.partition_statuses(&state);
        let lag = total_lag(&partitions);
        let seconds_since = |sample: &Sample| now.saturating_sub(sample.at).as_secs_f64();

        // New partitions raise the lag, so the estimate begins at its peak.
        let peak = state.samples.iter().max_by_key(|sample| sample.lag);
        let time_left = match peak {
            _ if lag == 0 => Some(Duration::ZERO),
            Some(peak) if peak.lag > lag => {
                let seconds = seconds_since(peak) * lag as f64 / (peak.lag - lag) as f64;
                Duration::try_from_secs_f64(seconds).ok()
            }
            _ => None,
        };
        let bytes_per_second = state.samples.front().map_or(0.0, |oldest| {
            (state.copied_bytes - oldest.copied_bytes) as f64 / seconds_since(oldest).max(1.0)
        });

        FetchStatus {
            partitions,
            problem: state.metadata_retry.problem(now),
            copied_bytes: state.copied_bytes,
            copied_records: state.copied_records,
            bytes_per_second: bytes_per_second as u64,
            time_left,
        }
    }
}

fn total_lag(partitions: &[(TopicPartition, PartitionStatus)]) -> u64 {
    let lags = partitions.iter().filter_map(|(_, status)| status.lag());
    lags.fold(0, u64::saturating_add)
}
