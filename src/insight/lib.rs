//! Explains the cluster to people: its state, its problems with what to do about them, its incidents and its history. It
//! only reads; `quorate-gateway` serves clients.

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
mod reports;
mod sampler;
mod seen;
mod unknown;

pub use counts::{ClusterCounts, NodeCounts, OfflinePartitions, PartitionCounts};
pub use disks::Disk;
pub use explain::Explanation;
pub use findings::{Finding, Severity, count_repairs};
pub use history::{History, HistoryPart, HistorySpan, Quantity, Samples, current};
pub use history_query::{ClusterHistory, HistoryQuery};
pub use incidents::{Incident, IncidentKind, Incidents, Subject};
pub use insight::{Insight, OtherNodes};
pub use lag::{PartitionLag, lags, led_logs};
pub use moves::{Drain, MoveProgress, Moves};
pub use reports::{NodeReport, Storage};
