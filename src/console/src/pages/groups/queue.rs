//! The parts of a queue's page that differ from a consumer group's. Workers own no partitions, so the page shows the
//! states of the records instead.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use maud::{Html, html};
use quorate_auth::{Operation, Resource};
use quorate_config::ConsoleMode;
use quorate_metadata::{Group, MetadataImage};
use quorate_queue::QueueStatus;
use quorate_types::words::{counted, with_commas};
use quorate_types::{GroupId, PartitionId, TopicName};

use super::{GroupView, MAX_ROWS, member_rows, reset_link, time_lag};
use crate::address::{PageUrl, segment};
use crate::console::Console;

/// The columns with numbers of records: the heading, its explanation, and the number.
type Column = (&'static str, &'static str, fn(&QueueStatus) -> u64);

const COLUMNS: [Column; 6] = [
    ("Waiting", "Waiting for a worker", |status| status.waiting),
    ("In progress", "Delivered to a worker", |status| {
        status.in_progress
    }),
    (
        "Delayed",
        "Waiting for the end of a backoff, or for their delivery time",
        |status| status.delayed,
    ),
    (
        "Held back",
        "Waiting for an earlier record with the same key",
        |status| status.held_back,
    ),
    (
        "Letters pending",
        "Given up, but not written to the dead-letter topic yet",
        |status| status.dead,
    ),
    (
        "Given up",
        "Rejected or at the delivery limit, in total since the queue started or was last reset",
        |status| status.given_up,
    ),
];

/// A queue's status in one partition.
struct QueuePartition<'a> {
    topic: &'a TopicName,
    number: PartitionId,
    /// `None` if the leader has not responded.
    status: Option<QueueStatus>,
}

fn unfinished(status: &QueueStatus) -> u64 {
    status.waiting + status.in_progress + status.delayed + status.held_back + status.dead
}

/// Returns the partitions of a queue, sorted by topic. Topics that the caller may not describe are omitted (SEC-26).
async fn partitions<'a>(
    console: &Console,
    image: &'a MetadataImage,
    id: &GroupId,
) -> Vec<QueuePartition<'a>> {
    let caller = console.caller();
    let mut statuses = caller.groups().queue_statuses(id).await;
    let offsets = image.offsets(id);
    let ids: BTreeSet<_> = offsets.keys().chain(statuses.keys()).copied().collect();

    let mut partitions = Vec::new();
    for id in caller.topics().visible_partitions(image, ids) {
        if let Some(topic) = image.topic(id.topic_id) {
            partitions.push(QueuePartition {
                topic: &topic.name,
                number: id.partition,
                status: statuses.remove(&id),
            });
        }
    }
    partitions.sort_by_key(|partition| (partition.topic, partition.number));
    partitions
}

/// Renders the parts of a queue's page. `age` is its time lag in seconds.
pub(super) async fn view(
    console: &Console,
    image: &MetadataImage,
    id: &GroupId,
    group: &Group,
    age: Option<f32>,
) -> GroupView {
    let partitions = partitions(console, image, id).await;
    let statuses = partitions.iter().flat_map(|partition| &partition.status);
    let is_complete = statuses.clone().count() == partitions.len();
    let has_waiting = statuses.clone().any(|status| status.waiting > 0);
    let total = statuses.map(unfinished).sum();

    let summary = html! {
        "A queue with "
        @match group.members.len() {
            0 => "no workers",
            count => (counted(count as u64, "worker", "workers")),
        }
        " and " @if !is_complete { "at least " } (counted(total, "unfinished record", "unfinished records"))
        @if let Some(seconds) = age.filter(|seconds| *seconds > 0.0 && has_waiting) {
            "; records have been waiting for a worker for " (time_lag(seconds))
        }
        "."
    };
    GroupView {
        summary,
        topics: list_topics(console, id, &partitions),
        members: list_workers(group),
        partitions: list_partitions(&partitions),
        partition_count: partitions.len(),
    }
}

