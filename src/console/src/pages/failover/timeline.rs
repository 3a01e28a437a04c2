//! The diagram on the failover page: each partition's replicas, and its acknowledged writes on a time axis. A *fault* is
//! a node that was killed, was paused or went down during the writes.

use std::fmt::Write;

use maud::{Html, html};
use quorate_metadata::Registration;
use quorate_types::{NodeId, PartitionId};

use super::{View, ms};
use crate::address::PageUrl;
use crate::layout::{replica_on, truncated};

/// The width of the time axis in SVG units.
const WIDTH: u64 = 1_000;
/// The share of the time axis that lies before the fault.
const PERCENT_BEFORE: u64 = 30;
/// The minimum length of the time axis around a fault, and its length in the live view.
const MIN_SPAN_MICROS: u64 = 1_000_000;
const LIVE_SPAN_MICROS: u64 = 10_000_000;
/// The width of a node's column in pixels.
const COLUMN_WIDTH: usize = 120;

/// The period that the time axis covers. Times are in microseconds since the Unix epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Span {
    from: u64,
    length: u64,
}

impl Span {
    /// Returns a span from shortly before a fault until shortly after its longest pause in writes.
    fn around(fault: u64, longest_pause: u64) -> Self {
        // The pause fills at most three quarters of the axis after the fault.
        let min_length_after_fault = longest_pause * 4 / 3;
        let min_length = min_length_after_fault * 100 / (100 - PERCENT_BEFORE);
        let length = min_length
            .max(MIN_SPAN_MICROS)
            .next_multiple_of(MIN_SPAN_MICROS);
        Self {
            from: fault.saturating_sub(length * PERCENT_BEFORE / 100),
            length,
        }
    }

    fn position(&self, time: u64) -> Option<u64> {
        let elapsed = time.checked_sub(self.from)?;
        (elapsed <= self.length).then(|| elapsed * WIDTH / self.length)
    }

    /// Returns an SVG path with a vertical line for each time. Lines at the same position are drawn once.
    fn lines(&self, times: &[u64]) -> String {
        let mut positions: Vec<u64> = times
            .iter()
            .filter_map(|time| self.position(*time))
            .collect();
        positions.dedup();

        let mut path = String::new();
        for position in positions {
            // Writing to a string cannot fail.
            let _ = write!(path, "M{position} 12V28");
        }
        path
    }
}

/// Returns the start and end of the longest gap between acknowledgments, searching from the last acknowledgment before
/// the time `fault` up to `now`.
fn longest_pause(times: &[u64], fault: u64, now: u64) -> Option<(u64, u64)> {
    let first = times.partition_point(|time| *time <= fault);
    let before = times.get(first.checked_sub(1)?)?;
    let ends = times[first..].iter().copied().chain([now]);
    let starts = std::iter::once(*before).chain(times[first..].iter().copied());
    starts
        .zip(ends)
        .max_by_key(|(begin, end)| end.saturating_sub(*begin))
}

