//! Shows which clients cause the load (OPS-60 to OPS-62).
//!
//! A frontend gets a `Usage` from `Clients::track`, and counts requests and errors in it. The gateway adds bytes and
//! delays where it enforces quotas. `Clients::list` combines the tables of all nodes.

pub(crate) mod list;
pub(crate) mod table;
#[cfg(test)]
mod tests;
pub(crate) mod tracking;
pub(crate) mod usage;
