//! What operators do to a cluster: restarts, changes of the voters, upgrades and recovery.

mod recovery;
mod unclean;
