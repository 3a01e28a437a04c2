//! Checks, applies and describes the entries of a stopped node's Raft log.

use std::io;

use openraft::EntryPayload;
use quorate_log::Severity;
use quorate_metadata::{Command, Envelope, LogId};

use crate::ids::{Entry, RaftLogId};
use crate::inspect::summary::{MetadataEntry, MetadataSummary};
use crate::store::disk::LogMarks;
use crate::store::state_machine::{StateMachine, to_log_id};

/// Checks that a log has no gaps, that its terms never decrease, and that every entry can be read.
#[derive(Default)]
pub(crate) struct LogCheck {
    pub(crate) summary: MetadataSummary,
    pub(crate) findings: Vec<(Severity, String)>,
    /// Set when an entry could not be applied. Later entries are then skipped, because the image would be wrong.
    apply_failed: bool,
}

/// Limits the findings, because one corrupt spot can cause a finding for every later entry.
const MAX_FINDINGS: usize = 20;

impl LogCheck {
    fn report(&mut self, what: String) {
        if self.findings.len() < MAX_FINDINGS {
            self.findings.push((Severity::Corruption, what));
        }
    }

    /// Checks the next entry, whose encoded size is `bytes`, and applies it if it is known to be committed.
    pub(crate) fn check_entry(
        &mut self,
        index: u64,
        bytes: u64,
        entry: io::Result<Entry>,
        marks: &LogMarks,
        machine: &mut StateMachine,
    ) {
        let purged = marks.purged.as_ref().map(|purged| purged.index);
        if purged.is_some_and(|last| index <= last) {
            // Left by an interrupted purge, which the next start finishes.
            return;
        }

        let summary = &mut self.summary;
        let previous_index = summary.last.map(|last| last.index.get()).or(purged);
        let expected = previous_index.map_or(0, |previous| previous + 1);
        summary.first.get_or_insert(index);
        summary.entries += 1;
        summary.bytes += bytes;

        if index != expected {
            self.report(format!(
                "the Raft log has a gap: entry {index} follows instead of entry {expected}. The \
                 node does not start"
            ));
        }

        let entry = match entry {
            Ok(entry) if entry.log_id.index == index => entry,
            Ok(entry) => {
                self.apply_failed = true;
                return self.report(format!("entry {index} has the id {}", entry.log_id));
            }
            Err(error) => {
                self.apply_failed = true;
                return self.report(format!("entry {index} cannot be read: {error}"));
            }
        };

        let log_id = to_log_id(&entry.log_id);
        if let Some(last) = self.summary.last.filter(|last| log_id.term < last.term) {
            let what = format!(
                "entry {index} has term {}, but an earlier entry has term {}",
                log_id.term, last.term
            );
            self.report(what);
        }
        self.summary.last = Some(log_id);

        if let EntryPayload::Normal(proposal) = &entry.payload
            && let Err(error) = Envelope::decode(&proposal.0)
        {
            self.apply_failed = true;
            return self.report(format!(
                "entry {index} cannot be read: {error}. The node stops when it applies it"
            ));
        }

        let committed = marks.committed.as_ref().map(|committed| committed.index);
        let next = machine.applied().map_or(0, |applied| applied.index + 1);
        if !self.apply_failed && index == next && committed >= Some(index) {
            let result = machine.apply_entry(entry.log_id, entry.payload, &mut Vec::new());
            if let Err(error) = result {
                self.apply_failed = true;
                self.report(format!("entry {index} cannot be applied: {error}"));
            }
        }
    }

    /// Checks the stored vote, commit index and purge point (`marks`) against the whole log. `applied` is the last entry
    /// in the image.
    pub(crate) fn finish(&mut self, marks: &LogMarks, applied: Option<RaftLogId>) {
        let purged = marks.purged.as_ref().map(to_log_id);
        let last = self.summary.last.or(purged);
        self.summary.last = last;

        if marks.vote.is_none() && last.is_some() {
            self.report(
                "there is a Raft log, but no vote: the node could vote twice in a term".to_owned(),
            );
        }
        if self.summary.committed > last {
            let what = format!(
                "entries are known to be committed up to {}, but the Raft log ends at {}",
                describe_log_id(self.summary.committed),
                describe_log_id(last)
            );
            self.report(what);
        }
        if purged > applied.as_ref().map(to_log_id) {
            let what = format!(
                "the Raft log begins after {}, but no intact snapshot reaches that far. The node \
                 does not start",
                describe_log_id(purged)
            );
            self.report(what);
        }
    }
}

fn describe_log_id(log_id: Option<LogId>) -> String {
    log_id.map_or_else(
        || "nothing".to_owned(),
        |id| format!("entry {} of term {}", id.index, id.term),
    )
}

/// Describes an entry for display. `bytes` is its encoded size.
pub(crate) fn describe_entry(index: u64, bytes: u64, entry: io::Result<Entry>) -> MetadataEntry {
    let line = |term, kind, what| MetadataEntry {
        index,
        term,
        bytes,
        kind,
        what,
    };
    let entry = match entry {
        Ok(entry) => entry,
        Err(error) => return line(None, "unreadable", error.to_string()),
    };

    let term = Some(entry.log_id.committed_leader_id().term);
    match entry.payload {
        EntryPayload::Blank => line(term, "blank", "a new leader begins its term".to_owned()),
        EntryPayload::Membership(membership) => line(term, "membership", membership.to_string()),
        EntryPayload::Normal(proposal) => match Envelope::decode(&proposal.0) {
            Err(error) => line(term, "unreadable", error.to_string()),
            Ok(envelope) => {
                let commands = without_secrets(&envelope.commands);
                let from = envelope.origin.node;
                let what = format!("from node {from}, number {}: {commands}", envelope.sequence);
                line(term, "commands", what)
            }
        },
    }
}

/// Formats commands as JSON with their secrets redacted (SEC-29).
fn without_secrets(commands: &[Command]) -> String {
    let results = commands.iter().map(|command| match command {
        Command::AlterSecurity { .. } => serde_json::to_value(command).map(|mut value| {
            quorate_auth::Secret::hide_all(&mut value);
            value.to_string()
        }),
        _ => serde_json::to_string(command),
    });
    let texts: Vec<String> = results
        .map(|text| text.unwrap_or_else(|error| error.to_string()))
        .collect();
    format!("[{}]", texts.join(","))
}
