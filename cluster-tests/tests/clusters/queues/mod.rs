//! Queues over gRPC and HTTP. `timing/queues.rs` measures how soon records are delivered.
//!
//! `BINARY_UNDER_TEST` names another `quorate` to test.

mod changes;
mod dead_letters;
mod failures;
mod http;
mod key_order;
mod log_contents;
mod poison;
mod setup;
mod starts;
mod tiered;
mod wrong_input;
