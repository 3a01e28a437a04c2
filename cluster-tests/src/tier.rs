//! The size at which tests run. The variable `TEST_TIER` selects it, and `.ci/steps` says which tests each tier runs.

/// A size of tests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tier {
    /// The default, for `cargo test` and `.ci/run`.
    Quick,
    /// The smallest size that still detects what a test is for. `.ci/nightly` uses it with a release build.
    Nightly,
    /// The full size. `.ci/long` uses it with a release build.
    Long,
}

impl Tier {
    /// Returns the tier that `TEST_TIER` names.
    ///
    /// # Panics
    /// If the variable names no tier.
    pub fn current() -> Self {
        match std::env::var("TEST_TIER").as_deref() {
            Ok("quick") | Err(_) => Self::Quick,
            Ok("nightly") => Self::Nightly,
            Ok("long") => Self::Long,
            Ok(name) => panic!("TEST_TIER is {name}, but must be quick, nightly or long"),
        }
    }
}

/// Returns the value for the [current tier](Tier::current).
pub fn by_tier<T>(quick: T, nightly: T, long: T) -> T {
    match Tier::current() {
        Tier::Quick => quick,
        Tier::Nightly => nightly,
        Tier::Long => long,
    }
}
