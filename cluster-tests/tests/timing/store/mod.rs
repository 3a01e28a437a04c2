//! Tiered storage under load. The tests need a bucket, so they are ignored: `.ci/store timing` runs them.

mod history;
mod new_node;
mod outage;
mod reads;
mod setup;
