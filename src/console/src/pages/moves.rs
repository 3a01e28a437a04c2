//! The panel that lists replica moves in progress and nodes that are draining.

use maud::{Html, html};
use quorate_insight::Drain;
use quorate_metadata::MetadataImage;
use quorate_types::words::{node_list, sentence, with_commas};

use crate::console::Console;
use crate::format::{since, size};

/// Renders the first `rows` moves. The panel is empty if no replica is moving and no node is draining.
pub(super) async fn panel(console: &Console, image: &MetadataImage, rows: usize) -> Html {
    let moves = console.insight().moves(image).await;
    let mut lines = moves.summary();
    lines.extend(console.insight().drains(image).iter().map(Drain::summary));
    let sentences: Vec<_> = lines.iter().map(|line| sentence(line)).collect();

    html! { @if !lines.is_empty() { section.panel {
        header { h2 { "Replica moves" } }
        p.more.q { (sentences.join(" ")) }
        @if !moves.0.is_empty() { div.scroll { table {
            thead { tr { th { "Partition" } th { "From" } th { "To" } th.n { "Copied" } th.n { "Duration" } th { "Reason" } } }
            tbody { @for progress in moves.0.iter().take(rows) { tr {
                td { a href={ "/topics/" (progress.topic) } { (progress.topic) "-" (progress.partition) } }
                td { (node_list(&progress.before)) }
                td { (node_list(&progress.target)) }
                td.n { (size(progress.copied_bytes)) " " span.q { "of " (size(progress.bytes)) } }
                td.n { (since(progress.since)) }
                td {
                    (progress.reason)
                    @if let Some(reason) = &progress.wait_reason { " " span.q { "waiting: " (reason) } }
                }
            } } }
        } } }
        @if moves.0.len() > rows { p.more.q { "Showing " (rows) " of " (with_commas(moves.0.len() as u64)) " moves." } }
    } } }
}
