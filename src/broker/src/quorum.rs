//! What a broker sends to the metadata quorum and the active controller.

pub(crate) mod accumulator;
pub(crate) mod lifecycle;
pub(crate) mod proposals;
pub(crate) mod transaction_changes;
