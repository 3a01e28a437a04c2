//! The four charts on the overview page: writes, write latency, reads and consumer lag.

use maud::{Html, html};
use quorate_insight::{ClusterHistory, HistorySpan, IncidentKind, Quantity, current};
use quorate_metadata::MetadataImage;
use quorate_types::Timestamp;
use quorate_types::words::{counted, nodes, with_commas};

use crate::address::PageUrl;
use crate::chart::{Axes, Reduce, chart};
use crate::console::Console;
use crate::format::{format_sample, short_number, size, time};

/// The selectable time ranges, each with the value of the URL's `range` query parameter and its label.
const RANGES: [(HistorySpan, &str, &str); 3] = [
    (HistorySpan::Minutes, "5min", "5 min"),
    (HistorySpan::Hour, "1h", "1 h"),
    (HistorySpan::Day, "24h", "24 h"),
];
/// The maximum number of node failures that are marked in the charts.
const MAX_MARKS: usize = 12;
/// Until a node has run this long, the charts default to five minutes, because an hour would be mostly empty.
const MIN_UPTIME_MILLIS: i64 = 600_000;

/// Returns the time range that the URL selects, or the default range.
pub(crate) fn span(console: &Console, url: &PageUrl) -> HistorySpan {
    let range = RANGES
        .iter()
        .find(|(_, name, _)| url.get("range") == Some(name));
    if let Some((span, _, _)) = range {
        return *span;
    }

    let uptime = Timestamp::now().millis() - console.insight().started().millis();
    if uptime < MIN_UPTIME_MILLIS {
        HistorySpan::Minutes
    } else {
        HistorySpan::Hour
    }
}

/// Renders the links that select a time range.
pub(crate) fn ranges(url: &PageUrl, span: HistorySpan) -> Html {
    html! {
        span.seg role="group" aria-label="Time range" {
            @for (range, name, text) in RANGES {
                a href=(url.with("range", Some(name))) aria-current=[(range == span).then_some("true")] { (text) }
            }
        }
    }
}

/// A marker in the charts for a node that went down.
struct Mark {
    at: Timestamp,
    what: String,
    position: f32,
}

fn marks(console: &Console, from: i64, to: i64) -> Vec<Mark> {
    let incidents = console.insight().incidents().lock();
    let marks = incidents
        .newest_first()
        .filter(|incident| incident.kind == IncidentKind::Left)
        .take_while(|incident| incident.began.millis() >= from)
        .filter(|incident| incident.began.millis() <= to)
        .take(MAX_MARKS)
        .map(|incident| Mark {
            at: incident.began,
            what: incident.summary.clone(),
            position: (incident.began.millis() - from) as f32 / (to - from).max(1) as f32,
        });
    marks.collect()
}

/// Renders one chart with its current value. The CSS classes are `q` for muted text, `v` for the value, and `s` for the
/// subtitle.
fn figure(title: &str, value: &str, unit: &str, subtitle: &str, chart: &Html) -> Html {
    html! {
        section.fig {
            h2.q { (title) }
            p.v { b { (value) } " " (unit) }
            p.q.s { (subtitle) }
            (chart)
        }
    }
}

/// Formats bytes per second as a number and its unit, such as `24.6` and `MB/s`.
fn byte_rate(bytes_per_second: f32) -> (String, String) {
    let text = size(bytes_per_second as u64);
    let (number, unit) = text.split_once(' ').unwrap_or((text.as_str(), ""));
    (number.to_owned(), format!("{unit}/s"))
}

/// Formats a latency in milliseconds.
fn millis(value: f32) -> String {
    let digits = if value >= 9.95 { 0 } else { 1 };
    format!("{value:.digits$}")
}

/// Formats the numbers of groups and members.
fn group_summary(image: &MetadataImage) -> String {
    let groups = image.groups();
    let members: usize = groups.values().map(|group| group.members.len()).sum();
    let count = counted(groups.len() as u64, "group", "groups");
    format!("{count}, {}", counted(members as u64, "member", "members"))
}

pub(crate) fn figures(
    console: &Console,
    image: &MetadataImage,
    history: &ClusterHistory,
    latest: &ClusterHistory,
    span: HistorySpan,
) -> Html {
    let combined = &history.combined;
    // `combined.end` is the time of the last sample, in units of `span.step()` seconds since the Unix epoch.
    let to = (combined.end + 1) * span.step() * 1_000;
    let from = to - span.samples() as i64 * span.step() * 1_000;
    let marks = marks(console, from, to);
    let positions: Vec<f32> = marks.iter().map(|mark| mark.position).collect();

    // Average over several seconds, because a one-second sample is too noisy.
    let sample_count = if span == HistorySpan::Minutes { 5 } else { 1 };
    let current_value =
        |quantity| current(combined.samples(&quantity), sample_count).unwrap_or_default();
    let plot = |samples: &[f32], reduce, unit, label: &str| {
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

    let (write_rate, write_unit) = byte_rate(current_value(Quantity::WrittenBytes));
    let (read_rate, read_unit) = byte_rate(current_value(Quantity::ReadBytes));
    let written_records = with_commas(current_value(Quantity::WrittenRecords) as u64);
    let records = format!("{written_records} records/s");
    let p99_samples = combined.latency(0.99);
    let (p99, p99_unit) = match current(&p99_samples, sample_count) {
        Some(latency) => (millis(latency), "ms"),
        None => ("–".to_owned(), ""),
    };
    let median = match current(&combined.latency(0.5), sample_count) {
        Some(median) => format!("p50 {} ms", millis(median)),
        None => "no recent writes".to_owned(),
    };
    let lag = format_sample(latest.combined.last(&Quantity::Lag), short_number);

    let samples = |quantity| combined.samples(&quantity);
    html! {
        div.figs {
            (figure("Writes", &write_rate, &write_unit, &records,
                &plot(samples(Quantity::WrittenBytes), Reduce::Mean, bytes, "Bytes written per second")))
            (figure("Write latency, p99", &p99, p99_unit, &median,
                &plot(&p99_samples, Reduce::Highest, latency_ms, "99th percentile of write latency")))
            (figure("Reads", &read_rate, &read_unit, &group_summary(image),
                &plot(samples(Quantity::ReadBytes), Reduce::Mean, bytes, "Bytes read per second")))
            (figure("Consumer lag", &lag, "records", "total across all groups",
                &plot(samples(Quantity::Lag), Reduce::Mean, records_unread, "Consumer lag of all groups")))
        }
        div.axis.q {
            span { (time(Timestamp::from_millis(from))) }
            @if let Some(mark) = marks.first() {
                span.key {
                    // The legend: `mk` is the CSS class of a marker's dashed line.
                    svg width="1" height="12" aria-hidden="true" { path.mk d="M.5 0V12" {} }
                    (time(mark.at)) " " (mark.what)
                }
            }
            span { (time(Timestamp::from_millis(to))) }
        }
        (missing(history))
    }
}

fn missing(history: &ClusterHistory) -> Html {
    let missing = &history.missing;
    html! {
        @if !missing.is_empty() {
            p.more.q { "The charts omit " (nodes(missing.iter().copied(), "and")) ", which did not respond in time." }
        }
    }
}
