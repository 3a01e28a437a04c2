//! The list of links, and the page of one link. They change nothing, because only super users manage links (LK-3).

use std::cmp::Reverse;

use maud::{Html, html};
use quorate_auth::{Operation, Resource};
use quorate_insight::Subject;
use quorate_link::{GroupState, LinkDescription, MirrorDescription, PartitionDescription, Problem};
use quorate_metadata::{MetadataImage, Mirror, MirrorState, Topic};
use quorate_types::words::{counted, duration, sentence, with_commas};

use super::{NotFound, parts};
use crate::address::{PageUrl, segment};
use crate::console::Console;
use crate::format::{setting_size, short_number, size, time, with_code};
use crate::layout::{Page, Regions, Severity, Tab, heading, node_link, state};

/// The maximum number of rows in a list (console U4).
const MAX_ROWS: usize = 100;

/// The state of a partition, a topic or a link. The earlier ones need more attention, and stand for the whole.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum CopyState {
    Failed,
    Interrupted,
    Handover,
    Closed,
    FirstCopy,
    Copying,
    Promoted,
    NoTopics,
}

impl CopyState {
    fn of_partition(mirror: &MirrorDescription, partition: &PartitionDescription) -> Self {
        let problem = partition
            .status
            .as_ref()
            .and_then(|status| status.problem.as_ref());
        match mirror.mirror.state {
            MirrorState::Copying if partition.state.failure.is_some() => Self::Failed,
            MirrorState::Copying if partition.leader.is_none() || problem.is_some() => {
                Self::Interrupted
            }
            MirrorState::Copying if partition.state.behind_since.is_some() => Self::FirstCopy,
            MirrorState::Copying => Self::Copying,
            _ if partition.state.handover.is_none() => Self::Handover,
            MirrorState::Closed => Self::Closed,
            MirrorState::Promoted | MirrorState::Forced => Self::Promoted,
        }
    }

    fn of_mirror(mirror: &MirrorDescription) -> Self {
        let states = mirror
            .partitions
            .iter()
            .map(|partition| Self::of_partition(mirror, partition));
        states.min().unwrap_or(Self::NoTopics)
    }

    fn of_link(link: &LinkDescription) -> Self {
        let state = link
            .mirrors
            .iter()
            .map(Self::of_mirror)
            .min()
            .unwrap_or(Self::NoTopics);
        if state != Self::Promoted && link_problem(link).is_some() {
            return state.min(Self::Interrupted);
        }
        state
    }

    fn render(self) -> Html {
        match self {
            Self::Failed => state(Severity::Bad, "failed"),
            Self::Interrupted => state(Severity::Warning, "interrupted"),
            Self::Handover => state(Severity::Warning, "handing over"),
            Self::Closed => state(Severity::Warning, "closed"),
            Self::FirstCopy => state(Severity::Good, "first copy"),
            Self::Copying => state(Severity::Good, "copying"),
            Self::Promoted => state(Severity::Good, "promoted"),
            Self::NoTopics => state(Severity::Good, "no topics"),
        }
    }
}

/// The topic's state as a mirror, unless it is an ordinary topic or has been promoted.
pub(super) fn read_only_mirror<'a>(image: &'a MetadataImage, topic: &Topic) -> Option<&'a Mirror> {
    let mirror = image.links().mirror(topic.id);
    mirror.filter(|mirror| !mirror.state.is_promoted())
}

/// An error that does not belong to one partition.
fn link_problem(link: &LinkDescription) -> Option<&Problem> {
    let round_problem = link
        .rounds
        .as_ref()
        .and_then(|rounds| rounds.problem.as_ref());
    round_problem.or(link.node_problems.first().map(|(_, problem)| problem))
}

fn source_addresses(link: &LinkDescription) -> String {
    let addresses = link.link.settings.bootstrap.iter().map(ToString::to_string);
    addresses.collect::<Vec<_>>().join(", ")
}

