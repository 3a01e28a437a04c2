//! The schema registry, as one caller uses it. The rules (SR) are in the README of `quorate-schema`.
//!
//! Nothing in this process may parse a schema that a client has sent. That is left to [`checker`] (SR-10).

pub(crate) mod changes;
pub(crate) mod checker;
pub(crate) mod decoded_record;
pub(crate) mod decoder;
pub(crate) mod error;
mod permissions;
pub(crate) mod reads;
pub(crate) mod registration;
pub(crate) mod turns;
