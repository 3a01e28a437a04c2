//! A model of a Kafka cluster with three brokers, and of the applications that use it. It shares no code with the link, and
//! encodes its batches itself.
//!
//! Replication is not modeled: a record is below the high watermark as soon as it is written. At most one broker is down or
//! has stale metadata at a time.

mod applications;
mod batch;
pub(crate) mod cluster;
mod faults;
pub(crate) mod history;
pub(crate) mod log;
pub(crate) mod requests;
