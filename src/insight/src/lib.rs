//! Diagnostics for operators: the cluster's state, its current problems with advice, past incidents, and metric history.
//!
//! This crate never changes the cluster. Client requests are served by `quorate-gateway`.

mod cluster_view;
mod counts;
mod disk_trend;
mod disks;
mod explain;
mod findings;
mod history;
mod history_query;
mod incidents;
mod insight;
mod lag;
mod moves;
mod read_history;
mod read_reports;
mod remote_logs;
mod reports;
mod sampler;
mod unknown_samples;

pub use counts::{ClusterCounts, NodeCounts, OfflinePartitions, PartitionCounts};
pub use disks::Disk;
pub use explain::Explanation;
pub use findings::{Finding, Severity, count_repairs, voter_rack_warning};
pub use history::{History, HistoryPart, HistorySpan, Quantity, Samples, current};
pub use history_query::{ClusterHistory, HistoryQuery};
pub use incidents::{Incident, IncidentKind, Incidents, Subject};
pub use insight::{Insight, LinkStatuses, LocalQueues, OtherNodes};
pub use lag::{PartitionLag, lags, led_logs};
pub use moves::{Drain, MoveProgress, Moves};
pub use remote_logs::{RemoteProblems, UploadBacklog, led_remote_logs, upload_lag_limit};
pub use reports::{NodeReport, Storage};
