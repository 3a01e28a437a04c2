//! Tests of the `cleanup` module.

pub(crate) mod compaction;
mod settings;
