//! Generates load on a cluster, measures it, and checks the results.
//!
//! - [`Writer`] writes numbered records with keys, and remembers which were acknowledged and at which offsets.
//!   [`check`] compares this history with the log and finds records that were lost, moved, duplicated, invented or
//!   reordered.
//! - [`produce`], [`consume`], [`end_to_end`], [`transactions`] and [`failover`] are benchmarks, with open or closed
//!   loops, latency histograms and a warm-up that is not measured. Their [`Report`] shows when the
//!   load generator itself could not keep up.

mod batch_sink;
mod consume_load;
mod cpu;
mod drive;
mod end_to_end;
mod failover;
mod gaps;
mod history;
mod latencies;
mod monitor;
mod payload;
mod probe;
mod produce_load;
mod reader;
mod report;
mod request_sink;
mod schedule;
mod transaction_load;
mod writer;

pub use consume_load::{ConsumeOptions, consume};
pub use end_to_end::end_to_end;
pub use failover::{FailoverOptions, KillPlan, Nodes, failover, watch_failovers};
pub use gaps::longest_gap;
pub use history::{History, SentRecord, StoredRecord, Violation, check};
pub use latencies::{Latencies, Percentiles};
pub use monitor::Monitor;
pub use probe::{Fault, ProbeReport, ProbedFault, WriteProbe};
pub use produce_load::{ProduceOptions, produce};
pub use reader::{ReadFailed, read_all, read_from};
pub use report::{FailoverReport, Gap, LoadFailed, Report};
pub use schedule::Plan;
pub use transaction_load::transactions;
pub use writer::{LeaderChange, Writer, WriterFailed, WriterOptions};
