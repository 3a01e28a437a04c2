//! Renders time series as SVG line charts.

use std::fmt::Write;

use maud::{Html, html};

/// The width of a chart in SVG units. The browser stretches it to the available space.
const WIDTH: f32 = 600.0;
const HEIGHT: f32 = 100.0;
/// The maximum number of points in a line. Longer series are downsampled.
const MAX_POINTS: usize = 120;

/// How adjacent samples are combined into one point.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reduce {
    /// The mean of the samples.
    Mean,
    /// The maximum of the samples, for series in which single spikes matter.
    Highest,
}

/// Combines adjacent samples until at most `points` remain. NaN stands for a missing sample.
fn reduce(samples: &[f32], points: usize, method: Reduce) -> Vec<f32> {
    let size = samples.len().div_ceil(points).max(1);
    let chunks = samples.chunks(size).map(|chunk| {
        let values = || chunk.iter().copied().filter(|value| !value.is_nan());
        match (values().count(), method) {
            (0, _) => f32::NAN,
            (count, Reduce::Mean) => values().sum::<f32>() / count as f32,
            (_, Reduce::Highest) => values().fold(0.0, f32::max),
        }
    });
    chunks.collect()
}

/// Returns the top of the scale: the smallest round number that no point exceeds.
fn scale(points: &[f32]) -> f32 {
    let values = points.iter().copied().filter(|value| !value.is_nan());
    let highest = values.fold(0.0, f32::max);
    if highest <= 0.0 {
        return 0.0;
    }

    let unit = 10_f32.powf(highest.log10().floor());
    let factors = [1.0, 1.5, 2.0, 3.0, 4.0, 5.0, 6.0, 8.0];
    let mut steps = factors.into_iter().map(|factor| factor * unit);
    steps.find(|step| *step >= highest).unwrap_or(10.0 * unit)
}

/// Returns the SVG paths of the line and of the area below it. Both have a gap where samples are missing (NaN).
fn paths(points: &[f32], top: f32, width: f32, height: f32) -> (String, String) {
    let step = width / (points.len().saturating_sub(1)).max(1) as f32;
    let mut line = String::new();
    let mut area = String::new();
    let mut is_drawing = false;

    for (index, value) in points.iter().enumerate() {
        if value.is_nan() {
            if is_drawing {
                let _ = write!(area, "V{height}Z");
            }
            is_drawing = false;
            continue;
        }

        // Coordinates are rounded to one decimal place.
        let x = (index as f32 * step * 10.0).round() / 10.0;
        let y = if top > 0.0 {
            ((1.0 - value / top) * height * 10.0).round() / 10.0
        } else {
            height
        };
        // Writing to a string cannot fail.
        if is_drawing {
            let _ = write!(line, "L{x} {y}");
            let _ = write!(area, "L{x} {y}");
        } else {
            let _ = write!(line, "M{x} {y}");
            let _ = write!(area, "M{x} {height}V{y}");
        }
        is_drawing = true;
    }

    if is_drawing {
        let _ = write!(area, "V{height}Z");
    }
    (line, area)
}

/// The axes, labels and markers of a chart.
pub(crate) struct Axes<'a> {
    pub(crate) reduce: Reduce,
    /// A description of the chart for screen readers.
    pub(crate) label: &'a str,
    /// Formats a value with its unit.
    pub(crate) unit: fn(f32) -> String,
    /// The times at the left and right edges, in milliseconds since the Unix epoch.
    pub(crate) from: i64,
    pub(crate) to: i64,
    /// The positions of vertical markers, from 0 at the left edge to 1 at the right.
    pub(crate) marks: &'a [f32],
}

/// Renders a chart that fills its column. The page's script shows the value under the pointer.
pub(crate) fn chart(samples: &[f32], axes: &Axes<'_>) -> Html {
    let points = reduce(samples, MAX_POINTS, axes.reduce);
    let top = scale(&points);
    let (line, area) = paths(&points, top, WIDTH, HEIGHT);

    let format_point = |point: &f32| {
        if point.is_nan() {
            String::new()
        } else {
            (axes.unit)(*point)
        }
    };
    let values: Vec<String> = points.iter().map(format_point).collect();
    // The top of the scale is a round number, so show `20 MB` instead of `20.0 MB`.
    let top_label = (axes.unit)(top).replace(".00 ", " ").replace(".0 ", " ");

    html! {
        div.chart {
            svg.ch viewBox="0 -1 600 102" preserveAspectRatio="none" role="img" aria-label=(axes.label)
                data-values=(values.join("|")) data-from=(axes.from) data-to=(axes.to) {
                path.gr d="M0 0H600M0 50H600M0 100H600" {}
                path.ar d=(area) {}
                path.ln d=(line) {}
                @for mark in axes.marks { path.mk d={ "M" ((mark * WIDTH).round()) " 0V100" } {} }
            }
            @if top > 0.0 { span.q { (top_label) } }
        }
    }
}

/// Renders a sparkline for a table cell.
pub(crate) fn spark(samples: &[f32], label: &str) -> Html {
    let points = reduce(samples, 40, Reduce::Mean);
    let (line, _) = paths(&points, scale(&points), 96.0, 18.0);
    html! {
        svg width="96" height="20" viewBox="0 -1 96 20" role="img" aria-label=(label) {
            path.ln d=(line) {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_samples_become_few_points() {
        let samples: Vec<f32> = (0..360)
            .map(|at| if at == 100 { 90.0 } else { 3.0 })
            .collect();
        let mean = reduce(&samples, 120, Reduce::Mean);
        let highest = reduce(&samples, 120, Reduce::Highest);
        assert_eq!((mean.len(), mean[33], highest[33]), (120, 32.0, 90.0));
    }

    #[test]
    fn a_scale_ends_at_a_round_number() {
        let ends =
            [0.0, 0.7, 1.0, 17.0, 9.1, 2_100_000.0].map(|highest| scale(&[f32::NAN, highest]));
        assert_eq!(ends, [0.0, 0.8, 1.0, 20.0, 10.0, 3_000_000.0]);
    }

    #[test]
    fn a_line_has_a_gap_where_samples_are_missing() {
        let (line, area) = paths(&[f32::NAN, 1.0, 2.0, f32::NAN, 2.0], 2.2, 40.0, 11.0);
        assert_eq!(line, "M10 6L20 1M40 1");
        assert_eq!(area, "M10 11V6L20 1V11ZM40 11V1V11Z");
        assert_eq!(paths(&[0.0, 0.0], 0.0, 10.0, 5.0).0, "M0 5L10 5");
    }
}
