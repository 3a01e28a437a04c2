//! Describes a queue for people: the states of its records, and the problems that need an operator.

use std::ops::Range;
use std::time::Duration;

use quorate_metadata::{CommittedOffset, OpenRecord};
use quorate_types::words::{counted, duration};
use quorate_types::{GroupId, Offset, Timestamp, TopicPartition};

/// The reason for a record that only needs a worker.
pub(crate) const UNREAD: &str = "waits for a worker";

/// The records of a queue in one partition, by their state.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct QueueStatus {
    /// The records that wait for a worker. Offsets that the leader has not read yet all count as waiting.
    pub waiting: u64,
    /// The records that workers have.
    pub in_progress: u64,
    /// The records that wait for their time (Q6, Q9).
    pub delayed: u64,
    /// The records that wait for an earlier one with the same key (Q7).
    pub held_back: u64,
    /// The records that wait to be written to the dead-letter topic (Q10).
    pub dead: u64,
    /// All records that have been given up since the queue started or was reset.
    pub given_up: u64,
    /// The oldest unfinished record, and a phrase that says why it is not finished, such as "waits for a worker".
    pub oldest: Option<(Offset, String)>,
}

impl QueueStatus {
    /// The status of a partition from which no worker fetches. `log` reaches from the log start to the end of the last
    /// record, and `now` is the cluster time.
    pub fn of_stored(committed: &CommittedOffset, log: Range<Offset>, now: Timestamp) -> Self {
        let mut status = Self::default();
        let mut next = committed.offset.next_in(&log);
        if let Some(state) = &committed.queue {
            next = state.next.max(log.start);
            status.held_back = state.counts.held_back;
            status.given_up = state.counts.given_up;
            for (offset, record) in &state.open {
                if record.dead.is_some() {
                    status.dead += 1;
                } else if *offset < log.start {
                    continue;
                } else if record.due > Some(now) {
                    status.delayed += 1;
                } else {
                    status.waiting += 1;
                }
                let describe = || (*offset, waiting_reason(record, now));
                status.oldest.get_or_insert_with(describe);
            }
        }

        if next < log.end {
            status.waiting += log.end.since(next);
            status.oldest.get_or_insert((next, UNREAD.to_owned()));
        }
        status
    }

    /// The number of records that are not done, which is the queue's lag.
    pub fn unfinished(&self) -> u64 {
        self.waiting + self.in_progress + self.delayed + self.held_back + self.dead
    }
}

/// Says why an open record that no worker has is not finished.
pub(crate) fn waiting_reason(record: &OpenRecord, now: Timestamp) -> String {
    if record.dead.is_some() {
        return "was given up and waits to be written to the dead-letter topic".to_owned();
    }

    let delay = record
        .due
        .map_or(0, |due| due.millis().saturating_sub(now.millis()));
    let reason = match u64::try_from(delay) {
        Ok(millis @ 1..) => format!(
            "is delayed for another {}",
            duration(Duration::from_millis(millis))
        ),
        _ if record.is_suspect => "waits for a worker that has no other record".to_owned(),
        _ => UNREAD.to_owned(),
    };
    match record.failures {
        0 => reason,
        count => {
            let failures = counted(count.into(), "failed delivery", "failed deliveries");
            format!("{reason} after {failures}")
        }
    }
}

/// A problem of a queue in a partition that this node leads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QueueProblem {
    /// The queue.
    pub group: GroupId,
    /// The partition.
    pub partition: TopicPartition,
    /// The kind of problem.
    pub kind: QueueProblemKind,
    /// The details, as a clause for people to read.
    pub detail: String,
}

/// The kinds of [`QueueProblem`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum QueueProblemKind {
    /// The backlog is at its limit, and no record has been finished for a minute (Q11).
    Stalled,
    /// Records were dropped in the last 20 minutes, because the queue has no dead-letter topic (Q10).
    GivenUp,
    /// Dead letters cannot be written (Q10).
    DeadLettersBlocked,
    /// Reads of unfinished records keep failing (Q4).
    Unreadable,
}
