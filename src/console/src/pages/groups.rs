//! The list of consumer groups and queues, and the page of one group with its members, lag and settings.

mod queue;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use futures::future::{join, join_all};
use maud::{Html, html};
use quorate_config::{ConsoleMode, GroupSetting};
use quorate_group::{GroupState, partition_owners};
use quorate_insight::{HistoryQuery, HistorySpan, Quantity, current};
use quorate_metadata::{CommittedPosition, Group, GroupMembers, MemberProtocol, MetadataImage};
use quorate_types::words::{counted, duration, with_commas};
use quorate_types::{
    GroupId, MemberId, Offset, PartitionId, Timestamp, TopicId, TopicName, TopicPartition,
};

use super::NotFound;
use super::forms::group_settings;
use super::parts::queue_mark;
use crate::address::{PageUrl, segment};
use crate::chart::{Axes, Reduce, chart};
use crate::console::Console;
use crate::form::Form;
use crate::format::{format_sample, short_number};
use crate::layout::{Page, Regions, Severity, Tab, heading, node_link, state};

/// The maximum number of rows in a list (console U4).
const MAX_ROWS: usize = 100;
/// Longer than on other pages, because each refresh asks the leaders about all partitions of the group.
const LARGE_GROUP_REFRESH_INTERVAL: Duration = Duration::from_secs(3);

/// Formats a time lag: the age of the oldest record that a group has not read, or that waits for a worker of a queue.
fn time_lag(seconds: f32) -> String {
    if seconds > 0.0 {
        duration(Duration::from_secs_f32(seconds))
    } else {
        "–".to_owned()
    }
}

fn group_state(group: &Group) -> Html {
    match GroupState::of(group) {
        GroupState::Stable => state(Severity::Good, "stable"),
        GroupState::Reconciling => state(Severity::Warning, "rebalancing"),
        GroupState::Empty if group.is_queue => html! { span.q { "no workers" } },
        GroupState::Empty => html! { span.q { "no members" } },
    }
}

pub(crate) async fn list(console: &Console, url: &PageUrl) -> Page {
    let image = console.caller().metadata();
    let search = url.get("q").unwrap_or_default();
    let needle = search.to_lowercase();
    let mut groups: Vec<_> = image
        .groups()
        .iter()
        .filter(|(id, _)| id.as_str().to_lowercase().contains(&needle))
        .collect();

    let latest = console.insight().history(HistoryQuery::latest()).await;
    let last = |quantity| latest.combined.last(&quantity);
    // Groups without members are usually abandoned, so they come last.
    groups.sort_by_cached_key(|(id, group)| {
        let lag = last(Quantity::GroupLag((*id).clone()));
        (group.members.is_empty(), std::cmp::Reverse(lag as u64))
    });

    let filter = html! {
        form action="/groups" {
            input type="search" name="q" value=(search) aria-label="Filter by name" placeholder="Filter by name";
        }
    };
    let table = html! {
        @if groups.is_empty() { p.more.q { "No groups." } }
        @else { div.scroll { table {
            thead { tr {
                th { "Group" } th { "State" } th.n { "Members" } th.n { "Lag" } th.n { "Time lag" } th { "Coordinator" }
            } }
            tbody { @for (id, group) in groups.iter().take(MAX_ROWS) { tr {
                td { a href={ "/groups/" (segment(id.as_str())) } { (id) } (queue_mark(group.is_queue)) }
                td { (group_state(group)) }
                td.n { (group.members.len()) }
                td.n { (format_sample(last(Quantity::GroupLag((*id).clone())), with_commas)) }
                td.n { (time_lag(last(Quantity::GroupBehind((*id).clone())))) }
                td { @if let Some(node) = image.coordinator(id).coordinator { (node_link(node)) } }
            } } }
        } } }
        @if groups.len() > MAX_ROWS { p.more.q { "Showing the first " (MAX_ROWS) " groups. Filter by name to find others." } }
    };
    let subtitle = counted(image.groups().len() as u64, "group", "groups");

    let mut regions = Regions::default();
    let body = html! {
        (heading(&html! { "Groups" }, &html! { (subtitle) }, Some(&filter)))
        (regions.add("groups", "panel", &table))
    };
    Page::new("Groups", Tab::Groups, regions, body)
}

