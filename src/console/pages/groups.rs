//! Consumer groups: their members, and how far they have read.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use futures::future::{join, join_all};
use maud::{Markup, html};
use quorate_config::ConsoleMode;
use quorate_group::{GroupState, partition_owners};
use quorate_insight::{HistoryQuery, HistorySpan, Quantity, current};
use quorate_metadata::{CommittedPosition, Group, GroupMembers, MetadataImage};
use quorate_types::words::{counted, duration, grouped};
use quorate_types::{
    GroupId, MemberId, Offset, PartitionId, Timestamp, TopicId, TopicName, TopicPartition,
};

use super::Missing;
use crate::address::{PageAddress, segment};
use crate::chart::{Axes, Reduce, chart};
use crate::console::Console;
use crate::format::{known, short_number};
use crate::layout::{Page, Regions, Severity, Tab, heading, node_link, state};

/// Rows of a list (console U4).
const MAX_ROWS: usize = 100;

/// How old the oldest record is that a group has not read.
fn behind(seconds: f32) -> String {
    if seconds > 0.0 {
        duration(Duration::from_secs_f32(seconds))
    } else {
        "–".to_owned()
    }
}

fn group_state(group: &Group) -> Markup {
    match GroupState::of(group) {
        GroupState::Stable => state(Severity::Good, "stable"),
        GroupState::Reconciling => state(Severity::Warning, "rebalancing"),
        GroupState::Empty => html! { span.q { "no members" } },
    }
}

pub(crate) async fn list(console: &Console, address: &PageAddress) -> Page {
    let image = console.caller().metadata();
    let search = address.get("q").unwrap_or_default();
    let wanted = search.to_lowercase();
    let all = image.groups().iter();
    let found = all.filter(|(id, _)| id.as_str().to_lowercase().contains(&wanted));
    let mut groups: Vec<_> = found.collect();
    let latest = console.insight().history(HistoryQuery::latest()).await;
    let last = |quantity| latest.part.last(&quantity);
    // Groups without members are mostly remains.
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
                td { a href={ "/groups/" (segment(id.as_str())) } { (id) } }
                td { (group_state(group)) }
                td.n { (group.members.len()) }
                td.n { (known(last(Quantity::GroupLag((*id).clone())), grouped)) }
                td.n { (behind(last(Quantity::GroupBehind((*id).clone())))) }
                td { @if let Some(node) = image.coordinator(id).coordinator { (node_link(node)) } }
            } } }
        } } }
        @if groups.len() > MAX_ROWS { p.more.q { "Showing the first " (MAX_ROWS) " groups. Filter by name to find others." } }
    };
    let below = counted(image.groups().len() as u64, "group", "groups");
    let mut regions = Regions::default();
    let body = html! {
        (heading(&html! { "Groups" }, &html! { (below) }, Some(&filter)))
        (regions.add("groups", "panel", &table))
    };
    Page::new("Groups", Tab::Groups, regions, body)
}

/// A group in one partition.
struct Position {
    partition: TopicPartition,
    /// The member that reads it.
    member: Option<MemberId>,
    committed: Option<CommittedPosition>,
    /// The readable records; `None` if the leader has not answered.
    log: Option<Range<Offset>>,
    /// The offset up to which lag is counted; `None` if the leader has not answered.
    lag_end: Option<Offset>,
}

impl Position {
    /// Records that the group has not read; `None` if that is not known.
    fn lag(&self) -> Option<u64> {
        let (committed, log) = (self.committed?, self.log.as_ref()?);
        Some(self.lag_end?.min(log.end).since(committed.next_in(log)))
    }
}

/// The partitions that a group reads or has read, by their topics. Only topics that the user may describe count (SEC-26).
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
        .shown_partitions(image, partitions)
    {
        let of_topic = topics.entry(partition.topic_id).or_default();
        of_topic.push(partition.partition);
    }
    let shown = topics.into_iter().take(MAX_ROWS);
    let of_topics = shown.map(|(topic_id, partitions)| {
        let (committed, members) = (&offsets, &owners);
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
                        member: members.get(&partition).map(|member| (*member).clone()),
                        committed: committed.get(&partition).map(|at| at.offset),
                        log,
                        lag_end,
                    }
                });
            Some((topic.name.clone(), positions.collect()))
        }
    });
    let mut topics: Vec<_> = join_all(of_topics).await.into_iter().flatten().collect();
    topics.sort_by(|(a, _), (b, _)| a.cmp(b));
    topics
}

/// The partitions of a group, those with the most unread records first if there are many.
fn list_positions(group: &Group, topics: &[(TopicName, Vec<Position>)]) -> Markup {
    let each = topics.iter();
    let rows = each.flat_map(|(topic, list)| list.iter().map(move |row| (topic, row)));
    let mut positions: Vec<_> = rows.collect();
    let all = positions.len();
    if all > MAX_ROWS {
        positions.sort_by_key(|(_, position)| std::cmp::Reverse(position.lag()));
        positions.truncate(MAX_ROWS);
    }
    let clients = clients(group);
    let known = |number: Option<u64>| number.map_or_else(|| "–".to_owned(), grouped);
    html! {
        header { h2 { "Partitions" } @if all > MAX_ROWS { span.q { "showing " (MAX_ROWS) " of " (grouped(all as u64)) " with the highest lag" } } }
        @if all == 0 { p.more.q { "The group has not read anything yet." } }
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
                        Some(CommittedPosition::Offset(offset)) => (grouped(offset.get())),
                        Some(CommittedPosition::Earliest) => "beginning",
                        Some(CommittedPosition::Latest) => "end",
                        None => "–",
                    } }
                    td.n.m { (known(position.log.as_ref().map(|log| log.end.get()))) }
                    td.n { (known(position.lag())) }
                    td { @match &position.member {
                        Some(id) => span.cut title=(id) { (clients.get(id).map_or(id.as_str(), |(client, _)| client)) },
                        None => span.q { "none" },
                    } }
                }
            } }
        } } }
    }
}

