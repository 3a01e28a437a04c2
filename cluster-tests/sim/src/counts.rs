//! Statistics of runs. They show whether the scenarios that a test relies on still occur after a change.
#![allow(missing_docs)] // Fields without a comment are named after what they hold.

/// The totals of one run or of several.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    /// Events that changed something, in all phases.
    pub steps: u64,
    /// Steps of the phase in which faults are injected.
    pub steps_with_faults: u64,
    pub events: u64,
    pub faults: u64,
    /// Batches acknowledged with `acks=all`.
    pub acked: u64,
    /// Acknowledgments of conditional batches (I57).
    pub conditional_appends: u64,
    /// Acknowledgments of conditional batches that had been acknowledged before.
    pub conditional_retries: u64,
    /// Requests that were refused for their condition.
    pub conditional_refusals: u64,
    /// The refusals among them that were for a record with the same key.
    pub key_conflicts: u64,
    /// Reads of records from followers (OPS-44).
    pub follower_reads: u64,
    /// Changes of a partition's leader epoch.
    pub elections: u64,
    pub unclean_elections: u64,
    /// Truncations of logs in running processes.
    pub truncations: u64,
    /// Processes started.
    pub starts: u64,
    /// Duplicate processes that were started with the ID of a node (M32).
    pub duplicates: u64,
    /// Duplicate processes that managed to register.
    pub takeovers: u64,
    /// Replicas found damaged.
    pub damaged: u64,
    /// Damaged segments repaired.
    pub repaired: u64,
    /// Checkpoints of journals.
    pub journal_checkpoints: u64,
    pub topics_deleted: u64,
    pub groups_deleted: u64,
    /// Offset commits with a known outcome.
    pub commits: u64,
    /// Partitions assigned to members of groups.
    pub assigned: u64,
    /// Partitions assigned to members that use Kafka's consumer protocol.
    pub assigned_by_consumer_protocol: u64,
    /// Partitions that the coordinator assigned to classic consumers (G8).
    pub assigned_in_mixed_groups: u64,
    /// Classic groups converted (G9).
    pub conversions: u64,
    /// Conversions during which a cooperative member still had to revoke a partition.
    pub conversions_between_rounds: u64,
    /// Static members that replaced an absent predecessor, in groups with Kafka consumers (G5).
    pub static_returns: u64,
    /// Restarts of Kafka consumers after the faults, for which I48 was checked.
    pub fault_free_restarts: u64,
    /// Answers that clients treat as final, given after the quorum confirmed them (R18).
    pub final_answers: u64,
    /// Brokers fenced for missed pulses (M28).
    pub vanished_brokers: u64,
    /// Transactions committed.
    pub transactions: u64,
    /// Moves that have ended.
    pub moves: u64,
    /// Recoveries of a destroyed quorum.
    pub recoveries: u64,
    /// Upgrades that were finished while faults struck.
    pub upgrades: u64,
    /// Processes of the old release that stopped at the new feature level.
    pub refused_levels: u64,
    pub remote: RemoteCounts,
    pub queue: QueueCounts,
    pub link: LinkCounts,
    pub schemas: SchemaCounts,
}

/// The totals of runs with a schema registry.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SchemaCounts {
    /// Versions that registrations have added.
    pub registrations: u64,
    /// References of those versions.
    pub references: u64,
    /// Registrations that failed their compatibility check.
    pub incompatible: u64,
    /// Registrations that started over after a concurrent change.
    pub conflicts: u64,
    pub soft_deletions: u64,
    pub permanent_deletions: u64,
    pub imports: u64,
    /// IDs and GUIDs that an import has given to another schema.
    pub reused_keys: u64,
    /// Acknowledged IDs and GUIDs that a recovery has lost.
    pub lost_keys: u64,
    /// Lookups whose answer was that the schema does not exist.
    pub missing_schemas: u64,
    /// Lookups that failed because the quorum did not confirm an absence.
    pub unconfirmed_lookups: u64,
}

impl SchemaCounts {
    fn add(&mut self, other: &Self) {
        self.registrations += other.registrations;
        self.references += other.references;
        self.incompatible += other.incompatible;
        self.conflicts += other.conflicts;
        self.soft_deletions += other.soft_deletions;
        self.permanent_deletions += other.permanent_deletions;
        self.imports += other.imports;
        self.reused_keys += other.reused_keys;
        self.lost_keys += other.lost_keys;
        self.missing_schemas += other.missing_schemas;
        self.unconfirmed_lookups += other.unconfirmed_lookups;
    }
}

