//! Runs links on this node, and serves the requests of their operators. The LK rules are in the README of `quorate-link`.
//!
//! A link makes nodes connect to any address with their credentials, so every request except a description must be
//! authorized as a super user's before it does anything else (LK-3).

mod host;
pub(crate) mod inspector;
pub(crate) mod peers;
pub(crate) mod promotion;
pub(crate) mod reversal;
pub(crate) mod settings;
pub(crate) mod state;
pub(crate) mod supervisor;
mod view;
