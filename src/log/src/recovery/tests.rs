//! Tests of the `recovery` module.

mod crashes;
mod repair;
