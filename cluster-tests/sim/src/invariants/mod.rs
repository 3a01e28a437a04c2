//! The checkers of the invariants in `src/replication/README.md`.
//!
//! Each file is named after the number of its invariant, and its header says what it does not verify. `rules` checks
//! individual rules whose violation would break an invariant only much later.

mod checker;
pub(crate) mod groups;
mod i01_one_leader_per_epoch;
mod i02_replicas_agree;
mod i03_leader_completeness;
mod i04_high_watermark;
mod i05_committed_isr;
mod i06_monotonic_epochs;
mod i07_unique_sequences;
mod i08_electable_completeness;
pub(super) mod i09_liveness;
mod i10_log_matching;
mod i11_flush_durability;
mod i12_committed_offsets;
mod i17_move_safety;
mod i21_durable_deletions;
pub(super) mod i27_retention_safety;
mod i30_missed_pulses;
pub(crate) mod links;
pub(crate) mod queues;
pub(crate) mod remote;
pub(crate) mod rules;

pub(super) use checker::{AppliedEntry, Checker, EntryChecker, Violation};
pub(super) use groups::classic_generations::Generations;
pub(super) use groups::deletions::Deletions;
pub(super) use i12_committed_offsets::{CommittedOffsets, committed_offset};
pub(super) use i30_missed_pulses::MissedPulses;

/// Creates the checkers that run after each step of a partition.
pub fn partition_checkers() -> Vec<Box<dyn Checker>> {
    vec![
        Box::new(i01_one_leader_per_epoch::OneLeaderPerEpoch::default()),
        Box::new(i02_replicas_agree::ReplicasAgree::default()),
        Box::new(i03_leader_completeness::LeaderCompleteness::default()),
        Box::new(i04_high_watermark::HighWatermark::default()),
        Box::new(i05_committed_isr::CommittedIsr),
        Box::new(i06_monotonic_epochs::MonotonicEpochs),
        Box::new(i07_unique_sequences::UniqueSequences::default()),
        Box::new(i08_electable_completeness::ElectableCompleteness::default()),
        Box::new(i10_log_matching::LogMatching::default()),
        Box::new(i11_flush_durability::FlushDurability),
        Box::new(i21_durable_deletions::DurableDeletions::default()),
        Box::new(rules::r01_epoch_fencing::EpochFencing),
        Box::new(rules::r03_acked_is_committed::AckedIsCommitted),
        Box::new(rules::r04_subscriptions::Subscriptions),
        Box::new(rules::r07_loss_notification::LossNotification),
    ]
}

/// Creates the checkers that run after each entry of the metadata log.
pub fn entry_checkers() -> Vec<Box<dyn EntryChecker>> {
    vec![
        Box::new(rules::m05_required_term::RequiredTerm),
        Box::new(rules::r05_isr_broker_epochs::IsrBrokerEpochs),
        Box::new(rules::r08_registration::ValidRegistration),
        Box::new(i17_move_safety::MoveSafety),
        Box::new(rules::r17_fsync_established::FsyncEstablished),
        Box::new(remote::ts06_current_leader::CurrentLeader),
        Box::new(groups::i47_single_ownership::OneOwner),
        Box::new(groups::coordinator_epochs::CoordinatorEpochs),
    ]
}
