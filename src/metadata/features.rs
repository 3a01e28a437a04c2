//! Feature levels. They let nodes of two versions build the same image while a cluster is upgraded
//! node by node: the effect of a command depends on the level in the image, never on the binary.
//!
//! Each broker registers the levels that its binary supports. The level rises only if all
//! registered brokers support the new one, and it never falls. A node whose binary does not support
//! the image's level must stop ([`check_level`]).

/// The lowest feature level that this binary supports.
pub const MIN_LEVEL: u32 = 1;
/// The highest feature level that this binary supports.
pub const MAX_LEVEL: u32 = 9;
/// From this feature level on, nodes send each other pulses, and silence fences a broker before its session ends (M27).
pub const PULSES_LEVEL: u32 = 6;
/// From this feature level on, the cluster has users, ACLs and a mode of security (SEC-27).
pub const SECURITY_LEVEL: u32 = 7;
/// From this feature level on, there are transactions (TX-1).
pub const TRANSACTIONS_LEVEL: u32 = 8;
/// From this feature level on, partitions move, brokers have marks, and registrations list their copies (OPS-5 to OPS-12).
pub const MOVES_LEVEL: u32 = 9;

/// The image's feature level, which this binary does not support.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the cluster is at feature level {0}, but this version supports only levels {MIN_LEVEL} to {MAX_LEVEL}; \
     run the same version as the other nodes"
)]
pub struct UnknownLevel(pub u32);

/// Checks that this binary supports the level of an image.
///
/// # Errors
/// [`UnknownLevel`]. The node must stop, because it would build another image than the other nodes.
pub fn check_level(level: u32) -> Result<(), UnknownLevel> {
    if (MIN_LEVEL..=MAX_LEVEL).contains(&level) {
        Ok(())
    } else {
        Err(UnknownLevel(level))
    }
}

/// The level of the first version. It is not stored, so an image or a broker without a level has
/// it.
pub(crate) fn first_level() -> u32 {
    1
}

pub(crate) fn is_first_level(level: &u32) -> bool {
    *level == first_level()
}
