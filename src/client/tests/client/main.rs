//! The client library against fake servers.
#![allow(clippy::unwrap_used, reason = "a test may fail where it stands")]

mod address_fallback;
mod admin;
mod consumer;
mod fake;
mod group;
mod producer;
