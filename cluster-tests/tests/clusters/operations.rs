//! What operators do to a cluster: restarts, changes of the voters, upgrades and recovery.

mod monitoring;
mod unclean;
mod voters;