/// A group's position in one partition.
struct Position {
    partition: TopicPartition,
    /// The member to which the partition is assigned.
    member: Option<MemberId>,
    committed: Option<CommittedPosition>,
    /// The range of readable offsets, or `None` if the leader has not responded.
    log: Option<Range<Offset>>,
    /// The offset against which lag is measured, or `None` if the leader has not responded.
    lag_end: Option<Offset>,
}

impl Position {
    /// The number of records that the group has not read, if it is known.
    fn lag(&self) -> Option<u64> {
        let committed = self.committed?;
        let log = self.log.as_ref()?;
        let end = self.lag_end?.min(log.end);
        Some(end.since(committed.next_in(log)))
    }
}

/// Returns a group's position in each partition that it is assigned or has committed, by topic. Topics that the caller
/// may not describe are omitted (SEC-26).
async fn positions(
    console: &Console,
    image: &MetadataImage,
    id: &GroupId,
    group: &Group,
) -> Vec<(TopicName, Vec<Position>)> {
    let offsets = image.offsets(id);
    let owners = partition_owners(image, group);
    let partitions: BTreeSet<_> = offsets.keys().chain(owners.keys()).copied().collect();

    let mut topics: BTreeMap<TopicId, Vec<PartitionId>> = BTreeMap::new();
    for partition in console
        .caller()
        .topics()
        .visible_partitions(image, partitions)
    {
        let topic_partitions = topics.entry(partition.topic_id).or_default();
        topic_partitions.push(partition.partition);
    }

    let lookups = topics
        .into_iter()
        .take(MAX_ROWS)
        .map(|(topic_id, partitions)| {
            let offsets = &offsets;
            let owners = &owners;
            async move {
                let topic = image.topic(topic_id)?;
                let caller = console.caller();
                let logs = caller.logs();
                let (lag_ends, ranges) = join(
                    logs.lag_ends(topic, &partitions),
                    logs.log_ranges(topic, &partitions),
                )
                .await;

                let ends = ranges.into_iter().zip(lag_ends);
                let positions = partitions
                    .into_iter()
                    .zip(ends)
                    .map(|(number, (log, lag_end))| {
                        let partition = TopicPartition::new(topic_id, number);
                        Position {
                            partition,
                            member: owners.get(&partition).map(|member| (*member).clone()),
                            committed: offsets.get(&partition).map(|commit| commit.offset),
                            log,
                            lag_end,
                        }
                    });
                Some((topic.name.clone(), positions.collect()))
            }
        });

    let mut topics: Vec<_> = join_all(lookups).await.into_iter().flatten().collect();
    topics.sort_by(|(a, _), (b, _)| a.cmp(b));
    topics
}

