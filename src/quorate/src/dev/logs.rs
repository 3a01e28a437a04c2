//! Copies new lines from the log files of `quorate dev`'s nodes to stderr: warnings and errors, or
//! everything.

use std::collections::BTreeSet;
use std::fs::{File, OpenOptions};
use std::io::{self, BufRead, BufReader, Seek, SeekFrom, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_types::NodeId;

use crate::dev::node_plan::NodePlan;

/// Time between checks for new lines.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The maximum time to wait for the last lines to be written. Writing blocks if the terminal is stopped.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// A node's log file, from which only lines written after it was opened are read.
struct NodeLog {
    node: NodeId,
    file: BufReader<File>,
    /// A line that the node has not finished writing.
    line: Vec<u8>,
}

/// The log levels that are hidden while the cluster runs.
const HIDDEN_LEVELS: &[&str] = &["INFO", "DEBUG", "TRACE"];
/// The log levels that are hidden while the cluster stops. They include the warnings about peers that have stopped.
const HIDDEN_LEVELS_WHILE_STOPPING: &[&str] = &["INFO", "DEBUG", "TRACE", "WARN"];

/// The outages that `quorate dev` has caused on purpose. Warnings about them are hidden.
#[derive(Default)]
struct ExpectedSilence {
    /// Whether all nodes have been asked to stop.
    stop: bool,
    /// Nodes that were killed or paused.
    silent: BTreeSet<NodeId>,
}

impl ExpectedSilence {
    /// Returns whether a line should be hidden, because its level is low or it reports an expected outage.
    fn hides(&self, line: &[u8]) -> bool {
        let hidden_levels = if self.stop {
            HIDDEN_LEVELS_WHILE_STOPPING
        } else {
            HIDDEN_LEVELS
        };
        has_level(hidden_levels, line)
            || self
                .silent
                .iter()
                .any(|node| is_unresponsive_warning(*node, line))
    }
}

/// Returns whether a line warns that `node`, as a member of the quorum, is not responding.
fn is_unresponsive_warning(node: NodeId, line: &[u8]) -> bool {
    let text = String::from_utf8_lossy(line);
    text.contains("a quorum member is not responding") && text.contains(&format!(" member={node}."))
}

/// Returns whether a line has one of these levels. Some lines have no level, such as the reason for a failed start.
fn has_level(levels: &[&str], line: &[u8]) -> bool {
    let text = String::from_utf8_lossy(line);
    let level_field = text.split_whitespace().nth(1);
    levels
        .iter()
        .any(|level| level_field == Some(level) || text.contains(&format!("\"level\":\"{level}\"")))
}

impl NodeLog {
    fn open(node: NodeId, path: &Path) -> io::Result<Self> {
        // The node may not have created it yet.
        let mut file = OpenOptions::new()
            .create(true)
            .append(true)
            .read(true)
            .mode(0o600)
            .open(path)?;
        file.seek(SeekFrom::End(0))?;
        Ok(Self {
            node,
            file: BufReader::new(file),
            line: Vec::new(),
        })
    }

    /// Copies complete new lines to `out`, prefixed with the node's ID, except those for which `hide` returns true.
    fn forward(&mut self, hide: impl Fn(&[u8]) -> bool, out: &mut impl Write) -> io::Result<()> {
        while self.file.read_until(b'\n', &mut self.line)? > 0 && self.line.ends_with(b"\n") {
            if !hide(&self.line) {
                write!(out, "node {} | ", self.node)?;
                out.write_all(&self.line)?;
            }
            self.line.clear();
        }
        Ok(())
    }
}

/// A thread that copies new log lines to stderr. When dropped, it copies the remaining lines and exits.
pub(crate) struct LogForwarder {
    stop: Option<Sender<()>>,
    done: Receiver<()>,
    expected: Arc<Mutex<ExpectedSilence>>,
}

impl LogForwarder {
    /// Starts forwarding. Call this before the nodes start, so that no line is missed.
    ///
    /// # Errors
    /// If a log file cannot be opened.
    pub(crate) fn start(nodes: &[NodePlan], directory: &Path, all: bool) -> io::Result<Self> {
        let open = |plan: &NodePlan| NodeLog::open(plan.node, &plan.log_path(directory));
        let mut logs = nodes.iter().map(open).collect::<io::Result<Vec<_>>>()?;

        let (stop, stop_receiver) = channel::<()>();
        let (done_sender, done) = channel();
        let expected = Arc::<Mutex<ExpectedSilence>>::default();
        let thread_expected = Arc::clone(&expected);
        thread::spawn(move || {
            loop {
                let is_last =
                    stop_receiver.recv_timeout(POLL_INTERVAL) != Err(RecvTimeoutError::Timeout);
                let hide = |line: &[u8]| !all && thread_expected.lock().hides(line);
                for log in &mut logs {
                    // If stderr is closed, there is nowhere to report it.
                    let _ = log.forward(hide, &mut io::stderr().lock());
                }
                if is_last {
                    let _ = done_sender.send(());
                    return;
                }
            }
        });

        Ok(Self {
            stop: Some(stop),
            done,
            expected,
        })
    }

    /// Hides all warnings from now on. Call this before all nodes are asked to stop.
    pub(crate) fn expect_stop(&self) {
        self.expected.lock().stop = true;
    }

    /// Hides warnings that `node` is not responding. Call this before it is killed or paused.
    pub(crate) fn expect_silence(&self, node: NodeId) {
        self.expected.lock().silent.insert(node);
    }

    /// Shows warnings about `node` again. Call this before it is restarted or resumed.
    pub(crate) fn expect_answers(&self, node: NodeId) {
        self.expected.lock().silent.remove(&node);
    }
}

impl Drop for LogForwarder {
    fn drop(&mut self) {
        drop(self.stop.take());
        let _ = self.done.recv_timeout(DRAIN_TIMEOUT);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_and_lines_without_a_level_are_copied_once_they_are_complete() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("node-1.log");
        std::fs::write(
            &path,
            "2026-01-31T12:00:00Z  WARN quorate: of a former life\n",
        )
        .unwrap();
        let mut log = NodeLog::open(NodeId::new(1), &path).unwrap();
        let mut all = NodeLog::open(NodeId::new(1), &path).unwrap();
        let mut file = OpenOptions::new().append(true).open(&path).unwrap();
        let mut expected = ExpectedSilence::default();
        expected.silent.insert(NodeId::new(2));
        let mut shown = |text: &str| {
            file.write_all(text.as_bytes()).unwrap();
            let mut out = Vec::new();
            log.forward(|line| expected.hides(line), &mut out).unwrap();
            String::from_utf8(out).unwrap()
        };
        assert_eq!(shown("2026-01-31T12:00:00Z  INFO quorate: well\n"), "");
        assert_eq!(shown("{\"timestamp\":\"…\",\"level\":\"INFO\"}\n"), "");
        // Everybody knows that node 2 was killed.
        let silent = |node| format!("… WARN a quorum member is not responding member={node}.5f\n");
        assert_eq!(shown(&silent(2)), "");
        assert_ne!(shown(&silent(3)), "");
        assert_eq!(shown("2026-01-31T12:00:00Z  WARN quorate: half"), "");
        let warning = "node 1 | 2026-01-31T12:00:00Z  WARN quorate: half a line\n";
        assert_eq!(shown(" a line\n"), warning);
        assert_eq!(
            shown("error: no\n  why: x\n"),
            "node 1 | error: no\nnode 1 |   why: x\n"
        );
        let mut out = Vec::new();
        all.forward(|_| false, &mut out).unwrap();
        assert_eq!(out.iter().filter(|byte| **byte == b'\n').count(), 7);
    }
}
