//! Estimates of the memory that a coordinator needs for members (SEC-36).

/// About the bytes that a coordinator needs for a member, with its names.
pub(crate) const MEMBER_MEMORY: usize = 1_024;
/// The same for an item in a member's list of topics or assignors, without its text.
pub(crate) const ITEM_MEMORY: usize = 64;
