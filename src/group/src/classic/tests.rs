//! Tests of the `classic` module.

mod random;
pub(crate) mod rebalances;