/// The totals of runs with a link.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LinkCounts {
    /// Records that mirrors have committed.
    pub copied_records: u64,
    pub copied_offsets: u64,
    /// Rounds that were completed.
    pub rounds: u64,
    /// Requests for a sync or a promotion that have succeeded.
    pub syncs: u64,
    /// Groups for which this cluster's clients have committed.
    pub moved_groups: u64,
    /// Proposals to skip offsets that the source no longer has (LK-8).
    pub skips: u64,
    pub raised_log_starts: u64,
    /// Partitions that have failed.
    pub failures: u64,
    pub planned_promotions: u64,
    pub forced_promotions: u64,
    /// Closed topics that have become mirrors (LK-17).
    pub reversals: u64,
    /// Clients' batches that mirrors have refused.
    pub refused_batches: u64,
    /// Clients' batches that promoted topics have committed.
    pub batches_after_promotion: u64,
}

impl LinkCounts {
    fn add(&mut self, other: &Self) {
        self.copied_records += other.copied_records;
        self.copied_offsets += other.copied_offsets;
        self.rounds += other.rounds;
        self.syncs += other.syncs;
        self.moved_groups += other.moved_groups;
        self.skips += other.skips;
        self.raised_log_starts += other.raised_log_starts;
        self.failures += other.failures;
        self.planned_promotions += other.planned_promotions;
        self.forced_promotions += other.forced_promotions;
        self.reversals += other.reversals;
        self.refused_batches += other.refused_batches;
        self.batches_after_promotion += other.batches_after_promotion;
    }
}

/// The totals of runs with a queue.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct QueueCounts {
    /// Records that were sent to workers.
    pub deliveries: u64,
    /// Records that have reached the delivery limit.
    pub given_up: u64,
    /// Letters that were committed.
    pub dead_letters: u64,
    /// Reads that were served from objects.
    pub remote_reads: u64,
}

impl QueueCounts {
    fn add(&mut self, other: &Self) {
        self.deliveries += other.deliveries;
        self.given_up += other.given_up;
        self.dead_letters += other.dead_letters;
        self.remote_reads += other.remote_reads;
    }
}

/// The totals of runs with remote logs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RemoteCounts {
    /// Objects that the image has recorded as stored.
    pub objects: u64,
    pub deleted_objects: u64,
    /// Writes and deletions that took effect long after their timeout.
    pub late_writes: u64,
    /// Fetches that were served from objects.
    pub reads: u64,
    /// Lookups by time that were answered.
    pub lookups: u64,
    /// Followers that started an empty log at the remote end (TS-17).
    pub skipping_copies: u64,
    /// Leaders that started an empty log at the remote end (TS-20).
    pub leader_restarts: u64,
    /// Plans that an unclean election dropped.
    pub dropped_plans: u64,
    /// Deleted topics that were restored.
    pub restores: u64,
    /// Objects that another cluster wrote under the next name.
    pub foreign_objects: u64,
}

impl RemoteCounts {
    fn add(&mut self, other: &Self) {
        self.objects += other.objects;
        self.foreign_objects += other.foreign_objects;
        self.deleted_objects += other.deleted_objects;
        self.late_writes += other.late_writes;
        self.reads += other.reads;
        self.lookups += other.lookups;
        self.skipping_copies += other.skipping_copies;
        self.leader_restarts += other.leader_restarts;
        self.dropped_plans += other.dropped_plans;
        self.restores += other.restores;
    }
}

impl Counts {
    /// Adds the counts of another run.
    pub fn add(&mut self, other: &Self) {
        self.steps += other.steps;
        self.steps_with_faults += other.steps_with_faults;
        self.events += other.events;
        self.faults += other.faults;
        self.acked += other.acked;
        self.conditional_appends += other.conditional_appends;
        self.conditional_retries += other.conditional_retries;
        self.conditional_refusals += other.conditional_refusals;
        self.key_conflicts += other.key_conflicts;
        self.follower_reads += other.follower_reads;
        self.elections += other.elections;
        self.unclean_elections += other.unclean_elections;
        self.truncations += other.truncations;
        self.starts += other.starts;
        self.duplicates += other.duplicates;
        self.takeovers += other.takeovers;
        self.damaged += other.damaged;
        self.repaired += other.repaired;
        self.journal_checkpoints += other.journal_checkpoints;
        self.topics_deleted += other.topics_deleted;
        self.groups_deleted += other.groups_deleted;
        self.commits += other.commits;
        self.assigned += other.assigned;
        self.assigned_by_consumer_protocol += other.assigned_by_consumer_protocol;
        self.assigned_in_mixed_groups += other.assigned_in_mixed_groups;
        self.conversions += other.conversions;
        self.conversions_between_rounds += other.conversions_between_rounds;
        self.static_returns += other.static_returns;
        self.fault_free_restarts += other.fault_free_restarts;
        self.final_answers += other.final_answers;
        self.vanished_brokers += other.vanished_brokers;
        self.transactions += other.transactions;
        self.moves += other.moves;
        self.recoveries += other.recoveries;
        self.upgrades += other.upgrades;
        self.refused_levels += other.refused_levels;
        self.remote.add(&other.remote);
        self.queue.add(&other.queue);
        self.link.add(&other.link);
        self.schemas.add(&other.schemas);
    }
}
