//! The offline steps that rebuild the quorum after most voters are lost (OPS-31), and backups of the metadata
//! (OPS-32). `quorate-metadata` decides what the recovered image contains.
//!
//! Invariants:
//! - A step that is refused changes nothing in the data directory.
//! - A step that is interrupted can be repeated. Until it has finished, the node does not start.

pub(crate) mod backup;
pub(crate) mod error;
pub(crate) mod files;
mod remote;
pub(crate) mod stopped_node;
#[cfg(test)]
mod tests;
