//! The trace of a run. Its hash shows that a seed always gives the same run, and its lines explain a failure. Lines are
//! formatted only if they are kept.

use std::time::Duration;

use quorate_types::TopicPartition;

/// The maximum number of lines that are printed for a failed run.
const EXCERPT_LINES: usize = 80;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Line {
    /// The simulated time.
    pub at: Duration,
    /// `None` for events of nodes and of the quorum.
    pub partition: Option<TopicPartition>,
    /// What happened.
    pub text: String,
}

/// What a run records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TraceMode {
    /// Only the hash, which is much faster.
    HashOnly,
    /// The hash and a line for everything that happens.
    Full,
}

pub struct Trace {
    lines: Option<Vec<Line>>,
    hash: u64,
}

impl Trace {
    pub fn new(mode: TraceMode) -> Self {
        Self {
            lines: (mode == TraceMode::Full).then(Vec::new),
            hash: 0,
        }
    }

    pub fn is_kept(&self) -> bool {
        self.lines.is_some()
    }

    pub fn push(&mut self, at: Duration, partition: Option<TopicPartition>, text: String) {
        if let Some(lines) = &mut self.lines {
            lines.push(Line {
                at,
                partition,
                text,
            });
        }
    }

    /// Adds a number to the hash.
    pub fn mix(&mut self, number: u64) {
        let mixed = (self.hash ^ number).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        self.hash = mixed.rotate_left(29);
    }

    pub fn hash(&self) -> u64 {
        self.hash
    }

    pub fn into_lines(self) -> Vec<Line> {
        self.lines.unwrap_or_default()
    }
}

/// Formats the last lines of a trace. If a partition is given, the lines of other partitions are omitted.
pub fn excerpt(lines: &[Line], partition: Option<TopicPartition>) -> String {
    let relevant: Vec<&Line> = lines
        .iter()
        .filter(|line| {
            line.partition.is_none() || partition.is_none_or(|id| line.partition == Some(id))
        })
        .collect();
    let start = relevant.len().saturating_sub(EXCERPT_LINES);
    let mut text = format!(
        "({} earlier lines)\n",
        lines.len() - (relevant.len() - start)
    );
    for line in &relevant[start..] {
        text.push_str(&line.to_string());
        text.push('\n');
    }
    text
}

impl std::fmt::Display for Line {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let millis = self.at.as_secs_f64() * 1_000.0;
        match self.partition {
            Some(id) => write!(f, "{millis:>9.3} ms  {}  {}", short_name(id), self.text),
            None => write!(f, "{millis:>9.3} ms  {}", self.text),
        }
    }
}

/// A partition's name in the trace, such as `t2-0` for partition 0 of the second topic.
pub(super) fn short_name(id: TopicPartition) -> String {
    let bytes = id.topic_id.as_bytes();
    format!(
        "t{}-{}",
        u16::from_be_bytes([bytes[14], bytes[15]]),
        id.partition
    )
}

/// Adds a line to a world's trace if lines are kept.
macro_rules! note {
    ($world:expr, $partition:expr, $($text:tt)+) => {
        if $world.trace.is_kept() {
            let text = format!($($text)+);
            $world.trace.push($world.now, $partition, text);
        }
    };
}
pub(super) use note;
