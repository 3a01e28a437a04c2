//! The traits that checkers implement, and the types that they receive and return.

use quorate_metadata::{Envelope, LogId, MetadataImage, Outcome};
use quorate_types::TopicPartition;

use crate::checks::observation::Observation;

/// Checks a partition after each step that touches it. May keep state between steps.
pub trait Checker {
    /// The invariant's number and a summary.
    fn name(&self) -> &'static str;

    /// # Errors
    /// A description of the violation.
    fn check(&mut self, observation: &Observation<'_>) -> Result<(), String>;
}

/// The description of a violation, with its partition if it concerns one.
pub type Violation = (Option<TopicPartition>, String);

/// An entry of the metadata log that the quorum has applied.
pub struct AppliedEntry<'a> {
    pub before: &'a MetadataImage,
    pub after: &'a MetadataImage,
    pub envelope: &'a Envelope,
    pub at: LogId,
    pub outcome: &'a Outcome,
    /// Whether the same proposal was applied before, in which case this entry changes nothing.
    pub repeat: bool,
}

/// Checks each entry that the quorum applies.
pub trait EntryChecker {
    /// The rule's number and a summary.
    fn name(&self) -> &'static str;

    /// # Errors
    /// A description of the violation.
    fn check(&mut self, entry: &AppliedEntry<'_>) -> Result<(), Violation>;
}
