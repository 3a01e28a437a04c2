//! The trace of a run: a hash, to prove that a seed gives the same run again, and lines for people,
//! which are formatted only if they are kept.

use std::time::Duration;

use quorate_types::TopicPartition;

/// The most lines to print of a failed run.
const SHOWN: usize = 80;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Line {
    /// In simulated time.
    pub at: Duration,
    /// None for events of nodes and of the quorum.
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

/// The last lines. With a partition, only its own and those of nodes and the quorum.
pub fn excerpt(lines: &[Line], partition: Option<TopicPartition>) -> String {
    let concerned: Vec<&Line> = lines
        .iter()
        .filter(|line| {
            line.partition.is_none() || partition.is_none_or(|id| line.partition == Some(id))
        })
        .collect();
    let from = concerned.len().saturating_sub(SHOWN);
    let mut out = format!(
        "({} earlier lines)\n",
        lines.len() - (concerned.len() - from)
    );
    for line in &concerned[from..] {
        out.push_str(&line.to_string());
        out.push('\n');
    }
    out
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

/// A partition's short name: `t`, the topic's number, `-`, the partition's number.
pub(super) fn short_name(id: TopicPartition) -> String {
    let bytes = id.topic_id.as_bytes();
    format!(
        "t{}-{}",
        u16::from_be_bytes([bytes[14], bytes[15]]),
        id.partition
    )
}

/// Adds a line to a world's trace if lines are kept.
macro_rules! trace {
    ($world:expr, $partition:expr, $($text:tt)+) => {
        if $world.trace.is_kept() {
            let text = format!($($text)+);
            $world.trace.push($world.now, $partition, text);
        }
    };
}
pub(super) use trace;
