//! The APIs for applications that use no client library: HTTP, and gRPC without client-side logic.
//!
//! Most tests run several cases, each with its own topic, because starting a cluster takes most of the time.
//! `BINARY_UNDER_TEST` names another `quorate` to test.

mod clients;
mod counter;
mod grpc;
mod http;
mod log_lines;
mod setup;
