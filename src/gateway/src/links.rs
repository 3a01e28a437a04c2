//! Runs links on this node, and serves the requests of their operators. The LK rules are in the README of `quorate-link`.
//!
//! A link makes nodes connect to any address with their credentials, so every request except a description must be
//! authorized as a super user's before it does anything else (LK-3).

mod host;
mod import_start;
mod import_state;
pub(crate) mod inspector;
pub(crate) mod peers;
pub(crate) mod promotion;
pub(crate) mod remote_registry;
pub(crate) mod reversal;
mod schemas;
pub(crate) mod settings;
pub(crate) mod state;
pub(crate) mod supervisor;
mod view;
