//! The invariants of remote logs. `remote/checks.rs` and `remote/readers.rs` call them.

pub(crate) mod i07_producer_state;
pub(crate) mod i27_size_retention;
pub(crate) mod i50_object_contents;
pub(crate) mod i51_no_gap_between_logs;
pub(crate) mod i52_consistent_reads;
pub(crate) mod i53_leader_continuity;
pub(crate) mod i54_liveness;
pub(crate) mod ts06_current_leader;