impl View<'_> {
    pub(super) fn diagram(&self, url: &PageUrl, has_fault: bool) -> Html {
        let writes = self.report.writes.as_ref();
        let longest = self
            .fault
            .and_then(|fault| fault.gaps.iter().copied().max());
        let span = match self.fault {
            Some(fault) => Span::around(fault.at, longest.unwrap_or_default()),
            None => {
                let now = writes.map_or(LIVE_SPAN_MICROS, |probe| probe.now);
                Span {
                    from: now.saturating_sub(LIVE_SPAN_MICROS),
                    length: LIVE_SPAN_MICROS,
                }
            }
        };

        html! {
            div.scroll { table.show {
                thead { tr {
                    th { "Partition" }
                    @for node in &self.nodes { (self.node(*node)) }
                    th.t {
                        div.over {
                            @if writes.is_some() { "Each line is an acknowledged write" }
                            @if has_fault {
                                span.seg {
                                    a href=(url.with("view", None)) aria-current=[self.fault.map(|_| "true")] { "Last failover" }
                                    a href=(url.with("view", Some("live"))) aria-current=[self.fault.is_none().then_some("true")] { "Live" }
                                }
                            }
                        }
                        @if writes.is_some() { (self.axis(span)) }
                    }
                } }
                tbody {
                    @for (id, registration) in &self.partitions { (self.row(id.partition, registration, span)) }
                    @if self.partitions.is_empty() {
                        tr { td.q colspan=(self.nodes.len() + 2) { "The test writes to its own topic, " (self.topic) ". Start writing to create it." } }
                    }
                }
            } }
        }
    }

    fn axis(&self, span: Span) -> Html {
        let writes = self.report.writes.as_ref();
        let has_ended = writes.is_some_and(|probe| probe.has_ended);
        let after = |percent: u64| ms(span.length * (percent - PERCENT_BEFORE) / 100);

        html! {
            div.ax {
                @match self.fault {
                    Some(fault) => {
                        span.p0 { "−" (ms(span.length * PERCENT_BEFORE / 100)) }
                        span.p1 { @match fault.fault {
                            quorate_workload::Fault::Killed => "kill -9",
                            quorate_workload::Fault::Paused => "kill -STOP",
                            quorate_workload::Fault::Down => "down",
                        } }
                        span.p2 { "+" (after(50)) }
                        span.p3 { "+" (after(70)) }
                        span.p4 { "+" (after(100)) }
                    }
                    None => {
                        span.p0 { "−10 s" }
                        span.p2 { "−5 s" }
                        span.p4 { @if has_ended { "end" } @else { "now" } }
                    }
                }
            }
        }
    }

    fn row(&self, number: PartitionId, registration: &Registration, span: Span) -> Html {
        let leader_change = self.leader_changes.get(&number);
        html! {
            tr.moved[leader_change.is_some()] {
                td { span.name { (truncated(&self.topic)) "-" (number) } }
                td.stage colspan=(self.nodes.len()) { (self.leaders(number, registration)) }
                td.t { (self.writes(number, span)) }
            }
        }
    }

    /// Draws a partition's replicas in the columns of their nodes, with an arrow from the old leader to the new one.
    fn leaders(&self, number: PartitionId, registration: &Registration) -> Html {
        let column = |node: NodeId| self.nodes.iter().position(|other| *other == node);
        let center = |column: usize| column * COLUMN_WIDTH + COLUMN_WIDTH / 2;

        let arrow = self
            .leader_changes
            .get(&number)
            .zip(self.fault)
            // Leadership may have moved again since the fault.
            .filter(|(change, _)| registration.leader == Some(change.to))
            .and_then(|(change, fault)| {
                let from = center(column(fault.node)?);
                let to = center(column(change.to)?);
                Some(if from < to {
                    format!(
                        "M{} 20H{to1}M{tip} 15.5L{to1} 20L{tip} 24.5",
                        from + 17,
                        to1 = to - 17,
                        tip = to - 22
                    )
                } else {
                    format!(
                        "M{} 20H{to1}M{tip} 15.5L{to1} 20L{tip} 24.5",
                        from - 17,
                        to1 = to + 17,
                        tip = to + 22
                    )
                })
            });

        let down = self
            .missing
            .as_ref()
            .map_or(&[][..], |missing| &missing.down);
        let leader = registration.leader.filter(|leader| !down.contains(leader));
        let label = leader.map_or_else(
            || "no leader".to_owned(),
            |node| format!("led by node {node}"),
        );
        let width = self.nodes.len() * COLUMN_WIDTH;

        html! {
            svg width=(width) height="40" viewBox={ "0 0 " (width) " 40" } role="img" aria-label=(label) {
                @for replica in &registration.replicas {
                    @if let Some(index) = column(replica.node) {
                        g transform={ "translate(" (center(index) - 16) " 4) scale(1.46)" } {
                            (replica_on(registration, replica.node, down))
                        }
                    }
                }
                @if let Some(line) = arrow { path.mv d=(line) {} }
            }
        }
    }

    fn writes(&self, number: PartitionId, span: Span) -> Html {
        let index = number.get() as usize;
        let Some(writes) = &self.report.writes else {
            return html! {};
        };

        let times = match self.fault {
            Some(fault) => fault.acknowledged.get(index),
            None => writes.recent.get(index),
        };
        let times = times.map(Vec::as_slice).unwrap_or_default();

        let gap = self.fault.and_then(|fault| {
            let end = match times.last() {
                Some(last) if fault.is_over => *last,
                _ => writes.now,
            };
            longest_pause(times, fault.at, end)
        });
        let bar = gap.map(|(begin, end)| {
            let right = span.position(end).unwrap_or(WIDTH);
            (span.position(begin).unwrap_or_default(), right)
        });

        let gap_text = self
            .fault
            .and_then(|fault| fault.gaps.get(index))
            .map(|gap| ms(*gap));
        let label = match &gap_text {
            Some(gap) => format!("no write acknowledged for {gap}"),
            None => counted_writes(times.len()),
        };

        html! {
            svg.tl viewBox={ "0 0 " (WIDTH) " 40" } preserveAspectRatio="none" role="img" aria-label=(label) {
                @if let Some((begin, end)) = bar {
                    rect.gap x=(begin) y="13" width=(end.saturating_sub(begin)) height="14" {}
                }
                path.tick d=(span.lines(times)) {}
                @if let Some(x) = self.fault.and_then(|fault| span.position(fault.at)) {
                    path.kill d={ "M" (x) " 0V40" } {}
                }
            }
            @if let Some(gap) = gap_text { span.ms { (gap) } }
        }
    }
}

fn counted_writes(count: usize) -> String {
    format!("{count} writes acknowledged in the last 10 s")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_lies_at_the_same_place_in_every_picture() {
        let fault = 50_000_000;
        for longest in [0, 199_000, 700_000, 9_400_000] {
            let span = Span::around(fault, longest);
            assert_eq!(span.position(fault), Some(300), "{span:?}");
            let end = span.position(fault + longest);
            assert!(
                end.is_some_and(|position| position < 900),
                "{longest}: {end:?}"
            );
        }
        assert_eq!(Span::around(fault, 199_000).length, 1_000_000);
    }

    #[test]
    fn writes_at_the_same_place_are_one_line() {
        let span = Span {
            from: 0,
            length: 10_000_000,
        };
        assert_eq!(
            span.lines(&[0, 100, 200, 50_000, 11_000_000]),
            "M0 12V28M5 12V28"
        );
    }

    #[test]
    fn a_pause_lies_between_two_acknowledgements() {
        assert_eq!(longest_pause(&[10, 20, 90, 95], 25, 100), Some((20, 90)));
        assert_eq!(longest_pause(&[10, 20], 25, 100), Some((20, 100)));
        assert_eq!(longest_pause(&[], 25, 100), None);
    }
}
