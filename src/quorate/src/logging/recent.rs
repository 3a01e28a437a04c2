//! Keeps the latest log lines in memory, for `quorate debug bundle` (OPS-52).

use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::Arc;

use parking_lot::Mutex;
use tracing::{Level, Metadata};

/// About a thousand lines.
const MAX_BYTES: usize = 256 << 10;

/// Whether a line may leave the node. Debug lines and those of libraries can quote requests, and the audit log has the names
/// of failed logins, which may be mistyped passwords.
pub(super) fn is_shareable(line: &Metadata<'_>) -> bool {
    let target = line.target();
    *line.level() <= Level::INFO && target.starts_with("quorate") && target != "quorate::audit"
}

/// The end of the log. Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct RecentLines(Arc<Mutex<VecDeque<u8>>>);

impl RecentLines {
    /// The lines that are complete, oldest first.
    pub(super) fn text(&self) -> String {
        let bytes = Vec::from(self.0.lock().clone());
        let text = String::from_utf8_lossy(&bytes);
        match text.split_once('\n') {
            Some((_partial_line, rest)) if bytes.len() == MAX_BYTES => rest.to_owned(),
            _ => text.to_string(),
        }
    }
}

impl Write for RecentLines {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let tail = &line[line.len().saturating_sub(MAX_BYTES)..];
        let mut bytes = self.0.lock();
        let excess = (bytes.len() + tail.len()).saturating_sub(MAX_BYTES);
        bytes.drain(..excess);
        bytes.extend(tail);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_lines_are_dropped_whole() {
        let mut lines = RecentLines::default();
        for number in 0..1_000 {
            lines
                .write_all(format!("line {number:0994}\n").as_bytes())
                .unwrap();
        }

        let text = lines.text();
        assert_eq!(text.len(), MAX_BYTES / 1_000 * 1_000);
        assert!(text.starts_with("line ") && text.ends_with("0999\n"));
    }
}
