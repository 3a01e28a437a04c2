//! The throughput of NDJSON writes, and the cost of idle event streams.

mod idle_streams;
mod setup;
mod throughput;
