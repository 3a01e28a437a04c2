//! Checkers for individual rules of the replication and metadata protocols.

pub(crate) mod m05_required_term;
pub(crate) mod m07_feature_levels;
pub(crate) mod ops27_controlled_shutdowns;
pub(crate) mod r01_epoch_fencing;
pub(crate) mod r03_acked_is_committed;
pub(crate) mod r04_subscriptions;
pub(crate) mod r05_isr_broker_epochs;
pub(crate) mod r07_loss_notification;
pub(crate) mod r08_registration;
pub(crate) mod r17_fsync_established;
pub(crate) mod r18_final_answers;