/// Renders a group's partitions. If there are too many, it shows those with the highest lag.
fn list_positions(group: &Group, topics: &[(TopicName, Vec<Position>)]) -> Html {
    let mut positions: Vec<_> = topics
        .iter()
        .flat_map(|(topic, positions)| positions.iter().map(move |position| (topic, position)))
        .collect();
    let total = positions.len();
    if total > MAX_ROWS {
        positions.sort_by_key(|(_, position)| std::cmp::Reverse(position.lag()));
        positions.truncate(MAX_ROWS);
    }

    let members = member_rows(group);
    let or_dash = |number: Option<u64>| number.map_or_else(|| "–".to_owned(), with_commas);
    html! {
        header { h2 { "Partitions" } @if total > MAX_ROWS { span.q { "showing " (MAX_ROWS) " of " (with_commas(total as u64)) " with the highest lag" } } }
        @if total == 0 { p.more.q { "The group has not read anything yet." } }
        @else { div.scroll { table {
            thead { tr {
                th { "Topic" } th.n { "Partition" } th.n { "Committed offset" } th.n { "End offset" } th.n { "Lag" } th { "Member" }
            } }
            tbody { @for (topic, position) in positions {
                @let number = position.partition.partition;
                tr {
                    td { a href={ "/topics/" (segment(topic.as_str())) "?open=" (number) } { (topic) } }
                    td.n { (number) }
                    td.n.m { @match position.committed {
                        Some(CommittedPosition::Offset(offset)) => (with_commas(offset.get())),
                        Some(CommittedPosition::Earliest) => "beginning",
                        Some(CommittedPosition::Latest) => "end",
                        None => "–",
                    } }
                    td.n.m { (or_dash(position.log.as_ref().map(|log| log.end.get()))) }
                    td.n { (or_dash(position.lag())) }
                    td { @match &position.member {
                        Some(id) => span.cut title=(id) { (members.get(id).map_or(id.as_str(), |member| member.client)) },
                        None => span.q { "none" },
                    } }
                }
            } }
        } } }
    }
}

/// Renders the link to the form that resets a group's offsets in a topic, if the console allows changes.
fn reset_link(console: &Console, id: &GroupId, topic: &TopicName) -> Html {
    html! { @if console.config().mode == ConsoleMode::On {
        a.act href={ "/groups/" (segment(id.as_str())) "/reset?topic=" (segment(topic.as_str())) } aria-label={ "Reset offsets in " (topic) } { "Reset offsets" }
    } }
}

/// Renders the topics that a group reads, each with its lag.
fn list_topics(console: &Console, id: &GroupId, topics: &[(TopicName, Vec<Position>)]) -> Html {
    html! {
        header { h2 { "Topics" } }
        @if topics.is_empty() { p.more.q { "The group has no committed offsets." } }
        @else { div.scroll { table {
            thead { tr { th { "Topic" } th.n { "Partitions" } th.n { "Lag" } th {} } }
            tbody { @for (topic, positions) in topics {
                @let unknown = positions.iter().filter(|position| position.lag().is_none()).count();
                tr {
                    td { a href={ "/topics/" (segment(topic.as_str())) } { (topic) } }
                    td.n { (positions.len()) }
                    td.n {
                        @if unknown == positions.len() { "–" }
                        @else { (with_commas(positions.iter().filter_map(Position::lag).sum())) }
                        @if unknown > 0 { " " span.q { (unknown) " unknown" } }
                    }
                    td { (reset_link(console, id, topic)) }
                }
            } }
        } } }
    }
}

/// The parts of a page that differ between a consumer group and a queue.
struct GroupView {
    summary: Html,
    topics: Html,
    members: Html,
    partitions: Html,
    partition_count: usize,
}

/// Renders the parts of a consumer group's page. `age` is its time lag in seconds.
async fn consumer_view(
    console: &Console,
    image: &MetadataImage,
    id: &GroupId,
    group: &Group,
    age: Option<f32>,
) -> GroupView {
    let positions = positions(console, image, id, group).await;

    let mut all_positions = positions.iter().flat_map(|(_, positions)| positions);
    let partition_count = all_positions.clone().count();
    let total: u64 = all_positions.clone().filter_map(Position::lag).sum();
    let lag = if all_positions.all(|position| position.log.is_some() && position.lag_end.is_some())
    {
        format!("lag of {}", counted(total, "record", "records"))
    } else {
        "lag unknown".to_owned()
    };

    let members = match group.members.len() {
        0 => "No members".to_owned(),
        count => counted(count as u64, "member", "members"),
    };
    let summary = html! {
        (members) ", " (lag)
        @if let Some(seconds) = age.filter(|seconds| *seconds > 0.0 && total > 0) { "; the oldest unread record is " (time_lag(seconds)) " old" }
        "."
        @if !group.members.is_empty() { " " (group_state(group)) }
    };
    GroupView {
        summary,
        topics: list_topics(console, id, &positions),
        members: list_members(group, &positions),
        partitions: list_positions(group, &positions),
        partition_count,
    }
}

