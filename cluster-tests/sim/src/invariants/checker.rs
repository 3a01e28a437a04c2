//! The traits that checkers implement, and the types that they receive and return.

use quorate_metadata::{Envelope, LogId, MetadataImage, Outcome};
use quorate_types::TopicPartition;

use crate::checks::observation::Observation;

/// Checks a partition after each step that touches it. May keep state between steps.
pub trait Checker {
    /// The invariant's number and a summary.
    fn name(&self) -> &'static str;

    /// # Errors
    /// How the invariant is broken.
    fn check(&mut self, observed: &Observation<'_>) -> Result<(), String>;
}

/// How an invariant is broken, and in which partition if it concerns one.
pub type Violation = (Option<TopicPartition>, String);

/// An entry of the metadata log that the quorum has applied.
pub struct AppliedEntry<'a> {
    pub before: &'a MetadataImage,
    pub after: &'a MetadataImage,
    pub envelope: &'a Envelope,
    pub at: LogId,
    pub outcome: &'a Outcome,
    /// The same proposal was applied before, so this entry changes nothing.
    pub repeat: bool,
}

/// Checks each entry that the quorum applies.
pub trait EntryChecker {
    /// The rule's number and a summary.
    fn name(&self) -> &'static str;

    /// # Errors
    /// How the rule is broken.
    fn check(&mut self, entry: &AppliedEntry<'_>) -> Result<(), Violation>;
}
