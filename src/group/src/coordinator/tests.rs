//! Tests of the `coordinator` module.

mod failover;
mod joins;
mod limits;
mod rebalances;
mod sessions;
mod waits;
