//! Tests of the `leader` module.

mod idempotence;
mod isolation;
mod produce;
