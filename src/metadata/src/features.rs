//! Feature levels. They let nodes of two versions build the same image while a cluster is upgraded
//! node by node: the effect of a command depends on the level in the image, never on the binary.
//!
//! Each broker registers the levels that its binary supports. The level rises only if all
//! registered brokers support the new one, and it never falls. A node whose binary does not support
//! the image's level must stop ([`check_level`]).
//!
//! A released level never changes. The crate's README lists what each level adds, and how to add more (M7).

pub(crate) mod added_names;
#[cfg(test)]
mod tests;

use std::sync::atomic::{AtomicU32, Ordering};

/// The level of the first release, and of an empty image. Every later build supports it.
pub const MIN_LEVEL: u32 = 1;
/// The level that follows the first release.
pub(crate) const LEVEL_2: u32 = 2;
/// The highest feature level that this binary supports.
pub const MAX_LEVEL: u32 = LEVEL_2;

/// Set by [`limit_level`]. It applies to the whole process, because it stands for a different binary.
static SUPPORTED_LEVEL: AtomicU32 = AtomicU32::new(MAX_LEVEL);

/// Makes this process act like an earlier release, whose highest level is `level`, so that one binary can test an upgrade
/// (OPS-28).
pub fn limit_level(level: u32) {
    SUPPORTED_LEVEL.fetch_min(level, Ordering::Relaxed);
}

/// The highest feature level that this process supports: [`MAX_LEVEL`], or a lower one after [`limit_level`].
pub fn max_supported_level() -> u32 {
    SUPPORTED_LEVEL.load(Ordering::Relaxed)
}

/// An error for a feature level that this binary does not support.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the cluster is at feature level {0}, but this version supports only levels {MIN_LEVEL} to {max}; \
     run the same version as the other nodes",
    max = max_supported_level()
)]
pub struct UnknownLevel(pub u32);

/// Checks that this binary supports the level of an image.
///
/// # Errors
/// [`UnknownLevel`]. The node must stop, because its image would diverge from those of the other nodes.
pub fn check_level(level: u32) -> Result<(), UnknownLevel> {
    if (MIN_LEVEL..=max_supported_level()).contains(&level) {
        Ok(())
    } else {
        Err(UnknownLevel(level))
    }
}
