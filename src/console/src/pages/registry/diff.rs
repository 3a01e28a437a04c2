//! Compares two texts line by line, with a bounded amount of work and of output (console M5).

use maud::{Html, html};
use quorate_types::words::counted;

use crate::search::preview;

/// The maximum number of added and removed lines for which the shortest list of changes is computed, and the maximum
/// number of bytes that are compared for it. Beyond either, all lines from the first to the last change count as replaced.
const MAX_EDITS: usize = 1_000;
const MAX_COMPARED_BYTES: usize = 32 << 20;
/// The number of unchanged lines that are shown before and after a change.
const CONTEXT: usize = 8;
/// The maximum number of lines that are shown, and of characters in each.
const MAX_LINES: usize = 2_000;
const MAX_LINE_CHARS: usize = 2_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LineChange {
    Kept,
    Removed,
    Added,
}

/// Consecutive lines with the same fate.
type Run<'a> = (LineChange, &'a [&'a str]);

/// Finds the shortest list of changes with Myers's algorithm ("An O(ND) Difference Algorithm and Its Variations").
/// Returns `None` if that takes too much work.
fn shortest_changes<'a>(old: &'a [&'a str], new: &'a [&'a str]) -> Option<Vec<Run<'a>>> {
    // `ends[edits][removed]` is the number of old lines that the best path with so many edits, and so many removals
    // among them, has passed.
    let mut ends: Vec<Vec<usize>> = Vec::new();
    let mut compared_bytes = 0;

    for edits in 0..=MAX_EDITS {
        let mut row = Vec::with_capacity(edits + 1);
        for removed in 0..=edits {
            let mut x = ends.last().map_or(0, |row| last_edit(row, removed).1);
            let mut y = x + edits - 2 * removed;
            while x < old.len() && y < new.len() {
                compared_bytes += old[x].len().min(new[y].len()) + 1;
                if old[x] != new[y] {
                    break;
                }
                x += 1;
                y += 1;
            }
            row.push(x);

            if x == old.len() && y == new.len() {
                ends.push(row);
                return Some(trace_back(old, new, &ends, removed));
            }
            if compared_bytes > MAX_COMPARED_BYTES {
                return None;
            }
        }
        ends.push(row);
    }
    None
}

/// The edit that best extends a path of `row` to one with `removed` removals, and the number of old lines passed after it.
fn last_edit(row: &[usize], removed: usize) -> (LineChange, usize) {
    if removed == 0 || row.get(removed).is_some_and(|end| *end > row[removed - 1]) {
        (LineChange::Added, row[removed])
    } else {
        (LineChange::Removed, row[removed - 1] + 1)
    }
}

fn trace_back<'a>(
    old: &'a [&'a str],
    new: &'a [&'a str],
    ends: &[Vec<usize>],
    mut removed: usize,
) -> Vec<Run<'a>> {
    let mut runs = Vec::new();
    for edits in (1..ends.len()).rev() {
        let (change, x) = last_edit(&ends[edits - 1], removed);
        runs.push((LineChange::Kept, &old[x..ends[edits][removed]]));
        if change == LineChange::Added {
            let y = x + edits - 2 * removed;
            runs.push((change, &new[y - 1..y]));
        } else {
            runs.push((change, &old[x - 1..x]));
            removed -= 1;
        }
    }
    runs.push((LineChange::Kept, &old[..ends[0][0]]));
    runs.reverse();
    runs
}

