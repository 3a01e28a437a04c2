//! Estimates of the memory that a coordinator needs for members (SEC-36).

/// The approximate number of bytes that a coordinator needs for one member, including its IDs and names.
pub(crate) const MEMBER_MEMORY: usize = 1_024;
/// The approximate overhead in bytes of one item in a member's list of topics or assignors, excluding its text.
pub(crate) const ITEM_MEMORY: usize = 64;
