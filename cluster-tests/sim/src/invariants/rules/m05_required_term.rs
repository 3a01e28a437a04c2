//! M5: a command that names a term is applied in that term only.

use quorate_metadata::Outcome;

use crate::invariants::checker::{AppliedEntry, EntryChecker, Violation};

pub(crate) struct RequiredTerm;

impl EntryChecker for RequiredTerm {
    fn name(&self) -> &'static str {
        "M5 a command is applied only in its required term"
    }

    fn check(&mut self, entry: &AppliedEntry<'_>) -> Result<(), Violation> {
        let is_refused = matches!(entry.outcome, Outcome::Refused(_));
        match entry.envelope.required_term {
            Some(term) if !is_refused && term != entry.at.term => Err((
                None,
                format!(
                    "it requires term {term}, but was applied in term {}: {:?}",
                    entry.at.term, entry.envelope
                ),
            )),
            _ => Ok(()),
        }
    }
}
