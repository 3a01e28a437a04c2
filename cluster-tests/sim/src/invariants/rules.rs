//! Checkers for individual rules of the replication and metadata protocols.

pub(crate) mod k903_members;
pub(crate) mod ops27_stops_wait;
pub(crate) mod q01_named_term;
pub(crate) mod r01_by_epoch;
pub(crate) mod r03_success_is_committed;
pub(crate) mod r04_subscriptions;
pub(crate) mod r07_readers_are_told;
pub(crate) mod r08_registration;
pub(crate) mod r17_established;
pub(crate) mod r18_final_answers;
