//! Which records readers may see, and when a node is sure enough of its role to send a final response.

pub(crate) mod fetch;
mod follower_reads;
pub(crate) mod lookup;
pub(crate) mod reads;
pub(crate) mod tenure;