/// Renders a sentence about the records that have expired unread in the topics that the caller may describe, if any have.
fn expired_records(console: &Console, image: &MetadataImage, id: &GroupId) -> Html {
    let offsets = image.offsets(id);
    let affected = offsets
        .iter()
        .filter(|(_, committed)| committed.expired_count() > 0);
    let topics = console.caller().topics();
    let visible = topics.visible_partitions(image, affected.map(|(partition, _)| *partition));
    let count = visible
        .iter()
        .map(|partition| offsets[partition].expired_count())
        .sum();
    html! { @if count > 0 { " " span.bad { (counted(count, "record has", "records have")) " expired unread." } } }
}

fn lag_chart(samples: &[f32]) -> Html {
    // Rounded down to 10 s, so that the chart's time axis does not change with every refresh.
    let now = Timestamp::now().millis() / 10_000 * 10_000;
    html! {
        header { h2 { "Lag" } span.q { "in the last hour" } }
        div.plot { (chart(samples, &Axes {
            reduce: Reduce::Mean,
            label: "Consumer lag of the group in the last hour",
            unit: |records| format!("{} records", short_number(records as u64)),
            from: now - 3_600_000,
            to: now,
            marks: &[],
        })) }
        div.axis.q { span { "1 h ago" } span { "now" } }
    }
}

/// Renders the settings that apply to the type of the group, and any others that are set.
fn list_settings(
    console: &Console,
    id: &GroupId,
    group: &Group,
    mut settings: Vec<(&GroupSetting, String, bool)>,
) -> Html {
    let total = settings.len();
    settings.retain(|(setting, _, is_set)| {
        let is_for_queues = !setting.name.starts_with("consumer.");
        *is_set || is_for_queues == group.is_queue
    });

    html! {
        header {
            h2 { "Settings" }
            a.r href={ "/groups/" (segment(id.as_str())) "/settings" } { "All " (total) " settings" }
        }
        (group_settings::table(console, id, &settings))
    }
}

pub(crate) async fn page(console: &Console, name: &str, url: &PageUrl) -> Result<Page, NotFound> {
    let image = console.caller().metadata();
    let not_found = || NotFound(format!("There is no group {name}."));
    let id = GroupId::new(name).map_err(|_| not_found())?;
    let settings = console.caller().groups().visible_settings(&image, &id);
    let Some(group) = image.group(&id) else {
        // Events link to groups that have settings, even if they do not exist.
        if settings.iter().any(|(_, _, is_set)| *is_set) {
            return group_settings::page(console, name, url, &Form::new(url));
        }
        return Err(not_found());
    };

    let query = HistoryQuery {
        groups: [id.clone()].into(),
        ..HistoryQuery::of_nodes(HistorySpan::Hour)
    };
    let history = console.insight().history(query).await;
    let lag_samples = history.combined.samples(&Quantity::GroupLag(id.clone()));
    let age = current(
        history.combined.samples(&Quantity::GroupBehind(id.clone())),
        1,
    );
    let view = if group.is_queue {
        queue::view(console, &image, &id, group, age).await
    } else {
        consumer_view(console, &image, &id, group, age).await
    };

    let may_change = console.config().mode == ConsoleMode::On;
    let mut regions = Regions::default();
    let crumb = html! { p.crumb { a href="/groups" { "Groups" } " /" } };
    let delete = html! { a.btn href={ "/groups/" (segment(name)) "/delete" } { "Delete" } };
    let head = heading(
        &html! { span.long title=(id) { (id) } },
        &html! { (view.summary) (expired_records(console, &image, &id)) },
        may_change.then_some(&delete),
    );

    let body = html! {
        (regions.add("head", "", &html! { (crumb) (head) }))
        (regions.add("lag", "panel", &lag_chart(lag_samples)))
        @if group.is_queue {
            (regions.add("topics", "panel", &view.topics))
            @if let Some(letters) = queue::dead_letters(console, &image, &id, url) {
                (regions.add("letters", "panel", &letters))
            }
            (regions.add("partitions", "panel", &view.partitions))
            (regions.add("members", "panel", &view.members))
        } @else {
            div.half {
                (regions.add("topics", "panel", &view.topics))
                (regions.add("members", "panel", &view.members))
            }
            (regions.add("partitions", "panel", &view.partitions))
        }
        @if !settings.is_empty() {
            (regions.add("settings", "panel", &list_settings(console, &id, group, settings)))
        }
    };

    let mut page = Page::new(id.to_string(), Tab::Groups, regions, body);
    if view.partition_count > MAX_ROWS {
        page.refresh_interval = LARGE_GROUP_REFRESH_INTERVAL;
    }
    Ok(page)
}

