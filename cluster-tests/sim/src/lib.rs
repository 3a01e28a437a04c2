//! The seeded simulator: a whole cluster in one thread. One seed always gives the same run, and each
//! invariant's checker looks at the cluster after every step.
//!
//! The log, the replication core, `Liveness`, `Pulses`, the planner, the metadata image, the group coordinator and the group
//! members are the production code. Network, disks, clocks, the quorum's log, the broker's shell and the clients are
//! simulated, together with their faults: messages are late, lost, repeated and reordered; processes
//! crash and pause; a power loss takes what was not synced; syncs fail and stall; disks fill up, flip
//! bits and are replaced; clocks drift; topic settings change. Clients also ask former leaders that do not know it yet.
//! Second processes start with the IDs of nodes. The quorum is destroyed, and recovered from an earlier image.
//! The uploads, deletions and reads of remote logs run against an object store that loses and delays requests.
//! Each node's queue dispatcher serves simulated workers from these logs. Each node's fetcher and the coordinator of a link
//! copy from a model of a Kafka cluster. Clients change and read the schema registry.
//!
//! Not simulated: Raft itself (the quorum is one log that all nodes agree on), expiry of groups, the
//! removal of brokers, and the shell's threads.

mod checks;
mod cluster;
mod convergence;
mod counts;
mod environment;
mod events;
mod faults;
mod groups;
mod invariants;
mod links;
mod outcomes;
mod plan;
mod queues;
mod recovery;
mod remote;
mod run;
mod schemas;
mod seeds;
mod startup;
mod storage;
mod trace;
mod transactions;
mod workload;
mod world;

pub use counts::{Counts, LinkCounts, QueueCounts, RemoteCounts, SchemaCounts};
pub use environment::disk::SimDisk;
pub use seeds::{
    Failure, Run, SeedKind, Totals, first_failure, journal_seeds, link_seeds,
    link_seeds_with_forced_promotions, queue_seeds, queue_seeds_with_crashes,
    queue_seeds_with_remote_logs, run, schema_seeds, seeds_with_compaction,
    seeds_with_compaction_and_losses, seeds_with_compaction_and_moves,
    seeds_with_conditional_appends, seeds_with_duplicates, seeds_with_fixed_policies,
    seeds_with_flapping_streams, seeds_with_groups, seeds_with_idle_partitions,
    seeds_with_kafka_consumers, seeds_with_late_removals, seeds_with_moves, seeds_with_pulses,
    seeds_with_recoveries, seeds_with_recoveries_of_groups, seeds_with_recoveries_of_transactions,
    seeds_with_remote_logs, seeds_with_remote_transactions, seeds_with_setting_changes,
    seeds_with_shutdowns, seeds_with_slow_classic_groups, seeds_with_transactions,
    with_wrong_clock,
};
pub use trace::TraceMode;
