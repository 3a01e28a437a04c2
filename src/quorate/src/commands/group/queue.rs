//! The parts of `quorate group describe` that are specific to queues.

use quorate_proto::v1;
use serde_json::{Value, json};

use crate::output::{self, Column, or_dash};

/// Formats the records of each partition by their state. A partition whose leader did not respond has dashes.
pub(super) fn status_table(offsets: &[v1::GroupOffset]) -> String {
    if offsets.is_empty() {
        return "the queue has not started in any partition".to_owned();
    }

    let mut columns: Vec<Column<v1::GroupOffset>> = vec![
        Column::name("TOPIC", |offset| offset.topic.clone()),
        Column::number("PARTITION", |offset| offset.partition.to_string()),
        Column::number("LAG", |offset| or_dash(offset.lag)),
        Column::number("WAITING", |offset| count(offset, |status| status.waiting)),
        Column::number("IN PROGRESS", |offset| {
            count(offset, |status| status.in_progress)
        }),
        Column::number("DELAYED", |offset| count(offset, |status| status.delayed)),
        Column::number("HELD BACK", |offset| {
            count(offset, |status| status.held_back)
        }),
        Column::number("LETTERS PENDING", |offset| {
            count(offset, |status| status.dead)
        }),
        Column::number("GIVEN UP", |offset| count(offset, |status| status.given_up)),
    ];
    columns.extend(super::expired_column(offsets));
    columns.push(Column::words("OLDEST RECORD", oldest_record));
    output::table(&columns, offsets)
}

fn count(offset: &v1::GroupOffset, field: fn(&v1::QueueStatus) -> u64) -> String {
    or_dash(offset.queue.as_ref().map(field))
}

fn oldest_record(offset: &v1::GroupOffset) -> String {
    let Some(status) = &offset.queue else {
        return "unknown, because the leader did not respond".to_owned();
    };
    let oldest = status.oldest_offset;
    or_dash(oldest.map(|oldest| format!("offset {oldest} {}", status.oldest_reason)))
}

pub(super) fn status_json(status: &v1::QueueStatus) -> Value {
    json!({
        "waiting": status.waiting,
        "in_progress": status.in_progress,
        "delayed": status.delayed,
        "held_back": status.held_back,
        "dead": status.dead,
        "given_up": status.given_up,
        "oldest_offset": status.oldest_offset,
        "oldest_reason": status.oldest_offset.map(|_| &status.oldest_reason),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_partition_shows_its_counts_and_why_its_oldest_record_waits() {
        let status = v1::QueueStatus {
            waiting: 1,
            in_progress: 2,
            delayed: 3,
            held_back: 4,
            dead: 5,
            given_up: 6,
            oldest_offset: Some(17),
            oldest_reason: "waits for a worker".into(),
        };
        let offsets = [Some(status), None].map(|queue| v1::GroupOffset {
            topic: "jobs".into(),
            lag: Some(15),
            queue,
            ..v1::GroupOffset::default()
        });

        let table = status_table(&offsets);
        let rows: Vec<String> = table
            .lines()
            .map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "))
            .collect();
        assert_eq!(
            rows[1],
            "jobs 0 15 1 2 3 4 5 6 offset 17 waits for a worker"
        );
        assert!(rows[2].starts_with("jobs 0 15 - - - - - - unknown"));
    }
}
