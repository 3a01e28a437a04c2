//! M5: a command that names a term is applied in that term only.

use quorate_metadata::Outcome;

use crate::invariants::checker::{AppliedEntry, EntryChecker, Violation};

pub(crate) struct RequiredTerm;

impl EntryChecker for RequiredTerm {
    fn name(&self) -> &'static str {
        "a command is applied under the term that it names"
    }

    fn check(&mut self, entry: &AppliedEntry<'_>) -> Result<(), Violation> {
        let refused = matches!(entry.outcome, Outcome::Refused(_));
        match entry.envelope.required_term {
            Some(named) if !refused && named != entry.at.term => Err((
                None,
                format!(
                    "named {named}, applied under {}: {:?}",
                    entry.at.term, entry.envelope
                ),
            )),
            _ => Ok(()),
        }
    }
}
