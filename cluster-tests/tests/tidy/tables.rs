//! The present exceptions from the rules that `main.rs` checks, and how large each may be. A test that
//! fails prints its table as it would have to be.

/// Files over 800 lines, and their length.
pub const LONG_FILES: &[(&str, usize)] = &[];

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
