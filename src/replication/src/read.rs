//! Which records readers may see, and when a node may give final answers.

pub(crate) mod fetch;
pub(crate) mod reads;
pub(crate) mod tenure;
