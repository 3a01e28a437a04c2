//! What operators do to a cluster: restarts, changes of the voters, upgrades and recovery.

mod bundle;
mod certificates;
mod compose_upgrade;
mod expired_records;
mod findings;
mod links;
mod monitoring;
mod node_zero;
mod queue_monitoring;
mod recorded_cluster;
mod recorded_data;
mod recovery;
mod replica_loops;
mod restarts;
mod unclean;
mod upgrades;
mod voters;
