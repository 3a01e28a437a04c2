//! Decides which records compaction and retention may remove (R15, R20).

pub(crate) mod compaction;
pub(crate) mod confirmation;
pub(crate) mod preview;
pub(crate) mod retention;
#[cfg(test)]
pub(crate) mod tests;