/// The lag of some partitions, or a dash if none of them has reported one.
fn lag_text<'a>(
    partitions: impl IntoIterator<Item = &'a PartitionDescription>,
    format: fn(u64) -> String,
) -> String {
    let lags = partitions
        .into_iter()
        .filter_map(|partition| partition.status.as_ref()?.lag());
    lags.reduce(u64::saturating_add)
        .map_or_else(|| "–".to_owned(), format)
}

fn link_lag(link: &LinkDescription, format: fn(u64) -> String) -> String {
    lag_text(
        link.copied_partitions().map(|(_, partition)| partition),
        format,
    )
}

fn recovery_point_age(link: &LinkDescription) -> String {
    link.recovery_point_age()
        .map_or_else(|| "–".to_owned(), duration)
}

/// The progress of the first copy, and its remaining time.
fn first_copy(link: &LinkDescription) -> (String, String) {
    let is_incomplete = |partition: &PartitionDescription| {
        partition.state.behind_since.is_some() && partition.state.failure.is_none()
    };
    if link.copied_partitions().next().is_none() {
        return ("–".to_owned(), "No topic is being copied".to_owned());
    }
    if !link
        .copied_partitions()
        .any(|(_, partition)| is_incomplete(partition))
    {
        return (
            "done".to_owned(),
            "New records are copied as they arrive".to_owned(),
        );
    }

    let Some(progress) = link.progress() else {
        return ("–".to_owned(), "Waiting for the source".to_owned());
    };
    let time_left = match link.time_left {
        Some(time_left) => format!("About {} left", duration(time_left)),
        None => "No estimate until the lag falls".to_owned(),
    };
    (format!("{}%", (progress * 100.0).floor()), time_left)
}

pub(crate) async fn list(console: &Console) -> Page {
    let links = console.insight().links().await;

    let subtitle = html! {
        (counted(links.len() as u64, "link copies", "links copy")) " topics and offsets from another cluster into this one."
    };
    let table = html! {
        @if links.is_empty() {
            p.more.q { (with_code("No links. Create one with `quorate link create`.")) }
        } @else { div.scroll { table {
            thead { tr {
                th { "Link" } th { "State" } th { "Source" } th.n { "Topics" } th.n { "Lag" }
                th.n { "Age of recovery point" } th.n { "First copy" }
            } }
            tbody { @for link in links.iter() { tr {
                td { a href={ "/links/" (link.link.name) } { (link.link.name) } }
                td { (CopyState::of_link(link).render()) }
                td { span.cut { (source_addresses(link)) } }
                td.n { (with_commas(link.mirrors.len() as u64)) }
                td.n { (link_lag(link, with_commas)) }
                td.n { (recovery_point_age(link)) }
                td.n { (first_copy(link).0) }
            } } }
        } } }
    };

    let mut regions = Regions::default();
    let body = html! {
        (regions.add("head", "", &heading(&html! { "Links" }, &subtitle, None)))
        (regions.add("links", "panel", &table))
    };
    Page::new("Links", Tab::Links, regions, body)
}

pub(crate) async fn page(console: &Console, name: &str, url: &PageUrl) -> Result<Page, NotFound> {
    let image = console.caller().metadata();
    let (links, mut findings) = tokio::join!(
        console.insight().links(),
        console.insight().findings(&image)
    );
    let link = links.iter().find(|link| link.link.name.as_str() == name);
    let link = link.ok_or_else(|| NotFound(format!("There is no link {name}.")))?;

    // Without their subject, the findings get no button that leads to this page.
    findings.retain(|finding| finding.subject == Subject::Link(link.link.name.clone()));
    for finding in &mut findings {
        finding.subject = Subject::Cluster;
    }

    let subtitle = html! {
        "Copies from " (source_addresses(link)) ". " (CopyState::of_link(link).render())
    };
    let head = html! {
        p.crumb { a href="/links" { "Links" } " /" }
        (heading(&html! { (name) }, &subtitle, None))
    };
    let search = url.get("q").unwrap_or_default();

    let mut regions = Regions::default();
    let body = html! {
        (regions.add("head", "", &head))
        (regions.add("findings", "", &parts::list_findings(console, &findings)))
        (regions.add("figures", "panel", &figures(link)))
        (regions.add("promotion", "", &promotion(link)))
        section.panel {
            header {
                h2 { "Topics" }
                form.r action={ "/links/" (name) } {
                    input type="search" name="q" value=(search) aria-label="Filter by name" placeholder="Filter by name";
                }
            }
            (regions.add("topics", "", &topics(console, &image, link, search)))
        }
        div.half {
            (regions.add("groups", "panel", &groups(console, link)))
            (regions.add("settings", "panel", &settings(link)))
        }
    };
    Ok(Page::new(name, Tab::Links, regions, body))
}