/// The runs that turn `old` into `new`. None of them is empty.
fn changes<'a>(old: &'a [&'a str], new: &'a [&'a str]) -> Vec<Run<'a>> {
    let mut runs = shortest_changes(old, new).unwrap_or_else(|| {
        let start = old.iter().zip(new).take_while(|(a, b)| a == b).count();
        let pairs_from_end = old[start..].iter().rev().zip(new[start..].iter().rev());
        let end = pairs_from_end.take_while(|(a, b)| a == b).count();
        vec![
            (LineChange::Kept, &old[..start]),
            (LineChange::Removed, &old[start..old.len() - end]),
            (LineChange::Added, &new[start..new.len() - end]),
            (LineChange::Kept, &old[old.len() - end..]),
        ]
    });
    runs.retain(|(_, lines)| !lines.is_empty());
    runs
}

/// Renders the changes from `old` to `new`, with the lines around them. This blocks.
pub(super) fn render(old: &str, new: &str) -> Html {
    let old: Vec<&str> = old.lines().collect();
    let new: Vec<&str> = new.lines().collect();
    let runs = changes(&old, &new);
    if runs.iter().all(|(change, _)| *change == LineChange::Kept) {
        return html! { p.more.q { "The two versions have the same text and references." } };
    }

    let mut rows = runs.iter().flat_map(|(change, lines)| {
        let (start, skipped, end) = match change {
            LineChange::Kept if lines.len() > 3 * CONTEXT => (
                &lines[..CONTEXT],
                Some(lines.len() - 2 * CONTEXT),
                &lines[lines.len() - CONTEXT..],
            ),
            _ => (*lines, None, &[][..]),
        };
        let row = |line: &&str| line_row(*change, line);
        let gap = skipped.map(|count| html! { div.q { "  ⋯ " (count) " unchanged lines" } });
        start.iter().map(row).chain(gap).chain(end.iter().map(row))
    });
    let count = |kind| {
        let runs = runs.iter().filter(|(change, _)| *change == kind);
        let lines = runs.map(|(_, lines)| lines.len() as u64).sum();
        counted(lines, "line", "lines")
    };

    html! {
        header { h2 { (count(LineChange::Added)) " added, " (count(LineChange::Removed)) " removed" } }
        div.diff { @for row in rows.by_ref().take(MAX_LINES) { (row) } }
        @if rows.next().is_some() { p.more.q { "The remaining lines are not shown." } }
    }
}

fn line_row(change: LineChange, line: &str) -> Html {
    let line = preview(line.as_bytes(), MAX_LINE_CHARS);
    html! { @match change {
        LineChange::Kept => div { "  " (line) },
        LineChange::Removed => del { "- " (line) },
        LineChange::Added => ins { "+ " (line) },
    } }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The lines of one of the two texts.
    fn side<'a>(runs: &[Run<'a>], without: LineChange) -> Vec<&'a str> {
        let runs = runs.iter().filter(|(change, _)| *change != without);
        runs.flat_map(|(_, lines)| lines.iter().copied()).collect()
    }

    #[test]
    fn the_changes_lead_from_one_text_to_the_other() {
        // All texts of up to six lines, each of which is "a" or "b".
        let text = |bits: usize| {
            let lines = (0..bits.ilog2()).map(|index| ["a", "b"][(bits >> index) & 1]);
            lines.collect::<Vec<_>>()
        };
        for old in (1..128).map(text) {
            for new in (1..128).map(text) {
                let runs = shortest_changes(&old, &new).unwrap();
                assert_eq!(side(&runs, LineChange::Added), old);
                assert_eq!(side(&runs, LineChange::Removed), new);
            }
        }
    }

    #[test]
    fn distant_changes_are_shown_without_the_lines_between_them() {
        let middle = "x\n".repeat(100_000);
        let html = render(&format!("a\n{middle}"), &format!("{middle}b")).into_string();
        assert!(html.contains("1 line added, 1 line removed"), "{html}");
        assert!(html.len() < 1_000, "{html}");
    }

    #[test]
    fn too_many_changes_become_one_replacement() {
        let old = format!("a\n{}z", "b\n".repeat(100_000));
        let html = render(&old, &old.replace('b', "c")).into_string();
        assert!(html.contains("100,000 lines added, 100,000 lines removed"));
        assert!(html.len() < 100_000);
    }
}
