//! The environment variables that change a run without changing its size.

use std::path::PathBuf;

/// Returns the number in `SEED`, or else a random one. It prints the seed, so that a failed test can be repeated.
///
/// # Panics
/// If the variable is not a number.
pub fn seed() -> u64 {
    let seed = match std::env::var("SEED") {
        Ok(text) => text.parse().expect("SEED is a number"),
        Err(_) => rand::random(),
    };
    println!("SEED={seed}");
    seed
}

/// Returns the `quorate` program that `BINARY_UNDER_TEST` names, or else `default`.
pub fn binary_under_test(default: &str) -> PathBuf {
    std::env::var_os("BINARY_UNDER_TEST").map_or_else(|| default.into(), PathBuf::from)
}
