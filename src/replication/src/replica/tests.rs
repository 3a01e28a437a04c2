//! Tests of the `replica` module.

mod disk;
mod failover;
mod loss;
mod moves;
