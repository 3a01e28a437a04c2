//! Feature levels. They let nodes of two versions build the same image while a cluster is upgraded
//! node by node: the effect of a command depends on the level in the image, never on the binary.
//!
//! Each broker registers the levels that its binary supports. The level rises only if all
//! registered brokers support the new one, and it never falls. A node whose binary does not support
//! the image's level must stop ([`check_level`]).
//!
//! There is only one level so far. Until the first release, new features do not get a level of
//! their own.

use std::sync::atomic::{AtomicBool, Ordering};

/// The lowest feature level that this binary supports.
pub const MIN_LEVEL: u32 = 1;
/// The highest feature level that this binary supports.
pub const MAX_LEVEL: u32 = 1;
/// The level of an empty image, before the cluster is bootstrapped. It must never change.
pub(crate) const FIRST_LEVEL: u32 = 1;

/// Set by [`claim_next_level`]. It applies to the whole process, because it stands for a different binary.
static CLAIMS_NEXT_LEVEL: AtomicBool = AtomicBool::new(false);

/// Makes this process act like the next release, so that one binary can test an upgrade (OPS-28). It then also supports
/// the level after [`MAX_LEVEL`], at which every command has the same effect. New clusters still start at [`MAX_LEVEL`].
pub fn claim_next_level() {
    CLAIMS_NEXT_LEVEL.store(true, Ordering::Relaxed);
}

/// The highest feature level that this process supports: [`MAX_LEVEL`], or one more after [`claim_next_level`].
pub fn max_supported_level() -> u32 {
    MAX_LEVEL + u32::from(CLAIMS_NEXT_LEVEL.load(Ordering::Relaxed))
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
