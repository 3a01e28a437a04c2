//! Reads and verifies the files of a stopped node, without changing them.

pub(crate) mod finding;
pub(crate) mod offline;
#[cfg(test)]
mod tests;
pub(crate) mod verify;
pub(crate) mod verify_directory;
mod verify_files;
pub(crate) mod verify_segment;
pub(crate) mod view;
