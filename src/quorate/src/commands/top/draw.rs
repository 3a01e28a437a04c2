//! Draws the screen of `quorate top`. Colors are used only for states and for the selected row.

use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Modifier, Style, Stylize};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Cell, Paragraph, Row, Table, TableState, Wrap};

use super::Screen;
use super::snapshot::{VIEWS, View};
use crate::output::{max_name_length, shorten};

/// The maximum number of findings (problems that the cluster reports) to show. Any others are summarized as a count.
const MAX_FINDINGS: usize = 4;
/// The number of spaces between two columns.
const COLUMN_GAP: u16 = 2;

fn state_style(cell: &str) -> Style {
    match cell {
        "fenced" => Style::new().fg(Color::Red),
        "shutting-down" | "reconciling" => Style::new().fg(Color::Yellow),
        _ => Style::new(),
    }
}

/// Returns the lines at the top: the cluster's problems, or that there are none, and the replica moves.
fn findings(screen: &Screen) -> Vec<Line<'_>> {
    let findings = &screen.snapshot.cluster.findings;
    let mut lines = Vec::new();
    if let Some(error) = &screen.error {
        lines.push(
            Line::from(format!(
                "No node is responding, so this data is out of date: {error}"
            ))
            .fg(Color::Red),
        );
    }

    for finding in findings.iter().take(MAX_FINDINGS) {
        let color = if finding.critical {
            Color::Red
        } else {
            Color::Yellow
        };
        lines.push(Line::from(vec![
            Span::from(finding.summary.as_str()).fg(color).bold(),
            Span::from(format!("  {} {}", finding.details, finding.advice)),
        ]));
    }
    if findings.len() > MAX_FINDINGS {
        lines.push(Line::from(format!(
            "and {} more",
            findings.len() - MAX_FINDINGS
        )));
    }

    if screen.snapshot.cluster.brokers.is_empty() && lines.is_empty() {
        lines.push(Line::from("Waiting for a response …"));
    } else if lines.is_empty() {
        lines.push(Line::from("All partitions are available."));
    }

    let moves = screen.snapshot.cluster.moves.iter().take(MAX_FINDINGS);
    lines
        .extend(moves.map(|line| Line::from(quorate_types::words::sentence(line)).fg(Color::Cyan)));
    lines
}

fn tabs(screen: &Screen) -> Line<'_> {
    let mut spans = Vec::new();
    for (number, (view, name)) in VIEWS.into_iter().enumerate() {
        let tab = Span::from(format!("{} {name}", number + 1));
        spans.push(if view == screen.view {
            tab.reversed()
        } else {
            tab
        });
        spans.push(Span::from("   "));
    }
    if screen.is_typing || !screen.filter.is_empty() {
        spans.push(Span::from(format!("/{}", screen.filter)).bold());
    }
    Line::from(spans)
}

fn list(frame: &mut Frame<'_>, screen: &Screen, area: Rect) {
    let mut table = screen.table();
    let last = table.headings.len() - 1;
    let longest = (0..=last).map(|column| {
        let rows = table.rows.iter();
        let cells = rows.map(|row| row.cells[column].chars().count());
        cells.fold(table.headings[column].len(), usize::max)
    });
    let mut widths: Vec<usize> = longest.collect();
    if matches!(screen.view, View::Topics | View::Groups) {
        let table_width = widths.iter().sum::<usize>() + usize::from(COLUMN_GAP) * last;
        widths[0] = max_name_length(widths[0], table_width, area.width.into());
        for row in &mut table.rows {
            row.cells[0] = shorten(&row.cells[0], widths[0]);
        }
    }

    let columns = widths.iter().enumerate();
    let constraints = columns.map(|(column, width)| {
        if column == last {
            Constraint::Fill(1)
        } else {
            Constraint::Length(u16::try_from(*width).unwrap_or(u16::MAX))
        }
    });
    let widths: Vec<Constraint> = constraints.collect();

    let rows = table.rows.iter().map(|row| {
        let cells = row.cells.iter();
        Row::new(cells.map(|cell| Cell::from(cell.as_str()).style(state_style(cell))))
    });
    let headings = table.headings.iter().enumerate().map(|(column, heading)| {
        let cell = Cell::from(*heading);
        if column == screen.sorted_by {
            cell.bold()
        } else {
            cell
        }
    });

    let widget = Table::new(rows, widths)
        .header(Row::new(headings).dim())
        .column_spacing(COLUMN_GAP)
        .row_highlight_style(Modifier::REVERSED);
    let selected = screen.selected.min(table.rows.len().saturating_sub(1));
    let mut state = TableState::new().with_selected(Some(selected));
    frame.render_stateful_widget(widget, area, &mut state);
}

pub(super) fn draw(frame: &mut Frame<'_>, screen: &Screen) {
    let findings = findings(screen);
    let height = u16::try_from(findings.len()).unwrap_or_default();
    let parts = [
        Constraint::Length(height),
        Constraint::Length(1),
        Constraint::Length(2),
        Constraint::Min(3),
        Constraint::Length(1),
    ];
    let [top, _, middle, content, bottom] = Layout::vertical(parts).areas(frame.area());

    frame.render_widget(Paragraph::new(findings), top);
    frame.render_widget(tabs(screen), middle);
    match &screen.detail_text {
        Some(text) => {
            let paragraph = Paragraph::new(text.as_str()).wrap(Wrap { trim: false });
            frame.render_widget(paragraph, content);
        }
        None => list(frame, screen, content),
    }
    let keys = "Enter open  Esc close  s sort  / filter  q quit";
    frame.render_widget(Line::from(keys).dim(), bottom);
}
