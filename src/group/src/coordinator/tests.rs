//! Tests of the `coordinator` module.

mod failover;
mod joins;
mod kafka_members;
mod limits;
mod mixed;
mod rebalances;
mod sessions;
mod waits;
