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

use crate::node_plan::NodePlan;

/// Time between checks for new lines.
const CHECK: Duration = Duration::from_millis(100);
/// How long to wait for the last lines to be written: the terminal may be stopped.
const LAST: Duration = Duration::from_secs(1);

/// A node's log file, read from the end that it had when it was opened.
struct NodeLog {
    node: NodeId,
    file: BufReader<File>,
    /// A line that the node has not finished writing.
    line: Vec<u8>,
}

/// Levels that are hidden. The first [`WHILE_RUNNING`] are hidden always; warnings are hidden while all
/// nodes stop, since each then warns that the others do not answer.
const QUIET: [&str; 4] = ["INFO", "DEBUG", "TRACE", "WARN"];
const WHILE_RUNNING: usize = 3;

/// What `quorate dev` does to the nodes, so that nobody needs a warning of its effects.
#[derive(Default)]
struct ExpectedSilence {
    /// All nodes are told to stop.
    stop: bool,
    /// Nodes that were killed or paused.
    silent: BTreeSet<NodeId>,
}

impl ExpectedSilence {
    /// Whether a line is not worth showing.
    fn explains(&self, line: &[u8]) -> bool {
        let quiet = if self.stop {
            &QUIET[..]
        } else {
            &QUIET[..WHILE_RUNNING]
        };
        has_level(quiet, line) || self.silent.iter().any(|node| misses(*node, line))
    }
}

/// Whether a line warns that a member of the quorum does not answer, and names this node.
fn misses(node: NodeId, line: &[u8]) -> bool {
    let text = String::from_utf8_lossy(line);
    text.contains("a quorum member is not responding") && text.contains(&format!(" member={node}."))
}

/// Whether a line has one of these levels. Lines without a level, such as the reason of a failed start, do
/// not.
fn has_level(levels: &[&str], line: &[u8]) -> bool {
    let text = String::from_utf8_lossy(line);
    let first = text.split_whitespace().nth(1);
    levels
        .iter()
        .any(|level| first == Some(level) || text.contains(&format!("\"level\":\"{level}\"")))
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

    /// Copies complete new lines, except those to `hide`. Puts the node's number before each.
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

/// Copies new lines until it is dropped, and then the last ones.
pub(crate) struct LogForwarder {
    stop: Option<Sender<()>>,
    done: Receiver<()>,
    expected: Arc<Mutex<ExpectedSilence>>,
}

impl LogForwarder {
    /// Call it before the nodes start, so that no line is missed.
    ///
    /// # Errors
    /// If a log file cannot be opened.
    pub(crate) fn start(nodes: &[NodePlan], directory: &Path, all: bool) -> io::Result<Self> {
        let open = |plan: &NodePlan| NodeLog::open(plan.node, &plan.log_path(directory));
        let opened = nodes.iter().map(open);
        let mut logs = opened.collect::<io::Result<Vec<_>>>()?;
        let (stop, stopped) = channel::<()>();
        let (ended, done) = channel();
        let expected = Arc::<Mutex<ExpectedSilence>>::default();
        let known = Arc::clone(&expected);
        thread::spawn(move || {
            loop {
                let last = stopped.recv_timeout(CHECK) != Err(RecvTimeoutError::Timeout);
                let hide = |line: &[u8]| !all && known.lock().explains(line);
                for log in &mut logs {
                    // If stderr is closed, there is nowhere to report it.
                    let _ = log.forward(hide, &mut io::stderr().lock());
                }
                if last {
                    let _gone = ended.send(());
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

    /// Call it before all nodes are told to stop.
    pub(crate) fn expect_stop(&self) {
        self.expected.lock().stop = true;
    }

    /// Call it before a node is killed or paused.
    pub(crate) fn expect_silence(&self, node: NodeId) {
        self.expected.lock().silent.insert(node);
    }

    /// Call it before a node goes on.
    pub(crate) fn expect_answers(&self, node: NodeId) {
        self.expected.lock().silent.remove(&node);
    }
}

impl Drop for LogForwarder {
    fn drop(&mut self) {
        drop(self.stop.take());
        let _late = self.done.recv_timeout(LAST);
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
            log.forward(|line| expected.explains(line), &mut out)
                .unwrap();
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