fn figures(link: &LinkDescription) -> Html {
    let figure = |title: &str, value: &str, unit: &str, subtitle: Html| {
        html! { section.fig {
            h2.q { (title) }
            p.v { b { (value) } " " (unit) }
            p.q.s { (subtitle) }
        } }
    };
    let left_out = link.copied_partitions().filter(|(_, partition)| {
        partition.state.failure.is_some() || partition.state.behind_since.is_some()
    });
    let left_out = left_out.count() as u64;
    let recovery_point = html! { @match link.link.recovery_point {
        Some(_) if left_out > 0 => { "Leaves out " (counted(left_out, "partition", "partitions")) }
        Some(recovery_point) => { "Complete up to " (time(recovery_point)) }
        None => "No round has completed yet",
    } };
    let age_unit = if link.link.recovery_point.is_some() {
        "old"
    } else {
        ""
    };
    let rate_limit = html! { @match link.link.settings.max_rate {
        Some(rate) => { "At most " (setting_size(rate)) "/s on each node" }
        None => "No limit",
    } };
    let (progress, time_left) = first_copy(link);

    html! { div.figs {
        (figure("Lag", &link_lag(link, short_number), "offsets", html! { "As of the last fetch" }))
        (figure("Recovery point", &recovery_point_age(link), age_unit, recovery_point))
        (figure("Copying", &size(link.bytes_per_second), "per second", rate_limit))
        (figure("First copy", &progress, "", html! { (time_left) }))
    } }
}

/// Renders what blocks a planned promotion. It is empty if there is nothing to promote.
fn promotion(link: &LinkDescription) -> Html {
    let blockers = link.promotion_blockers();
    let command = format!("quorate link promote {}", link.link.name);

    html! { @if link.copied_partitions().next().is_some() { section.panel {
        @if blockers.is_empty() {
            header { h2 { "Ready for a promotion" } }
            p.more.q { "Stop the producers at the source, and run " code { (command) } "." }
        } @else {
            header { h2 { "What blocks a promotion" } }
            ul.hits { @for blocker in blockers.iter().take(MAX_ROWS) { li.wrap { (with_code(&sentence(blocker))) } } }
        }
    } } }
}

/// Explains the state of the topic's partition that needs the most attention.
fn remark(mirror: &MirrorDescription) -> String {
    let partitions = mirror.partitions.iter();
    let Some(worst) = partitions.min_by_key(|partition| CopyState::of_partition(mirror, partition))
    else {
        return String::new();
    };
    let problem = worst
        .status
        .as_ref()
        .and_then(|status| status.problem.as_ref());
    let open_transaction = mirror.partitions.iter().find_map(|partition| {
        Some((
            partition.id.partition,
            partition.status.as_ref()?.open_transaction?,
        ))
    });

    let number = worst.id.partition;
    match (
        mirror.mirror.state,
        &worst.state.failure,
        problem,
        open_transaction,
    ) {
        (MirrorState::Forced, ..) => "By force".to_owned(),
        (MirrorState::Promoted | MirrorState::Closed, ..) => String::new(),
        (_, Some(failure), ..) => format!("Partition {number}: {failure}"),
        (_, _, Some(problem), _) => format!("Partition {number}: {}", problem.message),
        _ if worst.leader.is_none() => format!("Partition {number} has no leader"),
        (.., Some((number, offset))) => {
            format!("Partition {number}: open transaction at offset {offset}")
        }
        _ if mirror.may_have_deleted_keys => "May have missed tombstones".to_owned(),
        _ => String::new(),
    }
}