/// Renders the link to a queue's dead letters, and the button that retries them. `url` has the result of the last retry.
/// `None` if the queue has no dead-letter topic that the caller may describe.
pub(super) fn dead_letters(
    console: &Console,
    image: &MetadataImage,
    id: &GroupId,
    url: &PageUrl,
) -> Option<Html> {
    let topic = image.group_settings(id).dead_letter_topic?;
    let resource = Resource::topic(topic.as_str());
    if !console.caller().may(Operation::Describe, resource) {
        return None;
    }

    let quote = if id.as_str().contains('"') { '\'' } else { '"' };
    let filter = format!("header.__dlq.errors.group = {quote}{id}{quote}");
    let letters = format!(
        "/topics/{}/messages?where={}",
        segment(topic.as_str()),
        segment(&filter)
    );
    let count = |name: &str| url.get(name).and_then(|text| text.parse::<u64>().ok());

    Some(html! {
        header {
            h2 { "Dead letters" }
            @if console.config().mode == ConsoleMode::On {
                form.r method="post" action="/do/retry-dead-letters" {
                    input type="hidden" name="group" value=(id);
                    button { "Retry dead letters" }
                }
            }
        }
        @if let Some(retried) = count("retried") {
            p.more role="status" {
                "Retried " (counted(retried, "dead letter", "dead letters")) "."
                @if let Some(skipped @ 1..) = count("skipped") {
                    " Skipped " (with_commas(skipped)) ", because the queue's topics no longer have their records."
                }
                @if url.get("more") == Some("true") { " More may remain, so retry again when the workers have caught up." }
            }
        }
        p.more {
            "Records that are given up get a letter in " (topic) ". "
            a href=(letters) { "Show the letters of this queue" }
        }
        p.more.q {
            "A retry delivers their records again, to this queue only, and passes over letters that were retried before. "
            "The equivalent command is " code { "quorate queue retry " (id) } "."
        }
    })
}

fn count_headings() -> Html {
    html! { @for (heading, explanation, _) in COLUMNS { th.n title=(explanation) { (heading) } } }
}

/// Renders the sums over the partitions whose leaders have responded.
fn count_cells(partitions: &[QueuePartition<'_>]) -> Html {
    let statuses = partitions.iter().flat_map(|partition| &partition.status);
    let is_known = statuses.clone().next().is_some();

    html! { @for (_, _, count) in COLUMNS {
        @let sum: u64 = statuses.clone().map(count).sum();
        td.n.q[sum == 0] { @if is_known { (with_commas(sum)) } @else { "–" } }
    } }
}

fn list_topics(console: &Console, id: &GroupId, partitions: &[QueuePartition<'_>]) -> Html {
    let topics: Vec<_> = partitions.chunk_by(|a, b| a.topic == b.topic).collect();

    html! {
        header {
            h2 { "Topics" }
            @if topics.len() > MAX_ROWS { span.q { "showing " (MAX_ROWS) " of " (with_commas(topics.len() as u64)) } }
        }
        @if topics.is_empty() { p.more.q { "The queue has not started in any topic yet." } }
        @else { div.scroll { table {
            thead { tr { th { "Topic" } th.n { "Partitions" } (count_headings()) th {} } }
            tbody { @for partitions in topics.iter().take(MAX_ROWS) {
                @let topic = partitions[0].topic;
                @let unknown = partitions.iter().filter(|partition| partition.status.is_none()).count();
                tr {
                    td { a href={ "/topics/" (segment(topic.as_str())) } { (topic) } }
                    td.n {
                        (with_commas(partitions.len() as u64))
                        @if unknown > 0 { " " span.q { "(" (with_commas(unknown as u64)) " unknown)" } }
                    }
                    (count_cells(partitions))
                    td { (reset_link(console, id, topic)) }
                }
            } }
        } } }
    }
}

/// Selects the partitions to list: all of them, or, if there are too many, the busiest of those that have anything to
/// show.
fn listed<'a, 'b>(partitions: &'a [QueuePartition<'b>]) -> Vec<&'a QueuePartition<'b>> {
    let mut listed: Vec<_> = partitions.iter().collect();
    if listed.len() <= MAX_ROWS {
        return listed;
    }

    let records = |partition: &QueuePartition<'_>| {
        let status = partition.status.as_ref()?;
        Some((unfinished(status), status.given_up))
    };
    listed.retain(|partition| records(partition) != Some((0, 0)));
    listed.sort_by_key(|partition| Reverse(records(partition)));
    listed.truncate(MAX_ROWS);
    listed
}