/// The topics that a group reads, each with its lag.
fn list_topics(name: &str, topics: &[(TopicName, Vec<Position>)], may_change: bool) -> Markup {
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
                        (grouped(positions.iter().filter_map(Position::lag).sum()))
                        @if unknown > 0 { " " span.q { (unknown) " unknown" } }
                    }
                    td { @if may_change { a.act href={ "/groups/" (segment(name)) "/reset?topic=" (segment(topic.as_str())) } aria-label={ "Reset offsets in " (topic) } { "Reset offsets" } } }
                }
            } }
        } } }
    }
}

pub(crate) async fn page(console: &Console, name: &str) -> Result<Page, Missing> {
    let image = console.caller().metadata();
    let missing = || Missing(format!("There is no group {name}."));
    let id = GroupId::new(name).map_err(|_| missing())?;
    let group = image.group(&id).ok_or_else(missing)?;
    let positions = positions(console, &image, &id, group).await;
    let mut read = positions.iter().flat_map(|(_, each)| each);
    let total: u64 = read.clone().filter_map(Position::lag).sum();
    let lag = if read.all(|position| position.log.is_some() && position.lag_end.is_some()) {
        format!("lag of {}", counted(total, "record", "records"))
    } else {
        "lag unknown".to_owned()
    };
    let query = HistoryQuery {
        groups: [id.clone()].into(),
        ..HistoryQuery::of_nodes(HistorySpan::Hour)
    };
    let history = console.insight().history(query).await;
    let hour = history.part.samples(&Quantity::GroupLag(id.clone()));
    let age = current(history.part.samples(&Quantity::GroupBehind(id.clone())), 1);
    let members = match group.members.len() {
        0 => "No members".to_owned(),
        count => counted(count as u64, "member", "members"),
    };
    let below = html! {
        (members) ", " (lag)
        @if let Some(seconds) = age.filter(|seconds| *seconds > 0.0 && total > 0) { "; the oldest unread record is " (behind(seconds)) " old" }
        "."
        @if !group.members.is_empty() { " " (group_state(group)) }
    };
    let may_change = console.config().mode == ConsoleMode::On;
    let now = Timestamp::now().millis() / 10_000 * 10_000;
    let mut regions = Regions::default();
    let crumb = html! { p.crumb { a href="/groups" { "Groups" } " /" } };
    let delete = html! { a.btn href={ "/groups/" (segment(name)) "/delete" } { "Delete" } };
    let head = heading(
        &html! { span.long title=(id) { (id) } },
        &below,
        may_change.then_some(&delete),
    );
    let body = html! {
        (regions.add("head", "", &html! { (crumb) (head) }))
        (regions.add("lag", "panel", &html! {
            header { h2 { "Lag" } span.q { "in the last hour" } }
            div.plot { (chart(hour, &Axes {
                reduce: Reduce::Mean,
                label: "Consumer lag of the group in the last hour",
                unit: |records| format!("{} records", short_number(records as u64)),
                from: now - 3_600_000,
                to: now,
                marks: &[],
            })) }
            div.axis.q { span { "1 h ago" } span { "now" } }
        }))
        div.half {
            (regions.add("topics", "panel", &list_topics(name, &positions, may_change)))
            (regions.add("members", "panel", &list_members(group, &positions)))
        }
        (regions.add("partitions", "panel", &list_positions(group, &positions)))
    };
    Ok(Page::new(id.to_string(), Tab::Groups, regions, body))
}

/// The clients' own names and their hosts, by their members. A client without a name has its member id.
fn clients(group: &Group) -> BTreeMap<&MemberId, (&str, &str)> {
    fn named<'a>(id: &'a MemberId, client: &'a str) -> &'a str {
        if client.is_empty() {
            id.as_str()
        } else {
            client
        }
    }
    match &group.members {
        GroupMembers::Consumer(consumer) => {
            let members = consumer.members.iter();
            let row = members.map(|(id, member)| {
                let profile = &member.profile;
                (id, (named(id, &profile.client_id), &*profile.client_host))
            });
            row.collect()
        }
        GroupMembers::Classic(classic) => {
            let members = classic.members.iter();
            let row = members
                .map(|(id, member)| (id, (named(id, &member.client_id), &*member.client_host)));
            row.collect()
        }
    }
}

/// The members, with the number of their partitions.
fn list_members(group: &Group, topics: &[(TopicName, Vec<Position>)]) -> Markup {
    let mut partitions: BTreeMap<&MemberId, usize> = BTreeMap::new();
    let positions = topics.iter().flat_map(|(_, positions)| positions);
    for owner in positions.filter_map(|position| position.member.as_ref()) {
        *partitions.entry(owner).or_default() += 1;
    }
    let members = clients(group);
    html! {
        header { h2 { "Members" } }
        @if members.is_empty() { p.more.q { "The group has no members." } }
        @else { div.scroll { table {
            thead { tr { th { "Client" } th { "Host" } th.n { "Partitions" } } }
            tbody { @for (id, (client, host)) in members.into_iter().take(MAX_ROWS) { tr {
                td { span.cut title=(id) { (client) } }
                td.m { (host) }
                td.n { (partitions.get(id).copied().unwrap_or_default()) }
            } } }
        } } }
    }
}
