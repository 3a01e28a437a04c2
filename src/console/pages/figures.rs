//! The four charts of the overview.

use maud::{Markup, html};
use quorate_insight::{ClusterHistory, HistorySpan, IncidentKind, Quantity, current};
use quorate_metadata::MetadataImage;
use quorate_types::Timestamp;
use quorate_types::words::{counted, grouped, nodes};

use crate::address::PageAddress;
use crate::chart::{Axes, Reduce, chart};
use crate::console::Console;
use crate::format::{short_number, size, time};

/// The time ranges, as they stand in the address.
const RANGES: [(HistorySpan, &str, &str); 3] = [
    (HistorySpan::Minutes, "5min", "5 min"),
    (HistorySpan::Hour, "1h", "1 h"),
    (HistorySpan::Day, "24h", "24 h"),
];
/// Marks in the charts.
const MAX_MARKS: usize = 12;
/// A node that is younger has little to show of an hour, in ms.
const YOUNG: i64 = 600_000;

/// The range of an address.
pub(crate) fn span(console: &Console, address: &PageAddress) -> HistorySpan {
    let named = RANGES
        .iter()
        .find(|(_, name, _)| address.get("range") == Some(name));
    named.map_or_else(
        || {
            if Timestamp::now().millis() - console.insight().started().millis() < YOUNG {
                HistorySpan::Minutes
            } else {
                HistorySpan::Hour
            }
        },
        |(span, _, _)| *span,
    )
}

/// The links that choose a range.
pub(crate) fn ranges(address: &PageAddress, span: HistorySpan) -> Markup {
    html! {
        span.seg role="group" aria-label="Time range" {
            @for (range, name, text) in RANGES {
                a href=(address.with("range", Some(name))) aria-current=[(range == span).then_some("true")] { (text) }
            }
        }
    }
}

/// A node that went down while the charts were recorded.
struct Mark {
    at: Timestamp,
    what: String,
    position: f32,
}

fn marks(console: &Console, from: i64, to: i64) -> Vec<Mark> {
    let incidents = console.insight().incidents().lock();
    let left = incidents
        .newest_first()
        .filter(|incident| incident.kind == IncidentKind::Left);
    let recent = left.take_while(|incident| incident.began.millis() >= from);
    let within = recent.filter(|incident| incident.began.millis() <= to);
    let marks = within.take(MAX_MARKS).map(|incident| Mark {
        at: incident.began,
        what: incident.what.clone(),
        position: (incident.began.millis() - from) as f32 / (to - from).max(1) as f32,
    });
    marks.collect()
}

/// One chart with its present value.
fn figure(title: &str, value: &str, unit: &str, below: &str, picture: &Markup) -> Markup {
    html! {
        section.fig {
            h2.q { (title) }
            p.v { b { (value) } " " (unit) }
            p.q.s { (below) }
            (picture)
        }
    }
}

/// A size with its unit apart: `24.6` and `MB`.
fn split(text: &str) -> (&str, &str) {
    text.split_once(' ').unwrap_or((text, ""))
}

/// A latency in ms.
fn millis(value: f32) -> String {
    let digits = if value >= 9.95 { 0 } else { 1 };
    format!("{value:.digits$}")
}

/// How many groups and members there are.
fn readers(image: &MetadataImage) -> String {
    let groups = image.groups();
    let members: usize = groups.values().map(|group| group.members.len()).sum();
    let count = counted(groups.len() as u64, "group", "groups");
    format!("{count}, {}", counted(members as u64, "member", "members"))
}

pub(crate) fn figures(
    console: &Console,
    image: &MetadataImage,
    history: &ClusterHistory,
    span: HistorySpan,
) -> Markup {
    let part = &history.part;
    let to = (part.end + 1) * span.step() * 1_000;
    let from = to - span.samples() as i64 * span.step() * 1_000;
    let marks = marks(console, from, to);
    let positions: Vec<f32> = marks.iter().map(|mark| mark.position).collect();
    // The mean of some seconds: a single one says little.
    let last = if span == HistorySpan::Minutes { 5 } else { 1 };
    let now = |quantity| current(part.samples(&quantity), last).unwrap_or_default();
    let picture = |samples: &[f32], reduce, unit, label: &str| {
        let marks = &positions;
        let axes = Axes {
            reduce,
            label,
            unit,
            from,
            to,
            marks,
        };
        chart(samples, &axes)
    };
    let bytes = |value: f32| format!("{}/s", size(value as u64));
    let records_unread = |value: f32| format!("{} records", short_number(value as u64));
    let latency_ms = |value: f32| format!("{} ms", millis(value));
    let written = size(now(Quantity::WrittenBytes) as u64);
    let read = size(now(Quantity::ReadBytes) as u64);
    let written_records = grouped(now(Quantity::WrittenRecords) as u64);
    let records = format!("{written_records} records/s");
    let slowest = part.latency(0.99);
    let latency = current(&slowest, last);
    let median = match current(&part.latency(0.5), last) {
        Some(median) => format!("p50 {} ms", millis(median)),
        None => "no recent writes".to_owned(),
    };
    // Only the leaders know the ends of their partitions.
    let lag = match console.insight().counts(image).all.offline {
        0 => short_number(now(Quantity::Lag) as u64),
        _ => "–".to_owned(),
    };
    let samples = |quantity| part.samples(&quantity);
    html! {
        div.figs {
            (figure("Writes", split(&written).0, &format!("{}/s", split(&written).1), &records,
                &picture(samples(Quantity::WrittenBytes), Reduce::Mean, bytes, "Bytes written per second")))
            (figure("Write latency, p99", &latency.map_or_else(|| "–".to_owned(), millis), latency.map_or("", |_| "ms"), &median,
                &picture(&slowest, Reduce::Highest, latency_ms, "99th percentile of write latency")))
            (figure("Reads", split(&read).0, &format!("{}/s", split(&read).1), &readers(image),
                &picture(samples(Quantity::ReadBytes), Reduce::Mean, bytes, "Bytes read per second")))
            (figure("Consumer lag", &lag, "records", "total across all groups",
                &picture(samples(Quantity::Lag), Reduce::Mean, records_unread, "Consumer lag of all groups")))
        }
        div.axis.q {
            span { (time(Timestamp::from_millis(from))) }
            @if let Some(mark) = marks.first() {
                span.key {
                    svg width="1" height="12" aria-hidden="true" { path.mk d="M.5 0V12" {} }
                    (time(mark.at)) " " (mark.what)
                }
            }
            span { (time(Timestamp::from_millis(to))) }
        }
        (missing(history))
    }
}

fn missing(history: &ClusterHistory) -> Markup {
    let missing = &history.missing;
    html! {
        @if !missing.is_empty() {
            p.more.q { "The charts omit " (nodes(missing.iter().copied(), "and")) ", which did not respond in time." }
        }
    }
}
