//! Replication streams between this node and the leaders and followers on other nodes.

pub(crate) mod follower_queue;
pub(crate) mod leader_links;
pub(crate) mod lost_leaders;
pub(crate) mod read_budget;
pub(crate) mod receiver;