fn list_partitions(partitions: &[QueuePartition<'_>]) -> Html {
    let listed = listed(partitions);

    html! {
        header {
            h2 { "Partitions" }
            @if !listed.is_empty() && listed.len() < partitions.len() { span.q {
                "showing " (listed.len()) " of " (with_commas(partitions.len() as u64)) " with the most unfinished records"
            } }
        }
        @if partitions.is_empty() { p.more.q { "The queue has not started in any partition yet." } }
        @else if listed.is_empty() {
            p.more.q { "None of the " (with_commas(partitions.len() as u64)) " partitions has unfinished records." }
        }
        @else { div.scroll { table {
            thead { tr { th { "Topic" } th.n { "Partition" } (count_headings()) th { "Oldest unfinished record" } } }
            tbody { @for partition in listed { tr {
                td { a href={ "/topics/" (segment(partition.topic.as_str())) "?open=" (partition.number) } { (partition.topic) } }
                td.n { (partition.number) }
                (count_cells(std::slice::from_ref(partition)))
                td.wrap { @match partition.status.as_ref().map(|status| &status.oldest) {
                    Some(Some((offset, reason))) => { "Offset " (with_commas(offset.get())) " " (reason) },
                    Some(None) => span.q { "all records are finished" },
                    None => span.q { "unknown, because the leader has not responded" },
                } }
            } } }
        } } }
    }
}

fn list_workers(group: &Group) -> Html {
    let workers = member_rows(group);

    html! {
        header {
            h2 { "Workers" }
            @if workers.len() > MAX_ROWS { span.q { "showing " (MAX_ROWS) " of " (with_commas(workers.len() as u64)) } }
        }
        @if workers.is_empty() { p.more.q { "The queue has no workers." } }
        @else { div.scroll { table {
            thead { tr { th { "Client" } th { "Host" } th { "Protocol" } } }
            tbody { @for (id, worker) in workers.iter().take(MAX_ROWS) { tr {
                td { span.cut title=(id) { (worker.client) } }
                td.m { (worker.host) }
                td { (worker.protocol) }
            } } }
        } } }
    }
}

#[cfg(test)]
mod tests {
    use quorate_types::Offset;

    use super::*;

    fn idle_partitions(topic: &TopicName, count: u32) -> Vec<QueuePartition<'_>> {
        let partition = |number| QueuePartition {
            topic,
            number: PartitionId::new(number),
            status: Some(QueueStatus::default()),
        };
        (0..count).map(partition).collect()
    }

    /// Console U4.
    #[test]
    fn a_large_queue_lists_only_partitions_with_something_to_show() {
        let topic = TopicName::new("jobs").unwrap();
        assert_eq!(listed(&idle_partitions(&topic, 100)).len(), 100);

        let mut partitions = idle_partitions(&topic, 3_000);
        partitions[5].status = None;
        partitions[10].status.as_mut().unwrap().given_up = 9;
        partitions[2_999].status.as_mut().unwrap().held_back = 1;
        let numbers = listed(&partitions).into_iter().map(|row| row.number.get());
        assert_eq!(numbers.collect::<Vec<_>>(), [2_999, 10, 5]);

        for status in partitions.iter_mut().flat_map(|row| &mut row.status) {
            status.waiting = 1;
        }
        assert_eq!(listed(&partitions).len(), MAX_ROWS);
    }

    #[test]
    fn a_partition_shows_why_its_oldest_record_waits() {
        let topic = TopicName::new("jobs").unwrap();
        let mut partitions = idle_partitions(&topic, 2);
        partitions[0].status = Some(QueueStatus {
            waiting: 3,
            oldest: Some((Offset::new(1_700), "waits for a worker".to_owned())),
            ..QueueStatus::default()
        });
        partitions[1].status = None;

        let html = list_partitions(&partitions).into_string();

        assert!(html.contains("Offset 1,700 waits for a worker"), "{html}");
        assert!(html.contains("the leader has not responded"), "{html}");
    }
}