/// Renders the topics that the caller may see, with the worst state and the highest lag first.
fn topics(console: &Console, image: &MetadataImage, link: &LinkDescription, search: &str) -> Html {
    let needle = search.to_lowercase();
    let topics = console.caller().topics();
    let mut mirrors: Vec<_> = link
        .mirrors
        .iter()
        .filter(|mirror| mirror.name.as_str().to_lowercase().contains(&needle))
        .filter(|mirror| {
            image
                .topic(mirror.id)
                .is_some_and(|topic| topics.is_visible(topic))
        })
        .collect();
    mirrors.sort_by_cached_key(|mirror| (CopyState::of_mirror(mirror), Reverse(mirror.lag())));

    html! {
        @if mirrors.is_empty() { p.more.q { "No topics." } } @else { div.scroll { table {
            thead { tr { th { "Topic" } th { "State" } th.n { "Partitions" } th.n { "Lag" } th { "Remark" } } }
            tbody { @for mirror in mirrors.iter().take(MAX_ROWS) { tr {
                td { a href={ "/topics/" (segment(mirror.name.as_str())) } { (mirror.name) } }
                td { (CopyState::of_mirror(mirror).render()) }
                td.n { (with_commas(mirror.partitions.len() as u64)) }
                td.n { (lag_text(&mirror.partitions, with_commas)) }
                td.wrap.q { (remark(mirror)) }
            } } }
        } } }
        @if mirrors.len() > MAX_ROWS {
            p.more.q { "Showing " (MAX_ROWS) " of " (with_commas(mirrors.len() as u64)) " topics. Filter by name to find others." }
        }
    }
}

/// Renders the groups that the caller may see, starting with those that need attention.
fn groups(console: &Console, link: &LinkDescription) -> Html {
    let caller = console.caller();
    let mut groups: Vec<_> = link
        .rounds
        .iter()
        .flat_map(|rounds| &rounds.groups)
        .filter(|(group, _)| caller.may(Operation::Describe, Resource::group(group.as_str())))
        .collect();
    groups.sort_by_key(|(_, state)| {
        matches!(
            state,
            GroupState::Ready
                | GroupState::UsedHere {
                    commits_at_source: false
                }
        )
    });

    html! {
        header { h2 { "Groups" } }
        @if groups.is_empty() { p.more.q { "No offsets have been copied yet." } } @else { div.scroll { table {
            thead { tr { th { "Group" } th { "Offsets" } } }
            tbody { @for (group, group_state) in groups.iter().take(MAX_ROWS) { tr {
                td { a href={ "/groups/" (segment(group.as_str())) } { (group) } }
                td.wrap { @match group_state {
                    GroupState::Ready => (state(Severity::Good, "copied")),
                    GroupState::UsedHere { commits_at_source: false } => (state(Severity::Good, "moved here")),
                    GroupState::UsedHere { .. } => (state(Severity::Warning, "used in both clusters")),
                    GroupState::NotReady(reason) => { (state(Severity::Warning, "not ready")) " " span.q { (reason) } }
                } }
            } } }
        } } }
        @if groups.len() > MAX_ROWS { p.more.q { "Showing " (MAX_ROWS) " of " (with_commas(groups.len() as u64)) " groups." } }
    }
}

fn settings(link: &LinkDescription) -> Html {
    let settings = &link.link.settings;
    let patterns = |patterns: &[String]| {
        html! { @if patterns.is_empty() { span.q { "none" } } @for pattern in patterns { code { (pattern) } " " } }
    };

    html! {
        header { h2 { "Settings" } }
        div.change { dl {
            dt { "Source's cluster ID" } dd { code { (settings.source_cluster_id) } }
            dt { "Topics" } dd { (patterns(&settings.topics)) }
            dt { "Excluded topics" } dd { (patterns(&settings.exclude)) }
            dt { "Groups" } dd { (patterns(&settings.groups)) }
            dt { "Replicas of new mirrors" } dd { (settings.replication_factor) }
            dt { "Coordinator" } dd { @match link.coordinator { Some(node) => (node_link(node)), None => "none" } }
        } }
    }
}
