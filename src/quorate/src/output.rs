//! Prints results to stdout, as text, aligned tables or JSON, and notices to stderr. Unlike `println!` and
//! `eprintln!`, nothing here panics: a closed pipe ends a command quietly.

pub(crate) mod confirm;
pub(crate) mod waiting;
pub(crate) mod watch;

use std::fmt;
use std::io::{self, IsTerminal, Write};
use std::os::fd::AsFd;
use std::time::Duration;

use comfy_table::presets::NOTHING;
use comfy_table::{Cell, CellAlignment, Color, Table};
use indicatif::{ProgressBar, ProgressState, ProgressStyle};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
pub use quorate_types::words::{counted, with_commas};
use ratatui::crossterm::terminal;
use serde::Serialize;
use tokio::time::interval;

use crate::failure::Failure;

/// Prints one line to stdout.
pub fn line(text: impl AsRef<str>) -> Result<(), Failure> {
    let mut stdout = io::stdout().lock();
    writeln!(stdout, "{}", text.as_ref())
        .and_then(|()| stdout.flush())
        .map_err(Failure::stdout)
}

/// Waits until the reader of stdout is gone. Only pipes, sockets and terminals report that.
pub async fn stdout_closed() {
    let mut ticker = interval(Duration::from_millis(250));
    loop {
        ticker.tick().await;
        let stdout = io::stdout();
        // macOS watches a descriptor only if some event is requested, so this requests one that never occurs. It also
        // calls devices invalid, which must not count as closed.
        let mut poll_fds = [PollFd::new(stdout.as_fd(), PollFlags::POLLRDBAND)];
        let _no_events = poll(&mut poll_fds, PollTimeout::ZERO);
        let events = poll_fds[0].revents().unwrap_or(PollFlags::empty());
        if events.intersects(PollFlags::POLLERR | PollFlags::POLLHUP) {
            return;
        }
    }
}

/// Prints one line to stderr. If stderr is closed or full, the line is lost.
pub fn notice(text: impl fmt::Display) {
    let _ = io::stderr()
        .lock()
        .write_all(format!("{text}\n").as_bytes());
}

/// Prints a value as indented JSON.
pub fn json(value: &impl Serialize) -> Result<(), Failure> {
    let text = serde_json::to_string_pretty(value)
        .map_err(|error| Failure::new("could not write JSON", error))?;
    line(text)
}

/// Prints a value as JSON on one line.
pub fn json_line(value: &impl Serialize) -> Result<(), Failure> {
    let text = serde_json::to_string(value)
        .map_err(|error| Failure::new("could not write JSON", error))?;
    line(text)
}

/// The number of spaces between two columns.
const COLUMN_GAP: usize = 2;
/// The minimum number of characters to which a long name is shortened.
const MIN_NAME_WIDTH: usize = 16;

#[derive(Clone, Copy, PartialEq, Eq)]
enum ColumnKind {
    Words,
    /// User-chosen names. They can have 249 characters, so they are shortened to fit a terminal.
    Name,
    Number,
}

/// A column of a table: its heading, and the function that formats its cells.
pub struct Column<T> {
    heading: &'static str,
    kind: ColumnKind,
    /// Formats the cell of a row.
    text: fn(&T) -> String,
}

impl<T> Column<T> {
    const fn new(heading: &'static str, kind: ColumnKind, text: fn(&T) -> String) -> Self {
        Self {
            heading,
            kind,
            text,
        }
    }

    /// A column that is aligned to the left.
    pub const fn words(heading: &'static str, text: fn(&T) -> String) -> Self {
        Self::new(heading, ColumnKind::Words, text)
    }

    /// A column of names. In a terminal, long names are shortened so that the table fits.
    pub const fn name(heading: &'static str, text: fn(&T) -> String) -> Self {
        Self::new(heading, ColumnKind::Name, text)
    }

    /// A column that is aligned to the right.
    pub const fn number(heading: &'static str, text: fn(&T) -> String) -> Self {
        Self::new(heading, ColumnKind::Number, text)
    }
}

/// Shortens a name to `max_length` characters by removing its middle, because names often differ only at the end.
pub(crate) fn shorten(name: &str, max_length: usize) -> String {
    let length = name.chars().count();
    if length <= max_length {
        return name.to_owned();
    }

    let suffix_length = max_length.saturating_sub(1) / 2;
    let prefix_length = max_length.saturating_sub(1) - suffix_length;
    let start = name.chars().take(prefix_length);
    let end = name.chars().skip(length - suffix_length);
    start.chain(['…']).chain(end).collect()
}

/// Returns the maximum length of names with which a table fits in `available_width`. `table_width` is the width of all
/// columns and the gaps between them, and `name_width` that of the name column.
pub(crate) fn max_name_length(
    name_width: usize,
    table_width: usize,
    available_width: usize,
) -> usize {
    let excess = table_width.saturating_sub(available_width);
    name_width.saturating_sub(excess).max(MIN_NAME_WIDTH)
}

