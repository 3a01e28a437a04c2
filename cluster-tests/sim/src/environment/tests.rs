//! Tests of the `environment` module.

mod disk;