/// What the page shows about a member of either type of group.
struct MemberRow<'a> {
    /// The client ID, or the member ID if the client ID is empty.
    client: &'a str,
    host: &'a str,
    protocol: &'static str,
    pattern: Option<&'a str>,
    /// Whether this is a static member that has stopped (G5).
    is_away: bool,
}

fn member_rows(group: &Group) -> BTreeMap<&MemberId, MemberRow<'_>> {
    fn display_name<'a>(id: &'a MemberId, client: &'a str) -> &'a str {
        if client.is_empty() {
            id.as_str()
        } else {
            client
        }
    }

    match &group.members {
        GroupMembers::Consumer(consumer) => {
            let rows = consumer.members.iter().map(|(id, member)| {
                let profile = &member.profile;
                let row = MemberRow {
                    client: display_name(id, &profile.client_id),
                    host: &profile.client_host,
                    protocol: profile.protocol_name(),
                    pattern: profile.pattern.as_deref(),
                    is_away: profile.is_away,
                };
                (id, row)
            });
            rows.collect()
        }
        GroupMembers::Classic(classic) => {
            let rows = classic.members.iter().map(|(id, member)| {
                let row = MemberRow {
                    client: display_name(id, &member.client_id),
                    host: &member.client_host,
                    protocol: MemberProtocol::CLASSIC_NAME,
                    pattern: None,
                    is_away: false,
                };
                (id, row)
            });
            rows.collect()
        }
    }
}

/// Renders the members, each with its protocol and its number of partitions.
fn list_members(group: &Group, topics: &[(TopicName, Vec<Position>)]) -> Html {
    let mut partitions: BTreeMap<&MemberId, usize> = BTreeMap::new();
    let positions = topics.iter().flat_map(|(_, positions)| positions);
    for owner in positions.filter_map(|position| position.member.as_ref()) {
        *partitions.entry(owner).or_default() += 1;
    }

    let members = member_rows(group);
    let assigner = match group.members {
        GroupMembers::Consumer(_) => "the coordinator",
        GroupMembers::Classic(_) => "one of the members",
    };
    html! {
        header { h2 { "Members" } @if !members.is_empty() { span.q { (assigner) " assigns the partitions" } } }
        @if members.is_empty() { p.more.q { "The group has no members." } }
        @else { div.scroll { table {
            thead { tr { th { "Client" } th { "Host" } th { "Protocol" } th.n { "Partitions" } } }
            tbody { @for (id, member) in members.into_iter().take(MAX_ROWS) { tr {
                td {
                    span.cut title=(id) { (member.client) }
                    @if member.is_away { " " (state(Severity::Warning, "away")) }
                    @if let Some(pattern) = member.pattern {
                        div.q { "pattern " span.cut.m title=(pattern) { (pattern) } }
                    }
                }
                td.m { (member.host) }
                td { (member.protocol) }
                td.n { (partitions.get(id).copied().unwrap_or_default()) }
            } } }
        } } }
    }
}