/// Shortens the names in a table that is wider than `width`.
fn fit<T>(columns: &[Column<T>], rows: &mut [Vec<String>], width: usize) {
    let width_of = |rows: &[Vec<String>], column: usize| {
        let cells = rows.iter().map(|row| row[column].chars().count());
        cells.fold(columns[column].heading.len(), usize::max)
    };
    for column in 0..columns.len() {
        if columns[column].kind != ColumnKind::Name {
            continue;
        }
        let widths: usize = (0..columns.len())
            .map(|index| width_of(rows, index) + COLUMN_GAP)
            .sum();
        let longest = max_name_length(width_of(rows, column), widths - COLUMN_GAP, width);
        for row in &mut *rows {
            row[column] = shorten(&row[column], longest);
        }
    }
}

/// Returns the width of the terminal, if stdout is one.
fn terminal_width() -> Option<usize> {
    let size = io::stdout().is_terminal().then(terminal::size)?.ok()?;
    // Some terminals do not know their size.
    (size.0 > 0).then_some(size.0.into())
}

/// Creates a cell, colored if its text is a state that needs attention. Colors are shown only in a terminal.
fn colored(text: String) -> Cell {
    let color = match text.as_str() {
        "fenced" | "offline" | "failed" => Some(Color::Red),
        "shutting-down" | "reconciling" => Some(Color::Yellow),
        _ => None,
    };
    let cell = Cell::new(text);
    match color {
        Some(color) => cell.fg(color),
        None => cell,
    }
}

/// Formats rows under their headings, without borders.
pub fn table<T>(columns: &[Column<T>], rows: &[T]) -> String {
    table_within(columns, rows, terminal_width())
}

fn table_within<T>(columns: &[Column<T>], rows: &[T], width: Option<usize>) -> String {
    let cells = |row| columns.iter().map(|column| (column.text)(row)).collect();
    let mut lines: Vec<Vec<String>> = rows.iter().map(cells).collect();
    if let Some(limit) = width {
        fit(columns, &mut lines, limit);
    }

    let mut table = Table::new();
    table
        .load_style(NOTHING)
        .set_header(columns.iter().map(|column| column.heading));
    for row in lines {
        table.add_row(row.into_iter().map(colored));
    }

    // https://no-color.org
    if std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty()) {
        table.force_no_tty();
    }
    for (table_column, column) in table.column_iter_mut().zip(columns) {
        table_column.set_padding((0, COLUMN_GAP as u16));
        if column.kind == ColumnKind::Number {
            table_column.set_cell_alignment(CellAlignment::Right);
        }
    }

    table
        .lines()
        .map(|line| line.trim_end().to_owned())
        .collect::<Vec<_>>()
        .join("\n")
}

/// Formats items as `1,2,3`, or as `-` if there are none.
pub fn list<T: ToString>(items: impl IntoIterator<Item = T>) -> String {
    let texts: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    if texts.is_empty() {
        "-".to_owned()
    } else {
        texts.join(",")
    }
}

/// Formats a value, or `-` for `None`.
pub fn or_dash<T: ToString>(value: Option<T>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

/// Creates a progress line with the number of records so far. While it is shown, write other lines to stderr only
/// inside [`ProgressBar::suspend`]. It is hidden if stderr is not a terminal.
pub fn records_so_far() -> ProgressBar {
    if !io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }

    let bar = ProgressBar::new_spinner();
    // A failed write only leaves the rate out.
    let rate = |state: &ProgressState, out: &mut dyn fmt::Write| {
        let _ = out.write_str(&with_commas(state.per_sec() as u64));
    };
    let template = "{spinner} {human_pos} records, {rate} records/s{msg}";
    if let Ok(style) = ProgressStyle::with_template(template) {
        bar.set_style(style.with_key("rate", rate));
    }
    bar
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_lines_up_without_trailing_blanks() {
        let columns: [Column<(&str, u32)>; 2] = [
            Column::words("NAME", |row| row.0.to_owned()),
            Column::number("COUNT", |row| row.1.to_string()),
        ];
        let shown = table(&columns, &[("a", 7), ("longer", 1_000)]);
        assert_eq!(shown, "NAME    COUNT\na           7\nlonger   1000");
    }

    #[test]
    fn a_terminal_shows_as_much_of_a_name_as_fits() {
        let columns: [Column<String>; 2] = [
            Column::name("TOPIC", String::clone),
            Column::number("LAG", |_| "1234".to_owned()),
        ];
        let rows = [format!("{}-changelog", "a".repeat(200)), "b".to_owned()];
        let shown = table_within(&columns, &rows, Some(30));
        let line = "aaaaaaaaaaaa…a-changelog  1234";
        assert_eq!(shown.lines().nth(1), Some(line));
        assert!(shown.lines().all(|line| line.chars().count() <= 30));
        // Scripts need the whole name.
        assert!(table_within(&columns, &rows, None).contains(&rows[0]));
    }

    #[test]
    fn counts_and_lists_are_readable() {
        assert_eq!(with_commas(7), "7");
        assert_eq!(with_commas(1_234_567), "1,234,567");
        assert_eq!(list([1, 2, 3]), "1,2,3");
        assert_eq!(list::<u32>([]), "-");
        assert_eq!(or_dash(None::<u32>), "-");
    }
}
