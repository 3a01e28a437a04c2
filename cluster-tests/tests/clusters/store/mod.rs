//! Tiered storage (the TS rules). `operations/recovery` restores a lost cluster from the store, and `timing/store` has the
//! measurements at full size.
//!
//! The store is a temporary directory. `.ci/store` repeats some of these tests with a bucket, and runs those that need
//! one. `BINARY_UNDER_TEST` names another `quorate` to test.

mod bucket;
mod damage;
mod defaults;
mod deletion;
mod health;
mod lag;
mod moves;
mod protection;
mod refusals;
mod setup;
mod twins;
mod uploads;
