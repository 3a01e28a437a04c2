//! The present exceptions from the rules that `main.rs` checks, and how large each may be. A test that
//! fails prints its table as it would have to be.

/// Functions over 100 lines and files over 800: their lines, and why they are not divided.
pub const LONG: &[(&str, usize, &str)] = &[
    ("cluster-tests/sim/src/run.rs handle", 203, "an arm for each event"),
    ("src/broker/src/broker/start.rs start", 153, "puts the broker together, in order"),
];

/// Test functions over 100 lines, by crate.
pub const LONG_TESTS: &[(&str, usize)] = &[
    ("cluster-tests", 6),
    ("src/node", 3),
];

/// Import cycles: the files that import each other, directly or indirectly, and their number.
pub const CYCLES: &[(&str, usize)] = &[];

/// Type names that a crate defines more than once, and how often.
pub const REPEATED_TYPES: &[(&str, usize)] = &[];

/// Words that no doc comment may begin with.
pub const VAGUE_WORDS: &[&str] = &[
    "so many",
    "so long",
    "so much",
    "so soon",
    "so often",
    "who",
    "whoever",
    "what is",
    "one of those",
    "that one",
    "none any more",
];

/// Doc comments that begin with one of them, by crate.
pub const VAGUE_DOCS: &[(&str, usize)] = &[];
