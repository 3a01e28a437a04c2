//! The header that all pages of a topic share.

use maud::{Html, html};
use quorate_config::ConsoleMode;
use quorate_metadata::Topic;
use quorate_types::words::counted;
use quorate_types::{PartitionId, TopicPartition};

use super::links::read_only_mirror;
use super::registry::topic_subjects;
use super::topics::partitions_state;
use crate::address::segment;
use crate::console::Console;
use crate::layout::heading;

/// The tabs of a topic's pages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TopicTab {
    Overview,
    Messages,
    Settings,
    /// A form, which has no tab.
    None,
}

/// Renders the topic's name, its state, and the links to its other pages.
pub(crate) fn frame(console: &Console, topic: &Topic, tab: TopicTab) -> Html {
    let image = console.caller().metadata();
    let first = image.partition(&TopicPartition::new(topic.id, PartitionId::ZERO));
    let replicas = first.map_or(0, |partition| partition.replication_factor());
    let counts = console.insight().counts(&image).topic(topic.id);
    let path = format!("/topics/{}", segment(topic.name.as_str()));
    let mirror = read_only_mirror(&image, topic);

    let subtitle = html! {
        (counted(topic.partitions.into(), "partition", "partitions")) " with "
        (counted(replicas as u64, "replica", "replicas")) " each. " (partitions_state(&counts))
        (topic_subjects(console, topic))
        @if let Some(mirror) = mirror {
            " · read-only mirror of link "
            @if console.shows_cluster() { a href={ "/links/" (mirror.link) } { u { (mirror.link) } } } @else { (mirror.link) }
        }
    };
    let actions = html! {
        @if mirror.is_none() { a.btn href={ (path) "/produce" } { "Produce a record" } }
        @if console.shows_cluster() {
            @if mirror.is_none() { a.btn href={ (path) "/partitions" } { "Add partitions" } }
            a.btn href={ (path) "/records" } { "Delete records" }
            a.btn href={ (path) "/delete" } { "Delete" }
        }
    };
    let actions = (console.config().mode == ConsoleMode::On).then_some(&actions);
    let link = |target: TopicTab, name: &str, suffix: &str| {
        html! {
            a href={ (path) (suffix) } aria-current=[(target == tab).then_some("page")] { (name) }
        }
    };

    html! {
        div {
            p.crumb { a href="/topics" { "Topics" } " /" }
            (heading(&html! { span.long title=(topic.name) { (topic.name) } }, &subtitle, actions))
        }
        nav.tabs aria-label=(topic.name) {
            (link(TopicTab::Overview, "Overview", ""))
            (link(TopicTab::Messages, "Records", "/messages"))
            (link(TopicTab::Settings, "Settings", "/settings"))
        }
    }
}
